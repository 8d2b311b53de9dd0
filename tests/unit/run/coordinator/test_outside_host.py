"""Which originals get a read-only mount on a host that is no node."""

import errno
import os
from contextlib import ExitStack

import pytest

from swarmcache.run.coordinator import outside_host
from swarmcache.run.logic.protocol import Input, InputKind
from swarmcache.run.mounts import namespace

READ_ONLY = Input(InputKind.DATA, b"/read-only", "R")
MOUNTED = Input(InputKind.MOUNT, b"/mounted")


@pytest.fixture
def warnings_for(tmp_path, monkeypatch):
    """Protects inputs on a host without namespaces, and returns the warnings."""

    def refuse(*_):
        raise OSError(errno.ENOSPC, "no namespaces")

    warnings = []
    monkeypatch.setattr(outside_host, "report", warnings.append)
    monkeypatch.setattr(outside_host, "may_write_to", lambda given: given != READ_ONLY)
    monkeypatch.setattr(namespace, "hold", refuse)
    monkeypatch.setattr(namespace, "create", lambda *_: pytest.fail("no job enters this namespace"))

    def warnings_for(*inputs):
        with ExitStack() as stack:
            outside_host.protect_originals(inputs, bytes(tmp_path), stack)
        return warnings

    return warnings_for


def test_only_a_writable_original_of_data_needs_a_namespace(warnings_for, tmp_path):
    assert (warnings_for(READ_ONLY, MOUNTED), os.listdir(tmp_path)) == ([], [])


def test_the_warning_names_each_original_that_stays_writable(warnings_for):
    first, second = (Input(InputKind.DATA, b"/data", name) for name in "DE")

    (warning,) = warnings_for(READ_ONLY, first, MOUNTED, second)

    assert warning.startswith("--data D, --data E: ") and warning.endswith(": no namespaces")
