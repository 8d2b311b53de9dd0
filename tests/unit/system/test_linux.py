"""The constants that some Pythons lack."""

import os
import socket
import time

import pytest

from swarmcache.system import linux


@pytest.mark.parametrize("name", [name for name in vars(linux) if name.isupper()])
def test_a_constant_has_the_value_of_the_c_headers(name):
    standard = vars(os) | vars(socket) | vars(time)
    if name not in standard:
        pytest.skip("this Python lacks it")

    assert getattr(linux, name) == standard[name]
