"""Finds the record of a job's mount namespace (``run --mount``) on this node.

Each task imports this as it starts, so it must stay light.
"""

from __future__ import annotations

import os

from swarmcache.base.locations import SWARMS_DIRS

# In a job's directory of links. The record is a symbolic link to "PID NAMESPACE".
RECORD = ".swarmcache-namespace"
# The mount points, and then the directories that they stand for with a final slash. NUL ends each.
POINTS = ".swarmcache-mounts"
LINKS_SUFFIX = ".paths"


def namespace_of(process: int | str) -> str:
    """The name of a process's mount namespace; empty if it is gone or hidden."""
    try:
        return os.readlink(f"/proc/{process}/ns/mnt")
    except OSError:
        return ""


def find_record(swarm: str) -> tuple[str, int, str] | None:
    """Return its directory, the process that holds the namespace, and the namespace's name."""
    for parent in SWARMS_DIRS:
        directory = f"{parent}/{swarm}{LINKS_SUFFIX}"
        try:
            if os.lstat(directory).st_uid == os.geteuid():
                holder, _, namespace = os.readlink(f"{directory}/{RECORD}").partition(" ")
                return directory, int(holder), namespace
        except OSError:
            continue
    return None
