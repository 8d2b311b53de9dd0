"""Finds the shared libraries of this Python, and records them in the venv for ``bin/swarmcache``.

A Python from an environment module finds them only through ``LD_LIBRARY_PATH``, and any Python can
find wrong ones there. So a child imports the extension modules under a candidate path, and the
dynamic loader says which files it has loaded.

The record's lines are the interpreter, ``Libraries.path``, and ``Libraries.required``.

Without a record, ``bin/swarmcache`` searches the directories that Python was built with, and then
the job's ``LD_LIBRARY_PATH``.

Invariant: a recorded directory or library has no writers but root and those of the installation,
unless its owner is not root, and has put that directory into ``LD_LIBRARY_PATH``. Root avoids such
a directory, so ``bin/swarmcache`` repeats ``_foreign_writers`` each time that root starts it.
"""

from __future__ import annotations

import os
import re
import stat
import subprocess
import sys
import sysconfig
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from swarmcache.system.library_path import VARIABLE, callers_path, own_path

_TRIAL_MAX_S = 60.0  # for about 200 files from a slow file server
# All that swarmcache uses and that needs more than the C library. Some exist only in some Pythons.
_TRIAL = """
for name in (
    "_bz2", "_ctypes", "_decimal", "_hashlib", "_lzma", "_sqlite3", "_ssl", "_zstd", "zlib",
    "backports.zstd", "blake3", "cryptography.exceptions", "inflate64", "msgspec", "uvloop",
):
    try:
        __import__(name)
    except ModuleNotFoundError:
        pass
print("imported")
"""
_LOADED = re.compile(r"calling init: (/.*)")  # in the output of LD_DEBUG=libs; see ld.so(8)
_PLAIN_PATH = re.compile(r"/[^:;$\n]*")  # absolute, and nothing that the loader splits or expands
_UNMAPPED_ID = 65534  # stands for all other users in a user namespace

Writer = tuple[str, int]  # "user", "group" or "anyone", and the id
_ANYONE = ("anyone", 0)


class Libraries(NamedTuple):
    """``path``: the value of ``LD_LIBRARY_PATH`` that this Python needs; often empty.

    ``required``: what must exist on a node for that to be enough. ``foreign``: the directories of
    ``path`` that another account can change.
    """

    path: str
    required: list[str]
    foreign: list[str]


def find_libraries() -> Libraries | None:
    """The libraries with which this Python works; None if no candidate has them all.

    The directories that Python was built with come first, because they depend on no job. Those
    that another account can change come last.
    """
    built = _trusted_among(_directories_of_build())
    with_jobs = _trusted_among([*map(str, built), *own_path().split(":")])
    without_foreign = tuple(each for each in with_jobs if not _foreign_writers(each))

    for candidate in dict.fromkeys([built, without_foreign, with_jobs]):
        libraries = _try(list(candidate))
        if libraries is not None:
            return libraries
    return None


def _trusted_among(directories: list[str]) -> tuple[Path, ...]:
    plain = [Path(each) for each in directories if _PLAIN_PATH.fullmatch(each)]
    return tuple(filter(_is_trusted, dict.fromkeys(plain)))


def write_record(record: str, libraries: Libraries) -> None:
    """Replace the record atomically, unless it is up to date or cannot be written."""
    lines = [os.path.realpath(sys.executable), libraries.path, *libraries.required]
    content = os.fsencode("\n".join(lines) + "\n")
    with suppress(OSError):
        if Path(record).read_bytes() == content:
            return

    temporary = f"{record}.{os.urandom(8).hex()}"
    try:
        with open(os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as file:
            file.write(content)
            file.flush()
            os.fchmod(file.fileno(), 0o644)
            os.fsync(file.fileno())
        os.rename(temporary, record)
    except OSError:
        with suppress(OSError):
            os.unlink(temporary)


def _directories_of_build() -> list[str]:
    """Python's own library directory, and those that its linker was given."""
    flags = sysconfig.get_config_var("LDFLAGS") or ""
    return [f"{sys.base_prefix}/{sys.platlibdir}", *re.findall(r"(?:^|\s)-L\s*(\S+)", flags)]


def _try(directories: list[Path]) -> Libraries | None:
    """The libraries that Python loads with this search path; None if unusable or untrusted."""
    loaded = _loaded_files(directories)
    system = next((file.parent for file in loaded if file.name == "libc.so.6"), None)
    if system is None:
        return None

    from_path = [file for file in loaded if file.parent in directories]
    if not all(map(_is_trusted, from_path)):
        return None

    parents = {file.parent for file in from_path} - {system}
    used = [str(directory) for directory in directories if directory in parents]
    files = sorted(str(file) for file in loaded if file.parent in {system, *parents})
    foreign = {str(file.parent) for file in from_path if _is_foreign(file)}
    return Libraries(":".join(used), [*used, *files], [each for each in used if each in foreign])


def _loaded_files(directories: list[Path]) -> set[Path]:
    """The shared objects that the trial loads under this library path; none if it fails."""
    try:
        trial = subprocess.run(
            [sys.executable, "-I", "-c", _TRIAL],
            env={VARIABLE: ":".join(map(str, directories)), "LD_DEBUG": "libs"},
            stdin=subprocess.DEVNULL,
            capture_output=True,
            timeout=_TRIAL_MAX_S,
            check=False,
        )
    except (OSError, subprocess.TimeoutExpired):
        return set()

    if not trial.stdout.endswith(b"imported\n"):  # the exit code is lost if SIGCHLD is ignored
        return set()
    return set(map(Path, _LOADED.findall(os.fsdecode(trial.stderr))))


def _is_trusted(path: Path) -> bool:
    """Whether the path exists, and only root and the installation's writers can change it.

    A site's modules often belong to several admins. So an ordinary user also trusts those that they
    have loaded, unless anyone can change them.
    """
    loaded = set(map(Path, callers_path().split(":")))
    is_chosen = os.geteuid() != 0 and not loaded.isdisjoint({path, path.parent})

    others = _foreign_writers(path)
    return _ANYONE not in others if is_chosen else not others


def _is_foreign(library: Path) -> bool:
    """Whether another account can change a library, or its directory."""
    return bool(_foreign_writers(library) or _foreign_writers(library.parent))


def _foreign_writers(path: Path) -> set[Writer]:
    """Who can change a path, apart from root and the installation's writers; anyone if unsure."""
    installation = [Path(sys.prefix), Path(sys.base_prefix)]
    try:
        trusted = {("user", 0)}.union(*map(_writers, installation))
        trusted -= {("user", _UNMAPPED_ID), ("group", _UNMAPPED_ID)}

        # The installation already depends on the directories above it.
        own_steps = _steps_to(path).difference(*map(_steps_to, installation))
        return set[Writer]().union(*map(_writers, {path, *own_steps})) - trusted
    except (OSError, RuntimeError):  # the latter is for a loop of symlinks
        return {_ANYONE}


def _steps_to(path: Path) -> set[Path]:
    """The path and the directories above it, as written and with symlinks resolved."""
    real = path.resolve()
    return {path, *path.parents, real, *real.parents}


def _writers(path: Path) -> set[Writer]:
    """Who may write to a file or directory, by its mode. Raises OSError."""
    status = path.stat()
    writers = {("user", status.st_uid)}
    if status.st_mode & stat.S_IWGRP:
        writers.add(("group", status.st_gid))
    if status.st_mode & stat.S_IWOTH:
        writers.add(_ANYONE)
    return writers
