"""A wire format changes only with its protocol number."""

import json

import pytest

from tests.compat import encryption, snapshots, wire


@pytest.mark.parametrize("name", snapshots.FORMATS)
def test_the_format_is_that_of_its_number(name):
    advice = "raise the number if it is released, and run python -m tests.compat.snapshots"

    assert snapshots.current(name) == snapshots.stored(name), advice


def test_the_handshake_is_the_same_for_all_numbers():
    """Otherwise two releases could not tell each other their numbers."""
    assert wire.plain(encryption.handshakes()) == json.loads(snapshots.HANDSHAKE.read_text())
