"""Creates and removes a swarm's directories on one node.

    /var/tmp/NAME       the daemon's socket and log, and the tracker's journal
    BASE/NAME.cache     the cache; with ``--keep-cache``, BASE/swarmcache-UID-kept

An agent holds an ``flock`` on each. An unlocked one is left over from an agent that was killed, and
the user's next agent on that node removes it.
"""

from __future__ import annotations

import fcntl
import os
import shutil
import time
from collections.abc import Mapping
from contextlib import ExitStack, closing, suppress
from pathlib import Path

from swarmcache.commands.run.messages import Plan, send_problem
from swarmcache.daemon.mounts import Mount, MountTable, find_mount
from swarmcache.errors import DirectoryUnusable
from swarmcache.locations import SWARMS_DIRS, swarm_prefix
from swarmcache.storage.own_directory import checked_path, open_own_directory

_TMP = "/tmp"  # noqa: S108 (the owner of each directory in it is checked)
# A younger directory may be about to be locked.
_STALE_MIN_S = 60


def make_directories(plan: Plan, environ: Mapping[str, str], stack: ExitStack) -> tuple[Path, Path]:
    """Return the directories for the socket and the cache, which ``stack`` removes.

    Raises DirectoryUnusable, OSError.
    """
    base = _cache_base(plan.options.cache_dir, environ)
    for parent in {base, Path(SWARMS_DIRS[0])}:
        _remove_stale(parent)
    cache = _kept(base, stack) if plan.options.keep_cache else None
    cache = cache or _temporary(base / f"{plan.name}.cache", stack)
    return _temporary(Path(SWARMS_DIRS[0], plan.name), stack), cache / "files"


def _cache_base(chosen: bytes | None, environ: Mapping[str, str]) -> Path:
    """The first candidate that is a writable directory on a local file system."""
    with closing(MountTable()) as table:
        mounts = table.current()

    def mount_of(path: str) -> Mount:
        return find_mount(mounts, os.fsencode(os.path.realpath(path)))

    def problem_of(path: str, *, make: bool = False) -> str:
        if (mount := mount_of(path)).remote:
            return f"it is on a network file system ({mount.fs_type})"
        try:
            checked_path(f"{path}/cache", "--cache-dir", os.geteuid(), make=make)
        except OSError as error:
            return str(error.strerror)
        except DirectoryUnusable as error:
            return error.problem
        usable = os.path.isdir(path) and os.access(path, os.W_OK | os.X_OK)
        return "" if usable else "it is not a writable directory"

    if chosen is not None:
        if not (problem := problem_of(os.fsdecode(chosen), make=True)):
            return Path(os.fsdecode(chosen))
        send_problem(f"ignoring --cache-dir {os.fsdecode(chosen)}: {problem}")
    named = [environ.get(variable, "") for variable in ("SLURM_TMPDIR", "TMPDIR")]
    # A cache in tmpfs counts against the job's memory.
    defaults = sorted([_TMP, SWARMS_DIRS[0]], key=lambda path: mount_of(path).fs_type == "tmpfs")
    for path in [*named, *defaults]:
        if os.path.isabs(path) and not problem_of(path):
            return Path(path)
    raise DirectoryUnusable("found no local disk for the cache", remedy="name one with --cache-dir")


def _temporary(path: Path, stack: ExitStack) -> Path:
    path.mkdir(0o700)
    _lock(path, stack)
    stack.callback(_remove, path)
    return path


def _kept(base: Path, stack: ExitStack) -> Path | None:
    path = base / f"swarmcache-{os.geteuid()}-kept"
    try:
        _lock(path, stack)
    except BlockingIOError:
        send_problem(f"another job uses {path}, so this job's cache is not kept")
        return None
    return path


def _lock(path: Path, stack: ExitStack) -> None:
    fd = open_own_directory(path, "--cache-dir")
    stack.callback(os.close, fd)
    fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)


def _remove_stale(parent: Path) -> None:
    for path in parent.glob(f"{swarm_prefix(os.geteuid())}*"):
        with suppress(OSError, DirectoryUnusable), ExitStack() as stack:
            if time.time() - path.lstat().st_mtime > _STALE_MIN_S:
                _lock(path, stack)  # also rejects links, and other users' directories
                _remove(path)


def _remove(path: Path) -> None:
    shutil.rmtree(path, ignore_errors=True)
    if path.exists():  # it has read-only directories
        for parent, names, _ in os.walk(path):
            for directory in (Path(parent, name) for name in names):
                if not directory.is_symlink():
                    with suppress(OSError):
                        directory.chmod(0o700)
        shutil.rmtree(path, ignore_errors=True)
