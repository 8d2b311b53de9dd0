"""A network that has only loopback, so that no program in it can reach another machine."""

from __future__ import annotations

import ctypes
import os
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager

from testbed.box import libc

_CLONE_NEWNET = 0x40000000


@contextmanager
def only_loopback() -> Iterator[None]:
    """Move this thread to a new network namespace for the block. Needs root, and ``ip``.

    The threads and processes that it starts meanwhile stay in that namespace.
    """
    with open("/proc/thread-self/ns/net", "rb") as former:
        _check(libc().unshare(_CLONE_NEWNET))
        try:
            subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
            yield
        finally:
            _check(libc().setns(former.fileno(), _CLONE_NEWNET))


def _check(result: int) -> None:
    if result != 0:
        number = ctypes.get_errno()
        raise OSError(number, f"cannot change the network namespace: {os.strerror(number)}")
