"""Lists the sources of a recursive copy, with the version of each entry. It changes nothing."""

from __future__ import annotations

import errno
import heapq
import os
import stat
from collections import defaultdict
from collections.abc import Container, Iterator, Mapping
from functools import partial
from itertools import chain
from typing import NamedTuple

from swarmcache.client.calls.threads import check_cancelled, side_by_side
from swarmcache.client.connection.local_socket import reason_of
from swarmcache.client.cp.captures import Capture, can_capture, capture
from swarmcache.client.cp.checkpoint_names import Contents, Meaning, meaning_of, names_checkpoint
from swarmcache.client.cp.link_targets import (
    SECOND_NAME,
    UNEDITED,
    file_only_in_cache,
    replaced_copy,
    stored_file,
)
from swarmcache.client.cp.modes import Modes
from swarmcache.client.cp.pipeline import for_each
from swarmcache.client.cp.source_changes import is_fresh
from swarmcache.client.cp.tree.own_cache import LEFT_OUT, cache_entries, is_cache_dir
from swarmcache.client.cp.updates import is_up_to_date, status_of
from swarmcache.client.files.transient import is_transient

_DANGLES = (errno.ELOOP, errno.ENOTDIR)  # besides ENOENT
CAPTURES_MAX = 1024  # the newest, in 4 MiB at most; another that changes costs a further pass


class Paths(NamedTuple):
    """A source and its target, as the user would name them and as real paths."""

    source: bytes
    target: bytes
    real_source: bytes
    real_target: bytes

    def below(self, name: bytes) -> Paths:
        """The paths of an entry of this directory."""
        return Paths(
            os.path.join(self.source, name),
            os.path.join(self.target, name),
            os.path.join(self.real_source, name),
            os.path.join(self.real_target, name),
        )


class Entry(NamedTuple):
    """A listed source. Without a ``parent``, the user has named it.

    ``error``: why it has no ``status``, or why the content of this directory is not listed.
    ``skip_note``: why it needs no copy. It then has no status and no content either.
    """

    paths: Paths
    parent: Paths | None
    is_directory: bool
    suggests_checkpoint: bool = False  # by the names from those that the user gave down to its own
    is_checkpoint: bool = False  # a directory that is a single one, by its name
    may_be_checkpoint: bool = False  # a directory with such a name, which is taken for a run
    status: os.stat_result | None = None
    error: str = ""
    skip_note: str = ""
    is_gone: bool = False
    is_fresh: bool = False
    capture: Capture | None = None
    stored_file: bytes = b""  # for a link that is copied as the cached file that it leads to
    real_top: bytes = b""  # the named source above it

    # For a link that the user has named; see ``named.py``.
    is_named_link: bool = False
    replaces_link: bool = False  # its target is a link too, which must not be written through
    link_text: bytes = b""  # it stays a link, with this text
    link_end: bytes = b""  # the real source whose copy that text leads to
    unedited: frozenset[bytes] = frozenset()  # real paths below it that are not listed

    @property
    def follows_source(self) -> bool:
        return bool(self.stored_file) or (self.parent is None and not self.link_text)

    @property
    def follows_target(self) -> bool:
        return self.parent is None and not self.replaces_link


def find_targets(tops: list[Entry]) -> dict[bytes, os.stat_result]:
    """The status of each existing target of the files among some entries, by its real path."""

    def examine(entry: Entry) -> os.stat_result | None:
        check_cancelled()
        return status_of(entry.paths.target, follow=entry.follows_target)

    walked = chain.from_iterable(for_each(lambda top: list(_walk(top)), tops))
    files = [entry for entry in walked if not entry.is_directory]
    found = zip(files, side_by_side(examine, files), strict=True)
    return {entry.paths.real_target: status for entry, status in found if status}


def list_consistently(
    tops: list[Entry], targets: Mapping[bytes, os.stat_result], modes: Modes
) -> list[Entry]:
    """A listing that has all that was written before any of its files, and captures small ones.

    A walk takes time, so it can see a marker and overlook its data. A second walk adds that data.
    A file that is up to date among the ``targets`` is not opened.
    """
    first = {entry.paths: entry for entry in list_entries(tops, modes)}
    statuses = {paths: entry.status for paths, entry in first.items() if entry.status}

    small = (
        paths
        for paths, status in statuses.items()
        if can_capture(status) and not is_up_to_date(status, targets.get(paths.real_target))
    )
    newest = heapq.nlargest(CAPTURES_MAX, small, key=lambda paths: statuses[paths].st_ctime_ns)
    captures = for_each(lambda paths: capture(paths.source, statuses[paths]), newest)
    for paths, captured in zip(newest, captures, strict=True):
        if captured:
            statuses[paths] = captured.status
            first[paths] = first[paths]._replace(status=captured.status, capture=captured)

    last_change_ns = max((status.st_ctime_ns for status in statuses.values()), default=0)
    for entry in list_entries(tops, modes, known=first):
        is_earlier = entry.status is None or entry.status.st_ctime_ns <= last_change_ns
        if is_earlier or entry.is_directory:
            first[entry.paths] = entry
    return list(first.values())


def list_entries(tops: list[Entry], modes: Modes, known: Container[Paths] = ()) -> list[Entry]:
    """Some entries and all below them but the ``known``, with each directory before its content."""
    walked = chain.from_iterable(for_each(lambda top: _interpret_names(list(_walk(top))), tops))
    unknown = (entry for entry in walked if entry.paths not in known)
    entries = side_by_side(partial(_examine, modes), unknown)
    return [entry for entry in entries if entry.parent is None or not entry.is_gone]


