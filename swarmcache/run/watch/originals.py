"""Compares the originals of mounts with their state when they were mounted.

Use it outside the job's namespace. Each comparison may wait for the file server.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from enum import Enum, auto

from swarmcache.engine.client.threads import side_by_side
from swarmcache.run.logic.protocol import Fetch, Mount
from swarmcache.run.reports import listed, send_problem
from swarmcache.run.watch.journal import Journal
from swarmcache.system.copies import has_mtime_of
from swarmcache.system.files.server_stat import refresh_attributes
from swarmcache.system.job_mounts import read_released

_AT_FDCWD = -100


class State(Enum):
    """What has become of an original."""

    UNCHANGED = auto()
    CHANGED = auto()  # or replaced, or removed
    UNREACHABLE = auto()


def compare(mounts: Sequence[Mount]) -> dict[State, list[Mount]]:
    """Group mounts by the state of their originals."""
    groups: dict[State, list[Mount]] = {state: [] for state in State}
    parents = list({os.path.dirname(mount.point) for mount in mounts})

    is_reachable = dict(zip(parents, side_by_side(os.path.isdir, parents), strict=True))

    def state_of(mount: Mount) -> State:
        if not is_reachable[os.path.dirname(mount.point)]:
            return State.UNREACHABLE
        return _state_of(mount)

    for mount, state in zip(mounts, side_by_side(state_of, mounts), strict=True):
        groups[state].append(mount)
    return groups


def report_changes(order: Fetch) -> None:
    """Name the singly mounted files whose originals have changed while the job ran."""
    switches = Journal(order.directories).read_new()
    files = [switch for switch in switches if isinstance(switch, Mount) and not switch.is_whole]
    released = {point for each in order.directories for point in read_released(os.fsdecode(each))}
    files = [mount for mount in files if mount.point not in released]
    changed = sorted(mount.point for mount in compare(files)[State.CHANGED])
    if changed:
        send_problem(
            f"--mount: {listed(changed)} changed on the file server while the job ran; the job may"
            " have read the earlier content"
        )


def _state_of(mount: Mount) -> State:
    try:
        if mount.is_whole:
            is_same = _has_same_directories(mount)
        else:
            status = current_status(mount.point)
            is_same = (status.st_size, status.st_mtime_ns) == (mount.size_bytes, mount.mtime_ns)
    except FileNotFoundError:
        # A directory that is missing may be an export whose disk has not returned yet.
        return State.UNREACHABLE if mount.is_whole else State.CHANGED
    except OSError:
        return State.UNREACHABLE
    return State.UNCHANGED if is_same else State.CHANGED


def _has_same_directories(mount: Mount) -> bool:
    """Whether no name was added or removed, as the directories' mtimes tell. Raises OSError."""
    if not os.path.isdir(mount.copy):
        return False

    originals = {mount.copy + b"/" + name for name in mount.originals}
    for copy, names, _ in os.walk(mount.copy):
        names[:] = [name for name in names if copy + b"/" + name not in originals]
        original = mount.point + copy.removeprefix(mount.copy)
        if not has_mtime_of(os.stat(copy), current_status(original)):
            return False
    return True


def current_status(path: bytes) -> os.stat_result:
    """The status that the file server has now. Raises OSError."""
    refresh_attributes(path, _AT_FDCWD)
    return os.stat(path)
