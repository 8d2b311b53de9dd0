"""The tracker's write-ahead journal: outstanding leases, the roster, and when it was last alive.

A restarted tracker needs these and cannot ask the nodes. The journal is a file of lines, appended
to before a lease is sent. It is never synced, so it protects against a crash of the process, not of
the machine. A file that is unreadable, empty or from an earlier boot means "unknown leases may be
outstanding", and the tracker waits until all have expired.

If a write fails, as on a full disk, leases are still granted, but the file is first truncated,
which needs no space. If even that fails, the file still has the time when the tracker was last
alive, and a tracker started more than ``handover.AWAY_MAX_S`` later waits for that reason. One
started sooner must be able to write the file, or it does not start. So a lease can be forgotten
only if the disk fails and recovers within those two seconds, with a restart in between.

The directory is locked: two trackers would replace each other's file, and one would go on appending
to an unlinked one.
"""

from __future__ import annotations

import errno
import fcntl
import logging
import math
import os
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from urllib.parse import quote, unquote

from swarmcache.errors import DirectoryUnusable
from swarmcache.system.clock import boot_uuid, now_s
from swarmcache.system.files.disk_calls import disk_errors, unlink_if_there
from swarmcache.system.files.own_directory import open_own_directory

log = logging.getLogger(__name__)

COMPACT_BYTES = 1 << 20
_NAME = "leases"
_NEW = "leases.new"  # renamed to the journal when complete
_LOCK = "lock"
# A placeholder lease that no node can announce, so the tracker waits until all leases have expired.
UNKNOWN_LEASE_ID = 0
UNKNOWN_NODE = "?"


