"""Lists the sources of a recursive copy, with the version of each entry. It changes nothing."""

from __future__ import annotations

import errno
import heapq
import os
import re
import stat
from collections import defaultdict
from collections.abc import Callable, Container, Iterable, Iterator, Mapping
from functools import partial
from itertools import chain, filterfalse
from types import MappingProxyType

from swarmcache.engine.client.files.transient import is_transient
from swarmcache.engine.client.local_socket import reason_of
from swarmcache.engine.client.threads import check_cancelled, side_by_side
from swarmcache.system.copies import is_user_directory
from swarmcache.values.locations import OWN_DIRECTORY
from swarmcache.writeback.captures import can_capture, capture
from swarmcache.writeback.link_targets import (
    SECOND_NAME,
    UNEDITED,
    file_only_in_cache,
    replaced_copy,
    stored_file,
)
from swarmcache.writeback.logic.checkpoint_names import (
    Contents,
    Meaning,
    meaning_of,
    names_checkpoint,
)
from swarmcache.writeback.logic.late_entries import outermost
from swarmcache.writeback.modes import Modes
from swarmcache.writeback.pipeline import for_each
from swarmcache.writeback.source_changes import is_fresh
from swarmcache.writeback.tree.entries import Entry, Paths
from swarmcache.writeback.tree.settled import Settled, SettledFiles, examine_targets, find_settled
from swarmcache.writeback.updates import is_up_to_date, status_of

_DANGLES = (errno.ELOOP, errno.ENOTDIR)  # besides ENOENT
CAPTURES_MAX = 1024  # the newest, in 4 MiB at most; another that changes costs a further pass
_NONE_SETTLED: Mapping[Paths, SettledFiles] = MappingProxyType({})

# Gets a directory and the names of its files and links, and returns those that get an entry.
Selection = Callable[[Paths, list[bytes]], Iterable[bytes]]
LEFT_OUT = "not copied, because its source is swarmcache's own cache"

_OWN_NAME = os.fsencode(OWN_DIRECTORY)
# See ``run/workspace/directories.py``. The saved and unsaved files of jobs have other names.
_DIRECTORY_OF_RUN = re.compile(rb"swarmcache-\d+-(kept|job-.+)")


def find_targets(tops: list[Entry]) -> tuple[dict[bytes, os.stat_result], Settled]:
    """The status of each existing target of a file, by its real path, and the settled files."""
    files: dict[Paths, list[bytes]] = {}

    def collect(directory: Paths, names: list[bytes]) -> list[bytes]:
        files[directory] = names
        return []

    def examine(top: Entry) -> os.stat_result | None:
        check_cancelled()
        return status_of(top.paths.target, follow=top.follows_target)

    for_each(lambda top: list(_walk(top, collect)), tops)
    named = [top for top in tops if not top.is_directory]
    found = zip(named, side_by_side(examine, named), strict=True)
    targets = {top.paths.real_target: status for top, status in found if status}

    by_directory = examine_targets(files)
    for directory, statuses in by_directory.items():
        prefix = os.path.join(directory.real_target, b"")
        targets.update({prefix + name: status for name, status in statuses.items()})

    # Two sources for one target are an error, which only the ledger finds.
    are_apart = len(outermost({top.paths.real_target for top in tops})) == len(tops)
    return targets, find_settled(by_directory) if are_apart else {}


def entry_of_settled(directory: Entry, name: bytes, status: os.stat_result) -> Entry:
    """The entry that a file would have had in its directory's listing."""
    return Entry(
        directory.paths.below(name),
        directory.paths,
        is_directory=False,
        suggests_checkpoint=directory.suggests_checkpoint or names_checkpoint(name),
        status=status,
        real_top=directory.real_top or directory.paths.real_source,
    )


def list_consistently(
    tops: list[Entry], targets: Mapping[bytes, os.stat_result], modes: Modes, settled: Settled
) -> list[Entry]:
    """A listing that has all that was written before any of its files, and captures small ones.

    A walk takes time, so it can see a marker and overlook its data. A second walk adds that data.
    A file that is up to date among the ``targets`` is not opened.
    """
    first = {entry.paths: entry for entry in list_entries(tops, modes, settled)}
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

    versions = chain(statuses.values(), *(files.statuses.values() for files in settled.values()))
    last_change_ns = max((status.st_ctime_ns for status in versions), default=0)
    for entry in list_entries(tops, modes, settled, known=first):
        is_earlier = entry.status is None or entry.status.st_ctime_ns <= last_change_ns
        if is_earlier or entry.is_directory:
            first[entry.paths] = entry
    return list(first.values())


def list_entries(
    tops: list[Entry],
    modes: Modes,
    settled: Mapping[Paths, SettledFiles] = _NONE_SETTLED,
    known: Container[Paths] = (),
) -> list[Entry]:
    """Some entries and all below them, with each directory before its content.

    It leaves out the ``settled`` and the ``known``.
    """

    def unsettled(directory: Paths, names: list[bytes]) -> Iterable[bytes]:
        return set(names).difference(settled[directory].statuses) if directory in settled else names

    def walk(top: Entry) -> list[Entry]:
        return _interpret_names(list(_walk(top, unsettled)), settled, known)

    unknown = chain.from_iterable(for_each(walk, tops))
    entries = side_by_side(partial(_examine, modes), unknown)
    return [entry for entry in entries if entry.parent is None or not entry.is_gone]