def _interpret_names(walked: list[Entry]) -> list[Entry]:
    """Add what the names say about checkpoints to the entries of one walk."""
    contents: defaultdict[Paths | None, Contents] = defaultdict(Contents)
    for entry in reversed(walked):
        contents[entry.parent].add_name(os.path.basename(entry.paths.real_source))
        if entry.is_directory:
            contents[entry.parent].add_all(contents[entry.paths])

    suggestive: set[Paths] = set()  # directories
    result = []
    for entry in walked:
        names = set(map(os.path.basename, (entry.paths.real_source, entry.paths.real_target)))
        if entry.is_directory:
            meaning = meaning_of(names, contents[entry.paths], is_named=entry.parent is None)
        elif any(map(names_checkpoint, names)):
            meaning = Meaning.CHECKPOINT_DATA
        else:
            meaning = Meaning.NOTHING

        suggests = meaning not in (Meaning.NOTHING, Meaning.RUN) or entry.parent in suggestive
        if suggests and entry.is_directory:
            suggestive.add(entry.paths)

        interpreted = entry._replace(
            suggests_checkpoint=suggests,
            is_checkpoint=meaning is Meaning.ONE_CHECKPOINT,
            may_be_checkpoint=meaning is Meaning.RUN,
        )
        result.append(interpreted)
    return result


def _examine(modes: Modes, entry: Entry) -> Entry:
    check_cancelled()
    if entry.skip_note:
        return entry

    try:
        status = os.stat(entry.paths.source, follow_symlinks=entry.follows_source)
    except (OSError, ValueError) as error:
        is_gone = isinstance(error, FileNotFoundError | ValueError)
        is_gone |= entry.is_named_link and getattr(error, "errno", 0) in _DANGLES
        return entry._replace(status=None, error=reason_of(error), is_gone=is_gone)

    is_inner_link = stat.S_ISLNK(status.st_mode) and not entry.link_text
    if is_inner_link and (as_file := _examine_as_file(modes, entry, status)):
        return as_file
    return entry._replace(status=status, is_fresh=is_fresh(status))


def _examine_as_file(modes: Modes, entry: Entry, status: os.stat_result) -> Entry | None:
    """Examine a link that is copied as the file behind it. None if it is copied as a link."""
    link = entry.paths.real_source
    if file := stored_file(link, status, modes):
        return _examine_stored(modes, entry._replace(stored_file=file))

    if file := replaced_copy(link, status, modes):
        is_own_target = modes.real_original_of(link) == os.path.realpath(entry.paths.real_target)
        return None if is_own_target else _examine(modes, entry._replace(stored_file=file))

    if file := file_only_in_cache(link, status, entry.real_top, modes):
        target = entry.paths.real_target
        is_own_target = modes.real_original_of(file) == os.path.realpath(target)
        is_kept = is_own_target and os.path.exists(target)  # no link replaces what it leads to
        return None if is_kept else _examine(modes, entry._replace(stored_file=file))
    return None


def _examine_stored(modes: Modes, entry: Entry) -> Entry:
    """Examine a file that a cache stores as a link. Only an edit of it replaces its original.

    A second hard link never does, since the job may have replaced the file under its first name.
    An original that is gone is restored, like that of any other file.
    """
    entry = _examine(modes, entry)
    real_target = entry.paths.real_target
    if entry.status is None or modes.real_original_of(entry.paths.real_source) != real_target:
        return entry
    if _is_gone(real_target):
        return entry

    if not modes.is_of_job(entry.stored_file, entry.status):
        return entry._replace(status=None, skip_note=UNEDITED)
    if modes.real_original_of(entry.stored_file) != real_target:
        return entry._replace(status=None, skip_note=SECOND_NAME)
    return entry


def _is_gone(path: bytes) -> bool:
    """Whether a path is known not to exist. After any other error it may still hold newer data."""
    try:
        os.lstat(path)
    except OSError as error:
        return isinstance(error, FileNotFoundError)
    return False


def _walk(top: Entry) -> Iterator[Entry]:
    """Yield an entry and all below it, depth first and in the order of the names."""
    if top.error or top.skip_note or not top.is_directory:
        yield top
        return

    waiting = [top]
    while waiting:
        directory = waiting.pop()
        try:
            names = _sorted_entries(directory.paths.source)
        except OSError as error:
            yield directory._replace(error=reason_of(error))
            continue

        directory_names = [name for name, is_subdirectory in names if is_subdirectory]
        of_cache = cache_entries(directory.paths.real_source, directory_names)
        if is_cache_dir(len(names), of_cache):
            yield directory._replace(skip_note=LEFT_OUT)
            continue
        yield directory

        subdirectories = []
        for name, is_subdirectory in names:
            check_cancelled()
            if is_transient(name):
                continue

            paths = directory.paths.below(name)
            entry = Entry(paths, directory.paths, is_subdirectory, real_top=top.paths.real_source)
            if entry.paths.real_source in top.unedited:
                continue

            if name in of_cache:
                yield entry._replace(skip_note=LEFT_OUT)
            elif is_subdirectory:
                subdirectories.append(entry)
            else:
                yield entry
        waiting += reversed(subdirectories)


def _sorted_entries(directory: bytes) -> list[tuple[bytes, bool]]:
    """The names in a directory, each with whether it is a real directory. Raises OSError."""
    with os.scandir(directory) as listing:
        return sorted((entry.name, entry.is_dir(follow_symlinks=False)) for entry in listing)