class LeaseJournal:
    """The journal in the tracker's state directory, which is created if needed.

    ``earlier``: node by lease id, for the leases that may be outstanding. ``first_lease_id``:
    larger than every id used before. ``away_s``: how long no tracker has run; None if none ever
    has, infinite if unknown. ``roster``: the nodes of ``logic/tracker/nodes.py``.

    Raises LocalError if the directory is unusable, locked by another tracker, or writable by other
    users. Later write failures are only logged.
    """

    def __init__(self, state_dir: Path) -> None:
        self._path = state_dir / _NAME
        self._boot_id = boot_uuid()
        self._present_s = -math.inf
        self.away_s: float | None = None
        self.roster: set[str] = set()
        self._fd = -1
        self._size_bytes = 0
        self._compacted_bytes = 0
        self._failed = False  # the file was truncated and must be rewritten in full
        with ExitStack() as stack:
            self._directory_fd = open_own_directory(state_dir, "tracker.state_dir")
            stack.callback(os.close, self._directory_fd)
            with disk_errors(f"use {self._path}"):
                self._lock_fd = self._lock(state_dir)
                stack.callback(os.close, self._lock_fd)
                self.earlier = self._read()
                self._out = dict(self.earlier)
                self._compact()
            stack.pop_all()
        # The wall clock in microseconds grows faster than leases are granted.
        self.first_lease_id = max([time.time_ns() // 1000, *(item + 1 for item in self.earlier)])

    def grant(self, lease_id: int, node: str) -> None:
        """Record a lease before it is sent to its node."""
        self._out[lease_id] = node
        self._append(_grant_line(lease_id, node))

    def end(self, lease_id: int) -> None:
        self._out.pop(lease_id, None)
        self._append(f"end {lease_id}\n")

    def list_node(self, node: str, *, listed: bool) -> None:
        """Record that a node enters or leaves the roster."""
        if listed:
            self.roster.add(node)
            self._append(f"node {_encode_node(node)}\n")
        else:
            self.roster.discard(node)
            self._append(f"gone {_encode_node(node)}\n")

    def present(self) -> None:
        """Record that the tracker is alive now."""
        self._present_s = now_s()
        self._append(f"present {self._present_s:.3f}\n")

    def close(self) -> None:
        with self._emptied_on_failure():
            self._compact()
        os.close(self._fd)
        os.close(self._directory_fd)
        os.close(self._lock_fd)

    def _lock(self, state_dir: Path) -> int:
        """Lock the directory; returns the descriptor that holds the lock. Raises OSError."""
        flags = os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW | os.O_CLOEXEC
        fd = os.open(_LOCK, flags, 0o600, dir_fd=self._directory_fd)
        try:
            fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError as error:
            os.close(fd)
            raise DirectoryUnusable(
                f"another tracker uses {state_dir}: stop it, or name another directory in"
                " tracker.state_dir"
            ) from error
        except OSError:
            os.close(fd)
            raise
        return fd

    def _append(self, line: str) -> None:
        """Append a line. The state in memory already includes it, so compaction can replace it."""
        data = os.fsencode(line)
        with self._emptied_on_failure():
            size_max_bytes = max(COMPACT_BYTES, 2 * self._compacted_bytes)  # for a huge roster
            if self._failed or self._size_bytes + len(data) > size_max_bytes:
                self._compact()
            else:
                _write(self._fd, data)
                self._size_bytes += len(data)

    @contextmanager
    def _emptied_on_failure(self) -> Iterator[None]:
        """If a write fails, truncate the file so that the next tracker does not rely on it."""
        try:
            yield
        except OSError as error:
            with suppress(OSError):  # retried with the next line
                os.ftruncate(self._fd, 0)
            if not self._failed:
                log.error(
                    "cannot write %s: %s; leases are still granted, but if the tracker restarts"
                    " now, it waits until all have expired",
                    self._path,
                    error,
                )
            self._failed = True
        else:
            if self._failed:
                log.warning("%s is writable again", self._path)
            self._failed = False

    def _compact(self) -> None:
        """Write the present state to a new file and rename it over the old one."""
        lines = [f"boot {self._boot_id}\n"]
        if self._present_s > -math.inf:
            lines.append(f"present {self._present_s:.3f}\n")
        lines += [f"node {_encode_node(node)}\n" for node in self.roster]
        lines += [_grant_line(*lease) for lease in self._out.items()]
        data = os.fsencode("".join(lines))

        unlink_if_there(_NEW, self._directory_fd)  # left by a crash or a full disk
        # O_EXCL: never write to something else under that name, such as a symbolic link.
        flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_APPEND | os.O_CLOEXEC
        fd = os.open(_NEW, flags, 0o600, dir_fd=self._directory_fd)
        try:
            _write(fd, data)
            os.replace(_NEW, _NAME, src_dir_fd=self._directory_fd, dst_dir_fd=self._directory_fd)
        except OSError:
            os.close(fd)
            raise
        old_fd, self._fd = self._fd, fd  # even a failing close frees the descriptor
        self._size_bytes = self._compacted_bytes = len(data)
        if old_fd >= 0:
            os.close(old_fd)

    def _read(self) -> dict[int, str]:
        """Replay the journal: set ``roster`` and ``away_s``, and return the outstanding leases."""
        try:
            fd = os.open(
                _NAME, os.O_RDONLY | os.O_NOFOLLOW | os.O_CLOEXEC, dir_fd=self._directory_fd
            )
        except FileNotFoundError:
            self._present_s = now_s()
            return {}
        with open(fd, "rb") as file:
            text = os.fsdecode(file.read())

        lines = text.splitlines()
        outstanding: dict[int, str] = {}
        # A line without a newline is truncated: "end 1" may have been "end 17".
        is_reliable = text.endswith("\n") and lines[0] == f"boot {self._boot_id}"
        if lines and not text.endswith("\n"):
            lines.pop()
        for line in lines[1:]:
            match line.split(" "):
                case ["grant", number, node] if number.isdecimal():
                    outstanding[int(number)] = unquote(node)
                case ["end", number] if number.isdecimal():
                    outstanding.pop(int(number), None)
                case ["node", node]:
                    self.roster.add(unquote(node))
                case ["gone", node]:
                    self.roster.discard(unquote(node))
                case ["present", at_s] if at_s.replace(".", "", 1).isdecimal():
                    self._present_s = float(at_s)
                case _:
                    is_reliable = False

        self.away_s = now_s() - self._present_s if is_reliable else math.inf
        if not is_reliable:
            self._present_s = -math.inf
            log.warning(
                "%s is corrupt or from an earlier boot; waiting for old leases to expire",
                self._path,
            )
            outstanding[UNKNOWN_LEASE_ID] = UNKNOWN_NODE
        return outstanding


def _grant_line(lease_id: int, node: str) -> str:
    return f"grant {lease_id} {_encode_node(node)}\n"


def _encode_node(node: str) -> str:
    """Percent-encode a node's name, which the node chooses and may contain spaces or newlines."""
    return quote(node, safe=":[]")


def _write(fd: int, data: bytes) -> None:
    """Write all of ``data``. Raises OSError, also for a short write."""
    if os.write(fd, data) != len(data):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
