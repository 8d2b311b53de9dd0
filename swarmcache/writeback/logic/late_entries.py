"""Decides what one pass of ``cp -r`` publishes beside a running job. Pure logic.

A *pass* lists the source, copies what it has listed, and lists the source again. An entry is *late*
if only the second listing has it. A file is *missed* if the job changed it before it could be read.
All paths are real paths at the destination. ``docs/internals/recursive-copy.md`` has the reasons.

Invariants:

1. Finished work arrives: late entries and removed directories hold back no other data.
2. Nothing is ahead of its data: a marker or checkpoint is published only in its listed version.
3. A checkpoint directory that appears is whole.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Set
from enum import Enum, auto
from itertools import accumulate
from typing import NamedTuple

from swarmcache.values.paths import parent_of, with_ancestors


class Change(Enum):
    """What the job has done to a file or link since its listing."""

    NONE = auto()
    LOGGED = auto()  # it has grown, and is a log
    GROWN = auto()
    REWRITTEN = auto()
    REMOVED = auto()


class File(NamedTuple):
    """A listed file or link."""

    mtime_ns: int
    change: Change = Change.NONE
    may_be_marker: bool = False
    suggests_checkpoint: bool = False  # by its path
    is_fresh: bool = False  # written so shortly before the listing that its save may have gone on
    is_missed: bool = False
    is_from_start: bool = True  # the first pass has listed it
    replaces: bool = False  # a different file at the destination
    points_to: bytes = b""  # the listed entry whose path is its whole content


class ListedDirectory(NamedTuple):
    """A listed directory."""

    is_new: bool = True  # at the destination
    is_removed: bool = False  # at the source
    is_named: bool = False  # by the user
    suggests_checkpoint: bool = False  # by its path
    is_checkpoint: bool = False  # a single one, by its name
    has_checkpoints: bool = False  # an entry in it has such a name
    may_be_checkpoint: bool = False  # by its name, although it is taken for a run
    is_saving: bool = False  # a binary file directly in it is late, or has grown


class Verdict(NamedTuple):
    """What a pass leaves out. A directory stands for all below it."""

    removed: Set[bytes] = frozenset()  # gone from the source, without a whole copy
    unfinished: Set[bytes] = frozenset()  # data that a further pass must copy
    waiting: Set[bytes] = frozenset()  # must not arrive before that data, or its successor
    saves: Set[bytes] = frozenset()  # should have stopped changing before a further pass
    incomplete: Set[bytes] = frozenset()  # directories that lack one of their own entries
    saving_runs: Set[bytes] = frozenset()  # the ``saves`` that may be checkpoints after all
    data: Mapping[bytes, File] = {}  # the listed files that are neither markers nor logs

    @property
    def left_out(self) -> set[bytes]:
        return {*self.removed, *self.unfinished, *self.waiting}


def may_copy(file: File, *, is_retry: bool) -> bool:
    """Whether the present version of a file can stand in for the listed one.

    ``is_retry``: an earlier pass has left it out, so it may change too often to be caught.
    """
    match file.change:
        case Change.NONE:
            return True
        case Change.LOGGED:  # a marker that is overwritten with a longer name looks the same
            return is_retry or not file.may_be_marker
        case Change.GROWN:
            return not is_awaited(file)
        case Change.REWRITTEN:
            return is_retry and not (file.may_be_marker or file.suggests_checkpoint)
        case Change.REMOVED:
            return False


def is_awaited(file: File) -> bool:
    """Whether a binary file that grows is left to a further pass. Any other is an error."""
    return file.suggests_checkpoint or not file.is_from_start


def decide(
    files: Mapping[bytes, File], directories: Mapping[bytes, ListedDirectory], late: Set[bytes]
) -> Verdict:
    """The verdict on a pass that has copied all ``files`` but the missed ones."""
    removed = _removed(files, directories)
    has_lost_data = any(path in directories or not files[path].may_be_marker for path in removed)
    kept = {path: file for path, file in files.items() if not is_within(path, removed)}

    overwritten = _overwritten_saves(files) & kept.keys()
    outdated = overwritten | {path for path, file in kept.items() if file.is_missed}
    checkpoints = _unfinished_checkpoints(kept, directories, outdated | removed, late)
    unfinished = outdated | checkpoints

    waiting = _other_parts(kept, outdated) | _markers_of(kept, directories, unfinished)
    if has_lost_data:
        waiting |= _moved_markers(kept, directories, removed)

    changed = {path for path, file in kept.items() if file.change is Change.REWRITTEN}
    saves = overwritten | _possible_saves(directories, late, changed)
    saves |= {path for path in checkpoints if directories[path].suggests_checkpoint}
    saves |= {path for path in outdated if _is_half_saved(kept[path])}
    runs = {path for path, each in directories.items() if _is_saving_run(each)}

    incomplete = set(map(parent_of, late | unfinished))
    data = {path: file for path, file in files.items() if _is_data(file)}
    return Verdict(removed, unfinished, waiting - unfinished, saves | runs, incomplete, runs, data)


def is_calm(
    files: Iterable[File], directories: Mapping[bytes, ListedDirectory], late: Set[bytes]
) -> bool:
    """Whether ``decide`` leaves nothing out and awaits no save, also with further unchanged files.

    That holds if the job has only logged, rewritten markers, and added to existing directories.
    """
    new = {path for path, each in directories.items() if each.is_new}
    if any(each.is_removed for each in directories.values()) or not new.isdisjoint(_above(late)):
        return False

    def is_harmless(file: File) -> bool:
        if file.change is Change.REWRITTEN:
            return file.may_be_marker and not file.suggests_checkpoint
        return file.change in (Change.NONE, Change.LOGGED)

    return all(is_harmless(file) and not file.is_missed for file in files)


def await_growing(verdict: Verdict, growing: Set[bytes], withheld: Set[bytes]) -> Verdict | None:
    """The verdict that leaves growing files, and what they withhold, to a further pass.

    None if they are errors: ``best_model/ema.bin`` is awaited, but ``out/data.h5`` may never end.
    """
    if not growing or not verdict.saving_runs >= set(map(parent_of, growing)):
        return None

    return verdict._replace(
        unfinished=verdict.unfinished | growing,
        waiting=verdict.waiting | (withheld - growing),
        saves=verdict.saves | growing,
    )


def is_within(path: bytes, tops: Set[bytes]) -> bool:
    """Whether a path is one of ``tops``, or below one."""
    if not tops:  # spares a quiet copy the splitting of each path
        return False
    return path in tops or not tops.isdisjoint(parents(path))


def outermost(paths: Set[bytes]) -> list[bytes]:
    """Those of the paths that are not below another, in order."""
    return sorted(path for path in paths if paths.isdisjoint(parents(path)))


def _above(paths: Set[bytes]) -> set[bytes]:
    return {each for parent in set(map(parent_of, paths)) for each in with_ancestors(parent)}


def _removed(
    files: Mapping[bytes, File], directories: Mapping[bytes, ListedDirectory]
) -> set[bytes]:
    """The removed entries, except those that were finished and have a whole copy."""
    missed = {path for path, file in files.items() if file.is_missed}
    fresh = {path for path, file in files.items() if file.is_fresh}
    whole = _above(files.keys()) - _above(missed)
    in_progress = _above(fresh)

    removed = {path for path in missed if files[path].change is Change.REMOVED}
    for path, directory in directories.items():
        was_finished = directory.is_named or path not in in_progress
        if directory.is_removed and not (was_finished and path in whole):
            removed.add(path)
    return removed


def _is_data(file: File) -> bool:
    return not file.may_be_marker and file.change is not Change.LOGGED


def _is_saving_run(directory: ListedDirectory) -> bool:
    return directory.is_new and directory.may_be_checkpoint and directory.is_saving


def _is_half_saved(file: File) -> bool:
    return file.change is Change.GROWN and file.suggests_checkpoint


def _save_of(path: bytes, file: File) -> tuple[bytes, bytes] | None:
    """A key that is equal for the files that may belong to one save."""
    return None if file.suggests_checkpoint else _series(path)


def _overwritten_saves(files: Mapping[bytes, File]) -> set[bytes]:
    """The rewritten files that may have been listed while one save was replacing another."""
    saves = defaultdict(list)
    for path, file in files.items():
        if _is_data(file):
            saves[_save_of(path, file)].append(path)

    result = set()
    for paths in saves.values():
        rewritten = {path for path in paths if files[path].change is Change.REWRITTEN}
        newest = max(paths, key=lambda path: files[path].mtime_ns)
        last = files[newest]

        is_temporary = last.is_fresh and last.change is Change.REMOVED
        has_been_renamed = is_temporary and parent_of(newest) in map(parent_of, rewritten)
        may_have_begun = last.is_fresh or newest not in rewritten
        if has_been_renamed or (may_have_begun and len(rewritten) > 1):
            result |= rewritten
    return result


def _unfinished_checkpoints(
    files: Mapping[bytes, File],
    directories: Mapping[bytes, ListedDirectory],
    missing: Set[bytes],
    late: Set[bytes],
) -> set[bytes]:
    """The directories whose save was under way at the listing."""
    present = {path: each for path, each in directories.items() if not each.is_removed}
    new = {path for path, each in present.items() if each.is_new}
    checkpoints = {path for path, each in present.items() if each.is_checkpoint}

    lacking = _above(missing) | (_above(late) & new)
    result = checkpoints & lacking

    for path, file in files.items():
        parent = parent_of(path)
        if not (_is_half_saved(file) and parent in new):
            continue

        directory = directories[parent]
        may_be_checkpoint = file.is_from_start or directory.suggests_checkpoint
        if may_be_checkpoint and not directory.has_checkpoints:
            result.add(parent)
    return result


def _possible_saves(
    directories: Mapping[bytes, ListedDirectory], late: Set[bytes], rewritten: Set[bytes]
) -> set[bytes]:
    """The new directories that have changed, and may hold either one save or several.

    They are published as listed, which is right for several, and a further pass completes them.
    A late entry counts under any name, since a solver names a save after its time, as in ``0.2``.
    """
    new = {path for path, each in directories.items() if each.is_new}
    suggestive = {path for path in new if directories[path].suggests_checkpoint}

    candidates = new.intersection(map(parent_of, late))
    candidates |= suggestive.intersection(map(parent_of, rewritten))
    return {path for path in candidates if not directories[path].has_checkpoints}


def _other_parts(files: Mapping[bytes, File], outdated: Set[bytes]) -> set[bytes]:
    """The files that would replace only a part of an earlier save at the destination."""
    data = {path for path in outdated if not files[path].may_be_marker}
    saves = {_save_of(path, files[path]) for path in data}
    directories = set(map(parent_of, data))

    result = set()
    for path, file in files.items():
        is_metadata = file.may_be_marker and parent_of(path) in directories
        is_part = is_metadata or _save_of(path, file) in saves
        if is_part and file.replaces and file.change is not Change.LOGGED:
            result.add(path)
    return result


def _markers_of(
    files: Mapping[bytes, File],
    directories: Mapping[bytes, ListedDirectory],
    unfinished: Set[bytes],
) -> set[bytes]:
    """The markers that point to an unfinished entry, or are newer and may declare it complete."""
    missing = {path for path in files if is_within(path, unfinished)}

    # No job declares a save complete that it is still writing.
    half_saved = {path for path in missing if _is_half_saved(files[path])}
    in_progress = half_saved | (_above(half_saved) & unfinished)
    declarable = (path for path in missing if not is_within(path, in_progress))
    oldest_ns = min((files[path].mtime_ns for path in declarable), default=math.inf)

    complete = _indivisible(files, directories) - _above(unfinished)
    result = set()
    for path, file in files.items():
        if path in missing or is_within(path, complete):
            continue

        is_marker = file.may_be_marker and file.change is not Change.LOGGED
        if is_marker and (file.mtime_ns >= oldest_ns or is_within(file.points_to, unfinished)):
            result.add(path)
    return result


def _indivisible(
    files: Mapping[bytes, File], directories: Mapping[bytes, ListedDirectory]
) -> set[bytes]:
    """The new directories with data. Their small files are parts of them, and not markers."""
    with_data = _above({path for path, file in files.items() if not file.may_be_marker})
    new = (path for path, each in directories.items() if each.is_new)
    return {path for path in new if path in with_data or directories[path].is_checkpoint}


def _moved_markers(
    files: Mapping[bytes, File], directories: Mapping[bytes, ListedDirectory], removed: Set[bytes]
) -> set[bytes]:
    """The markers that may point to removed data: a job moves a marker before it removes that."""
    checkpoints = {path for path, each in directories.items() if each.is_checkpoint}

    result = set()
    for path, file in files.items():
        is_moved = file.may_be_marker and file.change is Change.REWRITTEN
        may_dangle = not file.points_to or is_within(file.points_to, removed)
        if is_moved and may_dangle and not is_within(path, checkpoints):
            result.add(path)
    return result


class Result(NamedTuple):
    """A file or link that is being copied. ``replaces``: the destination has one of that name."""

    mtime_ns: int
    may_be_marker: bool
    replaces: bool


def withheld(
    entries: Mapping[bytes, Result], new_directories: Set[bytes], growing: Set[bytes]
) -> set[bytes]:
    """The entries and new directories to leave out beside the ``growing`` binary files among them.

    Such a file could be part of a checkpoint, even if its name does not say so. So what is
    delivered is older than the last write to each growing file, replaces nothing, and is either a
    complete new directory or a file that looks like neither a marker nor a *shard*: one of the
    files of one save.
    """
    written_ns = min(entries[path].mtime_ns for path in growing)
    growing_series = {_series(path) for path in growing}
    incomplete = new_directories & {parent for path in growing for parent in parents(path)}
    complete = new_directories - incomplete

    result = set()
    parts = set()  # each is delivered whole or not at all
    for path, entry in entries.items():
        directory = next((parent for parent in parents(path) if parent in complete), None)
        part = directory or path
        parts.add(part)

        is_independent = not (
            entry.may_be_marker or entry.replaces or _series(path) in growing_series
        )
        if entry.mtime_ns >= written_ns or not (directory or is_independent):
            result.add(part)

    # Also leave out a new directory around a growing file if nothing in it is delivered.
    needed = {parent for part in parts - result for parent in parents(part)}
    return result.union(incomplete - needed)


def parents(path: bytes) -> Iterator[bytes]:
    """The directories above an absolute path, from the top down and without the root."""
    return accumulate(b"/" + name for name in path.split(b"/")[1:-1])


def _series(path: bytes) -> tuple[bytes, bytes]:
    """What the shards of one save have in common: their directory, and a suffix but for digits."""
    directory, _, name = path.rpartition(b"/")
    suffix = name.rpartition(b".")[2] if b"." in name else b""
    return directory, suffix.translate(None, b"0123456789")
