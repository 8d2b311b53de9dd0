"""What ``ls`` and ``rm`` say of a killed job's directory, in a daemon's cache or beside one."""

from __future__ import annotations

from swarmcache.engine.wire.local import FileOutcome
from swarmcache.values.units import rounded_size

_NOTE = "a killed job's files take {} ('swarmcache rm' with this path removes them)"
_STAYS = "some of this killed job's files cannot be removed"


def note(top: bytes, size_bytes: int) -> FileOutcome:
    return FileOutcome(top, True, _NOTE.format(rounded_size(size_bytes)), size_bytes)


def removal(top: bytes, size_bytes: int, *, is_gone: bool) -> FileOutcome:
    return FileOutcome(top, is_gone, "" if is_gone else _STAYS, size_bytes)
