"""A lock file for processes on several nodes, which needs neither ``flock`` nor equal clocks.

It is a lease: the holder creates the file exclusively and keeps rewriting it, and a waiter removes
a file that has stopped changing. A holder that was only suspended then works beside its successor.
That costs a second download but harms nothing, since every result is published by a rename.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from contextlib import suppress

from swarmcache.inputs.hub import files

RENEW_S = 1.0
STALE_S = 20.0
# A waiter's pause doubles between these, so that a crowd costs the file server little.
PAUSE_MIN_S = 0.05
PAUSE_MAX_S = 2.0


class Lock:
    """One process's handle on a lock file.

    The file holds the owner's random token, a counter and the bytes that the owner has done.
    """

    def __init__(self, path: str) -> None:
        self._path = path
        self._token = os.urandom(8).hex().encode()
        self._renewals = 0
        self._renewed_s = 0.0

    def acquire(self) -> bool:
        """Take the lock if it is free. Raises OSError."""
        if not _create(self._path):
            return False
        self._renewed_s = time.monotonic()
        self._write(0)
        return True

    def renew(self, done_bytes: int) -> None:
        """Rewrite the file to show that its holder is alive, at most once in ``RENEW_S``."""
        if time.monotonic() >= self._renewed_s + RENEW_S:
            self._renewed_s = time.monotonic()
            if self._is_ours():
                self._write(done_bytes)

    def release(self) -> None:
        if self._is_ours():
            files.remove(self._path)

    def wait(self, pause: Callable[[float, int], None]) -> None:
        """Return when the lock may be free. ``pause`` gets a duration and the holder's bytes."""
        seen, unchanged_s, pause_s = None, 0.0, PAUSE_MIN_S
        while True:
            words = (seen or b"").split()
            pause(pause_s, int(words[2]) if words[2:] and words[2].isdigit() else 0)
            if (content := self._read()) is None:
                return
            # Only pauses count: while the file server hangs, the holder cannot renew either.
            unchanged_s = unchanged_s + pause_s if content == seen else 0.0
            seen, pause_s = content, min(2 * pause_s, PAUSE_MAX_S)
            if unchanged_s >= STALE_S:
                self._break(content, int(unchanged_s / STALE_S))

    def _break(self, content: bytes, attempt: int) -> None:
        """Remove a stale lock that still has this content.

        Only the waiter that creates a marker file may do so, or a second one would remove the lock
        of the next holder. The marker stays for late waiters. If its owner dies here, the next
        ``attempt`` uses another name.
        """
        with suppress(OSError):
            identity = files.digest(content.hex(), str(os.stat(self._path).st_mtime_ns))
            if _create(f"{self._path}.{identity}.{attempt}") and self._read() == content:
                os.unlink(self._path)

    def _is_ours(self) -> bool:
        content = self._read()
        return content is not None and content.startswith(self._token)

    def _read(self) -> bytes | None:
        try:
            with open(self._path, "rb") as file:  # each open makes NFS revalidate the content
                return file.read()
        except OSError:
            return None

    def _write(self, done_bytes: int) -> None:
        self._renewals += 1
        with suppress(OSError), open(self._path, "r+b") as file:
            file.write(b"%s %20d %20d" % (self._token, self._renewals, done_bytes))


def _create(path: str) -> bool:
    try:
        os.close(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600))
    except FileExistsError:
        files.revalidate(path)  # an NFS client may remember that the name was missing
        return False
    return True
