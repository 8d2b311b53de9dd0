"""Finds the record of a job's mount namespace (``run --mount``) on this node.

Each task imports this as it starts, so it must stay light.
"""

from __future__ import annotations

import os

from swarmcache.system.linux import PATH_MAX
from swarmcache.values.locations import MOUNTS_VARIABLE, SWARMS_DIRS

TYPE_CHECKING = False  # avoids importing typing
if TYPE_CHECKING:
    from collections.abc import Iterable

# In a job's directory of links. The record is a symbolic link to "PID NAMESPACE".
RECORD = ".swarmcache-namespace"
# Entries "MODE PATH", each ended by NUL: the mount points with the modes of their originals, and
# with a final slash the directories that were named.
_POINTS = ".swarmcache-mounts"
# The mount points that were released for a write, each ended by NUL.
_RELEASED = ".swarmcache-released"
# Has an empty directory at the path of each directory above a mount point, which a shell can test.
_ABOVE = ".swarmcache-above"
CALLS_SOCKET = ".calls"  # see engine/wire/deliveries.py
LINKS_SUFFIX = ".paths"


def namespace_of(process: int | str) -> str:
    """The name of a process's mount namespace; empty if it is gone or hidden."""
    try:
        return os.readlink(f"/proc/{process}/ns/mnt")
    except OSError:
        return ""


def read_points(directory: str) -> dict[bytes, int]:
    """The job's mount points, oldest first, each with the mode of its original."""
    try:
        with open(f"{directory}/{_POINTS}", "rb") as file:
            entries = [each.partition(b" ") for each in file.read().split(b"\0")[:-1]]
    except OSError:
        return {}
    return {path: int(mode, 8) for mode, _, path in entries}


def add_points(directory: str, modes: dict[bytes, int]) -> None:
    """Record further mount points, each with the mode of its original. Raises OSError."""
    with open(f"{directory}/{_POINTS}", "ab") as file:
        file.write(b"".join(b"%o %s\0" % (mode, path) for path, mode in modes.items()))
    _mark_parents(directory, modes)


def _mark_parents(directory: str, points: Iterable[bytes]) -> None:
    """Record the directories above these points for ``has_mounts_below``. Raises OSError."""
    top = os.fsencode(f"{directory}/{_ABOVE}")
    for parent in {os.path.dirname(point) for point in points}:
        if len(top + parent) < PATH_MAX:
            os.makedirs(top + parent, exist_ok=True)


def has_mounts_below(real_path: bytes) -> bool:
    """Whether a directory has mounts below it, in the namespace that this process is in."""
    directory = own_directory()
    return bool(directory) and os.path.isdir(os.fsencode(f"{directory}/{_ABOVE}") + real_path)


def read_released(directory: str) -> set[bytes]:
    try:
        with open(f"{directory}/{_RELEASED}", "rb") as file:
            return set(file.read().split(b"\0")[:-1])
    except OSError:
        return set()


def add_released(directory: str, points: Iterable[bytes]) -> None:
    """Raises OSError."""
    with open(f"{directory}/{_RELEASED}", "ab") as file:
        file.write(b"".join(point + b"\0" for point in points))


def own_directory() -> str:
    """The directory with the records of the namespace that this process is in; empty if none."""
    record = find_record(swarm) if (swarm := os.environ.get(MOUNTS_VARIABLE)) else None
    return record[0] if record and record[2] == namespace_of("self") else ""


def own_points() -> dict[bytes, int]:
    """``read_points`` for the namespace that this process is in, without the released ones."""
    directory = own_directory()
    if not directory:
        return {}
    released = read_released(directory)
    return {path: mode for path, mode in read_points(directory).items() if path not in released}


def find_record(swarm: str) -> tuple[str, int, str] | None:
    """Find a swarm's namespace on this node; None if it has none.

    Returns the record's directory, the process that holds the namespace, and the namespace's name.
    """
    for parent in SWARMS_DIRS:
        directory = f"{parent}/{swarm}{LINKS_SUFFIX}"
        try:
            if os.lstat(directory).st_uid == os.geteuid():
                holder, _, namespace = os.readlink(f"{directory}/{RECORD}").partition(" ")
                return directory, int(holder), namespace
        except OSError:
            continue
    return None
