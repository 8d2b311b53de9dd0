"""Chooses the directories below which a node keeps a swarm's socket and its cache."""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Mapping
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path

from swarmcache.base.locations import NO_JOB, SWARMS_DIRS, scheduler_and_id
from swarmcache.daemon.sources.mounts import MountTable, find_mount
from swarmcache.errors import DirectoryUnusable, SourceUnreadable
from swarmcache.storage.fs.own_directory import checked_path

_DEFAULTS = ("/tmp", "/var/tmp")  # noqa: S108 (the owner of each directory in them is checked)
_IN_MEMORY = ("tmpfs", "ramfs", "devtmpfs", "rootfs")
# With less, a daemon can hardly start.
_FREE_MIN_BYTES, _FREE_INODES_MIN = 16 << 20, 1000


@dataclass(frozen=True, slots=True)
class Place:
    """A directory. ``problem``: why it cannot be used, or empty.

    ``per_job``: the scheduler removes it with the job. ``has_kept``: a kept cache is in it.
    ``full``: it has hardly any space or inodes left.
    """

    path: Path
    problem: str = ""
    in_memory: bool = False
    per_job: bool = False
    has_kept: bool = False
    full: bool = False


def kept_name() -> str:
    """The name of the directory of ``--keep-cache``."""
    return f"swarmcache-{os.geteuid()}-kept"


def socket_places() -> list[Place]:
    """Those of ``SWARMS_DIRS`` that are local and writable, with the full ones last."""
    places = (examine(path, NO_JOB, {}) for path in SWARMS_DIRS)
    return sorted((place for place in places if not place.problem), key=lambda place: place.full)


def cache_candidates(job: str, environ: Mapping[str, str]) -> list[Place]:
    """The usable places for the cache if ``--cache-dir`` names none."""
    paths = [environ.get("SLURM_TMPDIR", ""), environ.get("TMPDIR", ""), *_DEFAULTS]
    places = (examine(path, job, environ) for path in dict.fromkeys(paths) if os.path.isabs(path))
    return [place for place in places if not place.problem]


def best_first(candidates: Iterable[Place], *, keep: bool) -> list[Place]:
    """Full places come last, and disks before memory; with ``keep``, then lasting places."""

    def drawbacks(place: Place) -> tuple[bool, ...]:
        full = place.full and not (keep and place.has_kept)  # a kept cache can evict
        return (full, place.in_memory, keep and place.per_job, keep and not place.has_kept)

    return sorted(candidates, key=drawbacks)


def examine(path: str, job: str, environ: Mapping[str, str], *, make: bool = False) -> Place:
    """``make``: create the directory if it is missing and on a local file system."""
    real = os.path.realpath(path)
    try:
        with closing(MountTable()) as table:
            mount = find_mount(table.current(), os.fsencode(real))
        if mount.remote:
            return Place(Path(path), f"it is on a network file system ({mount.fs_type})")
        checked_path(f"{path}/cache", "--cache-dir", os.geteuid(), make=make)
    except OSError as error:
        return Place(Path(path), str(error.strerror))
    except (DirectoryUnusable, SourceUnreadable) as error:
        return Place(Path(path), error.problem)
    if not (os.path.isdir(path) and os.access(path, os.W_OK | os.X_OK)):
        return Place(Path(path), "it is not a writable directory")
    # Slurm's job_container/tmpfs mounts a directory that is named after the job on /tmp.
    named = names_job(real, job) or names_job(os.fsdecode(mount.root), job)
    per_job = named or Path(path).is_relative_to(environ.get("SLURM_TMPDIR") or os.devnull)
    has_kept = os.path.isdir(f"{path}/{kept_name()}")
    return Place(Path(path), "", mount.fs_type in _IN_MEMORY, per_job, has_kept, _is_full(path))


def _is_full(path: str) -> bool:
    try:
        disk = os.statvfs(path)
    except OSError:
        return True
    few_inodes = disk.f_files > 0 and disk.f_favail < _FREE_INODES_MIN
    return few_inodes or (disk.f_blocks > 0 and disk.f_bavail * disk.f_frsize < _FREE_MIN_BYTES)


def names_job(path: str, job: str) -> bool:
    """Whether the job's number is a word of the path, as in the TMPDIR that a scheduler makes."""
    number = scheduler_and_id(job)[1].partition("_")[0]
    return job != NO_JOB and number in re.findall(r"[A-Za-z0-9]+", path)
