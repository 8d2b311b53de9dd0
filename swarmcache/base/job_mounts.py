"""Finds the record of a job's mount namespace (``run --mount``) on this node.

Each task imports this as it starts, so it must stay light.
"""

from __future__ import annotations

import os

from swarmcache.base.locations import MOUNTS_VARIABLE, SWARMS_DIRS

# In a job's directory of links. The record is a symbolic link to "PID NAMESPACE".
RECORD = ".swarmcache-namespace"
# Entries "MODE PATH", each ended by NUL: the mount points with the modes of their originals, and
# with a final slash the directories that were named.
_POINTS = ".swarmcache-mounts"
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


def own_points() -> dict[bytes, int]:
    """``read_points`` for the namespace that this process is in, if any."""
    record = find_record(swarm) if (swarm := os.environ.get(MOUNTS_VARIABLE)) else None
    return read_points(record[0]) if record and record[2] == namespace_of("self") else {}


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
