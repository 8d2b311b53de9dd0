"""The objects that ``iter_files`` has only read ahead, which give way to one that it has reached.

An object has no original, so an iterator that finds no room fails. It cannot wait for the others:
behind a data loader or an all-reduce, they release nothing until it has delivered.

Until then the read-ahead is held like any other copy. Room is refused only if evicting all finished
files is not enough, so nothing is fetched twice while the read-ahead fits.

Invariant: a closed connection has no entry.
"""

from __future__ import annotations

from collections.abc import Callable

from msgspec import Struct

from swarmcache.chunks import FileVersion
from swarmcache.engine.daemon.local.ipc import LocalConnection
from swarmcache.engine.wire.local import Get
from swarmcache.engine.wire.relay import is_bucket_path
from swarmcache.errors import ReasonCode


class _Entry(Struct, frozen=True):
    size_bytes: int
    release: Callable[[], None]


class ReadAhead:
    """The requests that keep room for such objects, oldest first. Each has its own connection."""

    def __init__(self) -> None:
        self._entries: dict[LocalConnection, _Entry] = {}

    def note(
        self,
        connection: LocalConnection,
        get: Get,
        version: FileVersion,
        release: Callable[[], None],
    ) -> None:
        """Remember a request if it is of this kind. ``release`` ends its download or its hold."""
        if get.is_read_ahead and is_bucket_path(version.path) and connection.is_open:
            self._entries[connection] = _Entry(version.size_bytes, release)
            connection.on_closed[self] = lambda: self._entries.pop(connection, None)

    def forget(self, connection: LocalConnection, release: Callable[[], None]) -> None:
        """Remove what was noted with this ``release``, unless a later note has replaced it."""
        entry = self._entries.get(connection)
        if entry is not None and entry.release == release:
            del self._entries[connection]

    def give_way(self, uid: int, size_bytes: int, reason_code: str) -> bool:
        """Release about ``size_bytes`` after a user's download was refused for lack of room.

        The latest requests go first, since their objects are needed last. Returns whether any was
        released. That need not free the room: an object may be pinned, or on another disk.
        """
        candidates = list(self._entries)
        if reason_code == ReasonCode.USER_LIMIT:  # which the objects of other users do not count in
            candidates = [each for each in candidates if each.user.uid == uid]

        for connection in reversed(candidates):
            if entry := self._entries.pop(connection, None):  # a release can end other requests
                entry.release()
                size_bytes -= entry.size_bytes
            if size_bytes <= 0:
                break
        return bool(candidates)
