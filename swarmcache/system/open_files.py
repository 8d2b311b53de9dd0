"""Keeps track of the client's descriptors of source and destination files, so that it can exit.

The last close of a file on NFSv4 waits for the server. If the exit of the process does that close,
not even SIGKILL ends the wait. A thread that closes the file before the exit waits too, but the
exit kills it.

Imported on every cache hit: see ``local_socket.py``.
"""

from __future__ import annotations

import _thread
import os
import time

from swarmcache.system.linux import O_PATH

CLOSING_MAX_S = 1.0  # for the threads to begin their system calls

_open: set[int] = set()
os.register_at_fork(after_in_child=_open.clear)


def track(fd: int) -> int:
    """Note a new descriptor, and return it. It must be closed with ``close``."""
    _open.add(fd)
    return fd


def close(fd: int) -> None:
    try:
        _open.remove(fd)
    except KeyError:  # ``close_before_exit`` has taken it
        return
    os.close(fd)


def close_before_exit() -> None:
    """Begin to close the files that unfinished calls have open, each in a thread.

    The numbers remain in use, as descriptors on which all I/O fails.
    """
    if not _open:
        return
    closing = []
    end_s = time.monotonic() + CLOSING_MAX_S
    try:
        useless = os.open(os.devnull, O_PATH | os.O_CLOEXEC)
        while _open:
            closing.append(_open.pop())
            _thread.start_new_thread(os.dup2, (useless, closing[-1], False))
        for fd in closing:
            while os.readlink(f"/proc/self/fd/{fd}") != os.devnull and time.monotonic() < end_s:
                time.sleep(0.001)
    except (OSError, RuntimeError, KeyError):  # no descriptor, /proc or thread: the exit must do
        return
