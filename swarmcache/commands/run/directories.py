"""Creates and removes a swarm's directories on one node.

    /var/tmp/NAME           the daemon's socket and log, and the tracker's journal
    /var/tmp/STABLE.paths   the ``links`` to the job's inputs
    /var/tmp/NAME.paths     the same, for a job whose nodes differ in STABLE
    BASE/STABLE.cache       the cache; with ``--keep-cache``, BASE/swarmcache-UID-kept
    BASE/NAME.cache         empty; if it exists already, another node of the job shares BASE

NAME is unique to the swarm. STABLE has the lowest number that no other job of the user has on this
node, so that consecutive jobs get the same paths. Programs key their own caches by those paths.

An agent holds an ``flock`` on each. An unlocked one is left over from an agent that was killed, and
the user's next agent on that node removes it.
"""

from __future__ import annotations

import fcntl
import itertools
import os
import time
from collections.abc import Iterable, Mapping
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from swarmcache.commands.run import places
from swarmcache.commands.run.messages import Leaving, Plan, Pulse, send_problem
from swarmcache.commands.run.processes import die_with
from swarmcache.commands.run.removal import remove_tree
from swarmcache.errors import DirectoryUnusable
from swarmcache.locations import SWARMS_DIRS, swarm_prefix
from swarmcache.storage.disk_calls import OPEN_DIRECTORY
from swarmcache.storage.own_directory import open_own_directory

# A younger directory may be about to be locked.
_STALE_MIN_S = 60
_CACHE_SUFFIX = ".cache"


@dataclass(frozen=True, slots=True)
class Directories:
    """``own`` is for the socket. ``kept`` and ``in_memory`` describe the cache."""

    own: Path
    cache: Path
    kept: bool
    in_memory: bool


def make_directories(plan: Plan, environ: Mapping[str, str], stack: ExitStack) -> Directories:
    """Create the directories, which ``stack`` removes. Raises DirectoryUnusable, OSError."""
    keep, parents = plan.options.keep_cache, places.socket_places()
    candidates = places.best_first(places.cache_candidates(plan.job, environ), keep=keep)
    bases = [*_chosen(plan, environ), *candidates]
    remove_stale((place.path for place in [*parents, *bases]), stack)
    if (own := _temporary(parents, plan.name, stack)) is None:
        raise DirectoryUnusable(f"none of {', '.join(SWARMS_DIRS)} is local and writable")
    if keep and bases and (kept := _kept(bases[0], stack)):
        return Directories(own[1], kept / "files", True, bases[0].in_memory)
    if (cache := _temporary(bases, plan.name + _CACHE_SUFFIX, stack)) is None:
        raise DirectoryUnusable(
            "found no local disk for the cache", remedy="name one with --cache-dir"
        )
    files = stable_directory(cache[0].path, _CACHE_SUFFIX, stack) / "files"
    return Directories(own[1], files, False, cache[0].in_memory)


def _chosen(plan: Plan, environ: Mapping[str, str]) -> list[places.Place]:
    if plan.options.cache_dir is None:
        return []
    place = places.examine(os.fsdecode(plan.options.cache_dir), plan.job, environ, make=True)
    if place.problem:
        send_problem(f"ignoring --cache-dir {place.path}: {place.problem}")
        return []
    return [place]


def _temporary(
    parents: Iterable[places.Place], name: str, stack: ExitStack
) -> tuple[places.Place, Path] | None:
    """Create a directory in the first parent that is this node's alone."""
    for parent in parents:
        path = parent.path / name
        try:
            temporary_directory(path, stack)
        except FileExistsError:
            send_problem(f"not using {parent.path}, which other nodes of this job share")
            continue
        return parent, path
    return None


def temporary_directory(path: Path, stack: ExitStack) -> None:
    """Create and lock a directory, which ``stack`` removes. Raises DirectoryUnusable, OSError."""
    path.mkdir(0o700)
    _lock(path, stack)
    stack.callback(_remove, path)


def _remove(path: Path) -> None:
    """The coordinator waits for as long as it hears that this advances."""
    remove_tree(path, partial(Pulse().send, Leaving()))


def stable_directory(parent: Path, suffix: str, stack: ExitStack) -> Path:
    """``temporary_directory`` with the first stable name that is free."""
    numbers = itertools.count()
    while True:
        path = parent / f"{swarm_prefix(os.geteuid())}stable{next(numbers)}{suffix}"
        with suppress(FileExistsError):
            temporary_directory(path, stack)
            return path


def _kept(base: places.Place, stack: ExitStack) -> Path | None:
    path = base.path / places.kept_name()
    try:
        _lock(path, stack)
    except BlockingIOError:
        send_problem(f"another job uses {path}, so this job's cache is not kept")
        return None
    if base.per_job:
        send_problem(
            f"the cache is not kept if the scheduler removes {base.path} with the job:"
            " name a lasting directory with --cache-dir"
        )
    return path


def _lock(path: Path, stack: ExitStack) -> None:
    fd = open_own_directory(path, "--cache-dir")
    stack.callback(os.close, fd)
    fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)


def remove_stale(parents: Iterable[Path], stack: ExitStack) -> None:
    """Remove what the user's killed swarms have left, in a child that ``stack`` waits for.

    That can take minutes, for which the job must not wait.
    """
    stale = []
    for parent in set(parents):
        for path in parent.glob(f"{swarm_prefix(os.geteuid())}*"):
            with suppress(OSError):
                stale += [path] if _is_old(path.lstat()) else []
    agent = os.getpid()
    if stale and (child := os.fork()):
        stack.callback(os.waitpid, child, 0)
    elif stale:
        try:
            die_with(agent)
            for path in stale:
                with suppress(OSError):
                    remove_if_stale(path)
        finally:
            os._exit(0)


def remove_if_stale(path: Path) -> None:
    """A new job may take a stable name at any time, so all is checked on the open directory.

    Raises OSError, also if the directory is in use.
    """
    fd = os.open(path, OPEN_DIRECTORY)  # follows no link
    try:
        status = os.fstat(fd)
        if status.st_uid == os.geteuid() and _is_old(status):
            fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
            if os.path.samestat(status, path.lstat()):
                remove_tree(path)
    finally:
        os.close(fd)


def _is_old(status: os.stat_result) -> bool:
    return time.time() - status.st_mtime > _STALE_MIN_S
