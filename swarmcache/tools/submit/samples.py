"""Picks the files by which ``submit`` judges the mounts of ``run``.

A mount is often a whole dataset, and walking that would hold up the submission for minutes.

Invariant: the number of calls to the file server has a limit, whatever the inputs contain.
"""

from __future__ import annotations

import glob
import os
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from fnmatch import fnmatchcase
from functools import cache
from itertools import chain, islice, zip_longest

from swarmcache.engine.client.bundles import read_if_bundle
from swarmcache.engine.client.files.transient import is_transient
from swarmcache.engine.client.threads import side_by_side
from swarmcache.errors import SourceUnreadable
from swarmcache.run.exclusions import Exclusions
from swarmcache.run.logic.protocol import Options
from swarmcache.run.mounts.sources import parents_of
from swarmcache.tools.submit.job_script import Request, Use
from swarmcache.values.globs import has_wildcard

SAMPLE_FILES_MAX = 1000  # for all mounts together. Locating a file takes about 1.5 ms
# A walk also meets directories, and names that are not wanted. A name needs no call of its own.
LOOKUPS_PER_FILE = 2
NAMES_PER_FILE = 100
DEPTH_LOOKUPS = 8  # lets a walk for a single file descend to it
DEPTH_MAX = 100  # well within Python's recursion limit


def sample_inputs(of_tasks: Iterable[Sequence[Request]]) -> dict[Request, list[bytes]]:
    """Return some files for each mount, given the requests of each task.

    The mounts share the limit equally. If there are too many, the first of each task count.
    """
    in_turns = dict.fromkeys(filter(None, chain.from_iterable(zip_longest(*of_tasks))))
    mounts = [request for request in in_turns if request.use is Use.MOUNT][:SAMPLE_FILES_MAX]
    share = SAMPLE_FILES_MAX // max(len(mounts), 1)

    exclusions_of = cache(_exclusions)

    def sample(request: Request) -> list[bytes]:
        walk = _Walk(share, exclusions_of(request.exclusions, request.working_directory))
        return list(islice(walk.files_of(request.path), share))

    return dict(zip(mounts, side_by_side(sample, mounts), strict=True))


def _exclusions(globs: tuple[bytes, ...], working_directory: bytes) -> Exclusions:
    options = Options(inputs=[], cache_dir=None, keep_cache=False, interface=None)
    options.exclude = list(globs)
    options.working_directory = working_directory
    return Exclusions(options)


class _Walk:
    """A depth-first walk of one input, which ends early once it has used up its allowance.

    It follows symbolic links, as ``run`` does, and skips what it cannot read.
    """

    def __init__(self, files_wanted: int, exclusions: Exclusions) -> None:
        self._lookups_left = files_wanted * LOOKUPS_PER_FILE + DEPTH_LOOKUPS
        self._names_left = files_wanted * NAMES_PER_FILE
        self._exclusions = exclusions

    def files_of(self, argument: bytes) -> Iterator[bytes]:
        """Yield the files of a file, directory, bundle, pattern or prefix."""
        for path in self._named_by(argument):
            if self._exclusions.excludes_file(path):
                continue
            if not self._take_lookup():
                return

            if os.path.isfile(path):
                yield path
            else:
                yield from self._files_below(os.path.realpath(path), b"")

    def _named_by(self, argument: bytes) -> Iterable[bytes]:
        if os.path.lexists(argument):
            with suppress(SourceUnreadable):
                if (members := read_if_bundle(argument, None)) is not None:
                    return members
            return [argument]

        if not has_wildcard(argument):
            directory, prefix = os.path.split(argument)
            return self._matches(directory, [glob.escape(prefix) + b"[._]*"])

        top = next(filter(os.path.isdir, parents_of(argument)), b"/")
        patterns = [each for each in argument.removeprefix(top).split(b"/") if each]
        return self._matches(top, patterns)

    def _matches(self, path: bytes, patterns: list[bytes], depth: int = 0) -> Iterator[bytes]:
        """Yield the paths below ``path`` that match, with one pattern for each component."""
        if not patterns:
            yield path
            return
        if depth > DEPTH_MAX:
            return

        pattern, *rest = patterns
        if not has_wildcard(pattern):
            yield from self._matches(os.path.join(path, pattern), rest, depth + 1)
            return

        if pattern == b"**":
            yield from self._matches(path, rest, depth + 1)
            if not rest:  # the directory stands for all that is in it
                return
            rest = patterns

        for entry in self._entries(path):
            is_hidden = entry.name.startswith(b".") and not pattern.startswith(b".")
            if is_hidden or not fnmatchcase(entry.name, pattern):
                continue
            if not rest or not entry.is_file(follow_symlinks=False):
                yield from self._matches(entry.path, rest, depth + 1)

    def _files_below(self, root: bytes, directory: bytes) -> Iterator[bytes]:
        """Yield the files in ``directory``, which is relative to the input's ``root``."""
        if directory.count(b"/") > DEPTH_MAX:
            return

        for entry in self._entries(os.path.join(root, directory)):
            name = os.path.join(directory, entry.name)
            if entry.name == b".git" or self._exclusions.excludes(root, name):
                continue
            if entry.is_symlink() and not self._take_lookup():
                return

            with suppress(OSError):
                if entry.is_file():
                    yield entry.path
                elif entry.is_dir():
                    yield from self._files_below(root, name)

    def _entries(self, directory: bytes) -> Iterator[os.DirEntry[bytes]]:
        if not self._take_lookup():
            return

        with suppress(OSError), os.scandir(directory) as entries:
            for entry in entries:
                self._names_left -= 1
                if self._names_left < 0:
                    return
                if not is_transient(entry.name):
                    yield entry

    def _take_lookup(self) -> bool:
        """Count one call to the file server, and return whether it is allowed."""
        self._lookups_left -= 1
        return self._lookups_left >= 0
