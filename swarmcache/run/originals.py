"""Asks the file server about the original of an input: its files, and who may write."""

from __future__ import annotations

import os
import stat
from collections.abc import Iterator
from contextlib import suppress
from itertools import chain, islice

from swarmcache.engine.client.names import may_be_bundle
from swarmcache.engine.client.threads import side_by_side
from swarmcache.run.logic.protocol import Input, InputKind

_CHECKED_AT_ONCE = 256  # after which the first writable entry ends the search
_LOOKED_AT_MAX = 64  # by each job, so it must stay cheap for the file server


def members_of(prefix: bytes) -> list[bytes]:
    """The files ``PREFIX.*`` and ``PREFIX_*``."""
    directory, name = os.path.split(prefix)
    starts = (name + b".", name + b"_")
    with suppress(OSError), os.scandir(directory) as entries:
        matches = (entry for entry in entries if entry.name.startswith(starts))
        return sorted(entry.path for entry in matches if entry.is_file())
    return []


def can_write(path: bytes) -> bool:
    """Whether the user can change or remove a file, a prefix's file, or anything in a directory."""
    if os.path.isdir(path):
        return _can_write_within(path)
    files = [path] if os.path.lexists(path) else members_of(path)
    return any(side_by_side(can_change_file, files))


def may_write_to(given: Input) -> bool:
    """False if a quick look shows that a job cannot copy results back to an input's original."""
    if not (given.kind in (InputKind.DATA, InputKind.MOUNT) and given.is_linked and given.original):
        return False
    if not given.path.startswith(b"/"):  # a name on the Hugging Face Hub
        return False
    if not os.path.lexists(given.path):  # a pattern or a prefix
        return True
    if not os.path.isdir(given.path):
        return may_be_bundle(given.path, None) or can_change_file(given.path)

    # Links are followed, since their targets are cached too.
    pending, left = [given.path], _LOOKED_AT_MAX
    while pending:
        if any(side_by_side(lambda path: os.access(path, os.W_OK), pending)):
            return True
        pending = list(islice(chain.from_iterable(map(_paths_in, pending)), left + 1))
        left -= len(pending)
        if left < 0:
            return True
    return False


def _paths_in(directory: bytes) -> Iterator[bytes]:
    with suppress(OSError), os.scandir(directory) as entries:
        yield from (entry.path for entry in entries)


def can_change_file(path: bytes) -> bool:
    """``can_write`` for a path that is known to be a file."""
    if os.access(path, os.W_OK):
        return True

    directory = os.path.dirname(path)
    with suppress(OSError):
        status = os.stat(directory)
        owners = (status.st_uid, os.lstat(path).st_uid)
        if status.st_mode & stat.S_ISVTX and os.geteuid() not in owners:
            return False
    return os.access(directory, os.W_OK)


def _can_write_within(top: bytes) -> bool:
    """Search a tree for a writable entry. Most trees that have one begin with one."""
    pending = [(top, True)]
    while pending:
        some, pending[-_CHECKED_AT_ONCE:] = pending[-_CHECKED_AT_ONCE:], []
        if any(side_by_side(lambda entry: os.access(entry[0], os.W_OK), some)):
            return True

        directories = [path for path, is_directory in some if is_directory]
        for entries in side_by_side(_entries_of, directories):
            pending += entries
    return False


def _entries_of(directory: bytes) -> list[tuple[bytes, bool]]:
    """The paths in a directory but for its symbolic links, and whether each is a directory."""
    with suppress(OSError), os.scandir(directory) as entries:
        return [(entry.path, entry.is_dir()) for entry in entries if not entry.is_symlink()]
    return []