def _interpret_names(
    walked: list[Entry], settled: Mapping[Paths, SettledFiles], known: Container[Paths]
) -> list[Entry]:
    """Add what the names say about checkpoints to the entries of one walk that are not known."""
    if all(entry.paths in known for entry in walked):
        return []

    contents: defaultdict[Paths | None, Contents] = defaultdict(Contents)
    for entry in reversed(walked):
        contents[entry.parent].add_name(_name_of(entry.paths.real_source))
        if entry.is_directory:
            if entry.paths in settled:
                contents[entry.paths].add_all(settled[entry.paths].contents)
            contents[entry.parent].add_all(contents[entry.paths])

    suggestive: set[Paths] = set()  # directories
    result = []
    for entry in walked:
        names = {_name_of(entry.paths.real_source), _name_of(entry.paths.real_target)}
        if entry.is_directory:
            meaning = meaning_of(names, contents[entry.paths], is_named=entry.parent is None)
        elif any(map(names_checkpoint, names)):
            meaning = Meaning.CHECKPOINT_DATA
        else:
            meaning = Meaning.NOTHING

        suggests = meaning not in (Meaning.NOTHING, Meaning.RUN) or entry.parent in suggestive
        if suggests and entry.is_directory:
            suggestive.add(entry.paths)

        if entry.paths in known:
            continue
        if suggests or meaning is Meaning.RUN or entry.parent is None:  # a top may have the flags
            entry = entry._replace(  # noqa: PLW2901
                suggests_checkpoint=suggests,
                is_checkpoint=meaning is Meaning.ONE_CHECKPOINT,
                may_be_checkpoint=meaning is Meaning.RUN,
            )
        result.append(entry)
    return result


def _name_of(path: bytes) -> bytes:
    return path.rpartition(b"/")[2]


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


def _walk(top: Entry, select: Selection) -> Iterator[Entry]:
    """Yield an entry and all below it, depth first and in the order of the names."""
    if top.error or top.skip_note or not top.is_directory:
        yield top
        return

    real_top = top.paths.real_source
    waiting = [top]
    while waiting:
        check_cancelled()
        directory = waiting.pop()
        paths = directory.paths
        try:
            file_names, directory_names = _names_in(paths.source)
        except OSError as error:
            yield directory._replace(error=reason_of(error))
            continue

        of_cache = _cache_entries(paths.real_source, directory_names)
        if _is_cache_dir(len(file_names) + len(directory_names), of_cache):
            yield directory._replace(skip_note=LEFT_OUT)
            continue
        yield directory

        for name in sorted(select(paths, _to_copy(file_names, paths, top))):
            yield Entry(paths.below(name), paths, is_directory=False, real_top=real_top)

        subdirectories = []
        for name in sorted(_to_copy(directory_names, paths, top)):
            entry = Entry(paths.below(name), paths, is_directory=True, real_top=real_top)
            if name in of_cache:
                yield entry._replace(skip_note=LEFT_OUT)
            else:
                subdirectories.append(entry)
        waiting += reversed(subdirectories)


def _to_copy(names: list[bytes], directory: Paths, top: Entry) -> list[bytes]:
    if top.unedited:
        names = [name for name in names if directory.below(name).real_source not in top.unedited]
    return list(filterfalse(is_transient, names))


def _names_in(directory: bytes) -> tuple[list[bytes], list[bytes]]:
    """The names of the files and links in a directory, and of its directories. Raises OSError."""
    files: list[bytes] = []
    directories: list[bytes] = []
    with os.scandir(directory) as listing:
        for entry in listing:
            (directories if entry.is_dir(follow_symlinks=False) else files).append(entry.name)
    return files, directories


def is_cache(real_directory: bytes) -> bool:
    """Whether a directory belongs to a swarm of ``run``, or has a daemon's own files.

    ``run`` often puts its cache into the job's scratch directory. A copy of that would write the
    cached inputs back to the file server, and the cache's growing index would withhold the results.
    """
    name = os.path.basename(real_directory)
    if name == _OWN_NAME:
        return _has_daemon_files(real_directory)
    return _DIRECTORY_OF_RUN.fullmatch(name) is not None


def _cache_entries(real_directory: bytes, subdirectories: list[bytes]) -> set[bytes]:
    """The names of those subdirectories that belong to a cache.

    They are judged one by one, because a ``cache.dir`` may have other entries too.
    """
    paths = {name: os.path.join(real_directory, name) for name in subdirectories}

    names = {name for name, path in paths.items() if is_cache(path)}
    if _OWN_NAME in names:
        names |= {name for name, path in paths.items() if is_user_directory(path)}
    return names


def _is_cache_dir(entry_count: int, of_cache: set[bytes]) -> bool:
    """Whether a directory with these ``_cache_entries`` is a ``cache.dir`` and nothing else."""
    return _OWN_NAME in of_cache and len(of_cache) == entry_count


def _has_daemon_files(directory: bytes) -> bool:
    try:
        os.lstat(os.path.join(directory, b"objects"))
    except PermissionError:  # root's daemon admits no user
        return True
    except OSError:
        return False
    return True
