"""Finds and removes the directories of the user's swarms that were killed on this node.

An agent holds an ``flock`` on each of its directories, and fills it only after it has the lock.
So an unlocked directory with entries is a leftover, unless a job still needs it (``owners``). An
empty one may be about to be locked. What its job has written stays (``killed_files``).
"""

from __future__ import annotations

import fcntl
import os
import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path

from swarmcache.run.processes import fork_child
from swarmcache.run.reports import clean_up_pulse
from swarmcache.run.workspace import killed_directories, killed_files
from swarmcache.run.workspace.owners import IsNeeded, is_reserved
from swarmcache.run.workspace.removal import remove_tree
from swarmcache.system.files.disk_calls import OPEN_DIRECTORY
from swarmcache.values.locations import swarm_prefix

# In the directory of a swarm's socket: a symbolic link to the directory that has its cache, which
# each job can choose.
CACHE_BASE_LINK = "cache-base"
_EMPTY_MIN_S = 60
_SEIZED_SUFFIX = ".killed"


def remove_in_background(
    parents: Sequence[Path],
    swarm: str,
    is_needed: IsNeeded,
    stack: ExitStack,
    *,
    announces: bool = True,
) -> None:
    """Free the leftovers' names now, and remove them in a child that ``stack`` waits for.

    That can take minutes, for which the job must not wait. Without a child, they stay for the next.
    The child also removes the expired files of killed jobs, and if it ``announces``, names others.
    """

    def announce() -> None:
        if announces:
            killed_files.announce(killed_directories.beside_caches(parents))

    def clean_up(seized: Sequence[Path]) -> None:
        pulse = clean_up_pulse()
        remove(seized, pulse, announce)
        killed_files.remove_expired(killed_directories.beside_caches(parents), pulse)

    with ExitStack() as locks, suppress(OSError):
        killed_directories.remove_stale_links(parents)
        leftovers = seize(parents, locks, is_needed, swarm)
        if leftovers or killed_directories.beside_caches(parents):
            child = fork_child(lambda: clean_up(leftovers))
            stack.callback(os.waitpid, child, 0)


def seize(
    parents: Iterable[Path], locks: ExitStack, is_needed: IsNeeded, swarm: str = ""
) -> list[Path]:
    """Lock and rename the leftovers in ``parents``, and in the places that those link to.

    ``swarm``: the caller's, which has no directory on this node yet. A place that has one is
    skipped: another node shares it, whose locks may not show here.
    """
    seized: list[Path] = []
    places = list(dict.fromkeys(parents))
    for place in places:  # the loop appends further ones
        names = names_of_swarms(place, os.geteuid())
        if swarm and any(name.startswith(swarm) for name in names):
            continue
        for name in names:
            with suppress(OSError):
                if _lock_if_left_over(place / name, locks, is_needed):
                    seized.append(renamed(place / name))
                    if (base := (seized[-1] / CACHE_BASE_LINK).readlink()) not in places:
                        places.append(base)
    return seized


def remove(
    seized: Sequence[Path],
    on_progress: Callable[[], None] = lambda: None,
    on_rescued: Callable[[], None] = lambda: None,
) -> None:
    """Move their jobs' files out of the seized directories, call ``on_rescued``, and remove them.

    Those with a ``CACHE_BASE_LINK`` go last, so that the next attempt finds the rest if this one is
    killed too, or has to leave one.
    """
    emptied = [path for path in seized if killed_files.rescue(path, on_progress)]
    on_rescued()

    guides = [path for path in emptied if os.path.lexists(path / CACHE_BASE_LINK)]
    others = [path for path in emptied if path not in guides]
    for path in others + guides if len(emptied) == len(seized) else others:
        remove_tree(path, on_progress)


def remove_files(paths: Iterable[bytes]) -> None:
    """Remove files, links and empty directories, as far as possible."""
    for path in paths:
        with suppress(OSError):
            try:
                os.unlink(path)
            except IsADirectoryError:
                os.rmdir(path)


def names_of_swarms(parent: Path, uid: int) -> list[str]:
    """The names in ``parent`` that a swarm of this user may have made, in use or not."""
    prefix = swarm_prefix(uid)
    try:
        return [name for name in os.listdir(parent) if name.startswith(prefix)]
    except OSError:
        return []


def _lock_if_left_over(path: Path, locks: ExitStack, is_needed: IsNeeded) -> bool:
    """Return whether a directory is a leftover. If so, it stays locked until ``locks`` ends.

    A new job may take a stable name at any time, so all is checked on the open directory.

    Raises OSError, also if the directory is in use.
    """
    with ExitStack() as opened:
        fd = os.open(path, OPEN_DIRECTORY)  # follows no link
        opened.callback(os.close, fd)
        status = os.fstat(fd)
        if status.st_uid != os.geteuid():
            return False
        if not os.listdir(fd) and time.time() - status.st_mtime < _EMPTY_MIN_S:
            return False
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        if not os.path.samestat(status, path.lstat()):
            return False
        was_seized = _SEIZED_SUFFIX in path.suffixes
        if not was_seized and is_reserved(fd, is_needed):
            return False
        locks.enter_context(opened.pop_all())
        return True


def renamed(path: Path) -> Path:
    """Move a directory aside for removal, and return its path, which stays the same on failure.

    The new name has a dot, so that no client looks for a socket there.
    """
    name = f"{swarm_prefix(os.geteuid())}{os.urandom(4).hex()}{_SEIZED_SUFFIX}"
    try:
        return path.rename(path.with_name(name + path.suffix.removeprefix(_SEIZED_SUFFIX)))
    except OSError:  # the disk is full
        return path
