"""Finds the sources that changed during a recursive copy, and withholds what is unfinished.

To *withhold* an entry is to leave it unpublished. A *unit* is what one rename publishes: a new
directory, or a file or link in an existing one.
"""

from __future__ import annotations

import itertools
import os
import stat
from collections.abc import Callable, Generator, Iterator, Mapping, Set
from contextlib import suppress

from swarmcache.engine.client.files.source import lexists
from swarmcache.engine.client.local_socket import reason_of
from swarmcache.engine.client.threads import side_by_side
from swarmcache.system.clock import now_s
from swarmcache.values.paths import with_ancestors
from swarmcache.writeback.logic import late_entries
from swarmcache.writeback.logic.checkpoint_names import names_one_checkpoint
from swarmcache.writeback.logic.late_entries import Change, Verdict, outermost
from swarmcache.writeback.modes import Modes
from swarmcache.writeback.session import CopyOutcome
from swarmcache.writeback.source_changes import (
    GROWN,
    MARKER_MAX_BYTES,
    change_of,
    is_log,
    outwait_pause,
)
from swarmcache.writeback.temp_files import remove_staging
from swarmcache.writeback.tree.entries import Entry, Paths
from swarmcache.writeback.tree.ledger import GROWING, Directory, Leaf, Ledger, withheld_outcome
from swarmcache.writeback.tree.listing import list_entries
from swarmcache.writeback.tree.settled import Settled, changed_among

OVERWRITTEN = "it was overwritten during the copy"


def list_present(tops: list[Entry], modes: Modes, settled: Settled) -> dict[Paths, Entry]:
    """List the sources again, but for the settled files."""
    return {each.paths: each for each in list_entries(tops, modes, settled) if not each.is_gone}


def is_calm(ledger: Ledger, present: Mapping[Paths, Entry], settled: Settled) -> bool:
    """Whether the pass publishes all that it has staged, so that the settled files do not count."""
    if ledger.growing or any(changed_among({key: each.statuses for key, each in settled.items()})):
        return False

    files = (
        leaf.facts._replace(change=_change_since(leaf, _present_status(leaf, present)))
        for leaf in ledger.leaves.values()
    )
    directories = {
        path: late_entries.ListedDirectory(
            is_new=each.unit is not None, is_removed=each.entry.paths not in present
        )
        for path, each in ledger.directories.items()
    }
    late = {paths.real_target for paths in present}.difference(ledger.leaves, directories)
    return late_entries.is_calm(files, directories, late)


def check_sources(
    ledger: Ledger, present: Mapping[Paths, Entry], listed: Set[bytes]
) -> Generator[CopyOutcome, None, Verdict]:
    """Yield the failures that a later listing shows, and return what to leave out."""
    files = {}
    overwritten = []
    for path, leaf in ledger.leaves.items():
        status, read = _present_status(leaf, present), leaf.read_status
        change = _change_since(leaf, status)

        if leaf.written and status:
            is_in_place = change is Change.REWRITTEN and status.st_ino == read.st_ino
            if is_in_place and read.st_size > MARKER_MAX_BYTES:
                overwritten.append(leaf)
            elif change is Change.LOGGED:
                leaf.written.outcome.note(GROWN)
            elif change is Change.GROWN:
                ledger.note_growth(leaf)

        replaces = leaf.written is not None and leaf.written.replaces
        points_to = _named_by(leaf.entry, listed)
        files[path] = leaf.facts._replace(change=change, replaces=replaces, points_to=points_to)

    if len(overwritten) > 1:  # a checkpoint is being saved over the one that was read
        for leaf in overwritten:
            yield ledger.fail(leaf.source, leaf.target, OVERWRITTEN, leaf.unit)

    late = {paths.real_target for paths, each in present.items() if not each.skip_note} - listed
    grown = {path for path, file in files.items() if file.change is Change.GROWN}
    directories = _describe_directories(ledger, present, late | grown)

    verdict = _await_growing(ledger, late_entries.decide(files, directories, late))
    yield from ledger.growing.values()
    return verdict


def _present_status(leaf: Leaf, present: Mapping[Paths, Entry]) -> os.stat_result | None:
    entry = present.get(leaf.entry.paths)
    return entry.status if entry else None


def _change_since(leaf: Leaf, present: os.stat_result | None) -> Change:
    """``change_of``, which knows from a capture whether a longer file has been rewritten."""
    change = change_of(leaf.source, leaf.read_status, present)
    capture = leaf.entry.capture
    if capture is None or present is None:
        return change

    is_small = present.st_size <= MARKER_MAX_BYTES  # a large binary file may update its header
    may_be_rewritten = change is Change.LOGGED or (change is Change.GROWN and is_small)
    return Change.REWRITTEN if may_be_rewritten and not capture.is_start_of(leaf.source) else change


def _await_growing(ledger: Ledger, verdict: Verdict) -> Verdict:
    """Move the growing files from the ledger to the verdict, if a further pass is to copy them."""
    growing = {real for real, leaf in ledger.leaves.items() if leaf.source in ledger.growing}
    if ledger.failed or not (growing and verdict.saving_runs):
        return verdict

    awaiting = late_entries.await_growing(verdict, growing, _withheld_beside(growing, ledger))
    if awaiting is None:
        return verdict

    ledger.growing.clear()
    return awaiting


def _named_by(entry: Entry, listed: Set[bytes]) -> bytes:
    """The listed entry whose relative path is the content of a file or link, if there is one."""
    if entry.capture is None:
        return b""

    text = entry.link_text or entry.capture.content.strip()
    path = os.path.join(os.path.dirname(entry.paths.real_target), text)
    return path if path in listed else b""


def _describe_directories(
    ledger: Ledger, present: Mapping[Paths, Entry], written: Set[bytes]
) -> dict[bytes, late_entries.ListedDirectory]:
    """The facts of each directory. ``written``: the entries that are late, or have grown."""

    def is_checkpoint(listed: Entry) -> bool:
        """A run can be told from a checkpoint as soon as it has saved its first."""
        return listed.is_checkpoint and present.get(listed.paths, listed).is_checkpoint

    targets = {paths.real_target for paths in present}.union(ledger.leaves, ledger.directories)
    holders = {parent for parent, name in map(os.path.split, targets) if names_one_checkpoint(name)}

    runs = {paths for paths, each in present.items() if each.may_be_checkpoint}
    in_runs = (each for each in present.values() if each.parent in runs)
    saving = {
        each.parent for each in in_runs if each.paths.real_target in written and _is_binary(each)
    }
    return {
        path: late_entries.ListedDirectory(
            is_new=directory.unit is not None,
            is_removed=directory.entry.paths not in present,
            is_named=directory.entry.parent is None,
            suggests_checkpoint=directory.entry.suggests_checkpoint,
            is_checkpoint=is_checkpoint(directory.entry),
            has_checkpoints=path in holders,
            may_be_checkpoint=directory.entry.paths in runs,
            is_saving=directory.entry.paths in saving,
        )
        for path, directory in ledger.directories.items()
    }


def _is_binary(entry: Entry) -> bool:
    is_file = entry.status is not None and stat.S_ISREG(entry.status.st_mode)
    return is_file and not is_log(entry.paths.source)


def wait_for_saves(
    saves: list[Entry], pauses_max: Callable[[Set[bytes]], int], end_s: float, modes: Modes
) -> set[bytes]:
    """Wait until only logs change in these entries. Returns the real targets of the busy ones.

    ``pauses_max``: see ``Passes.pauses_max``.
    """

    def versions() -> dict[Paths, os.stat_result]:
        return {entry.paths: entry.status for entry in list_entries(saves, modes) if entry.status}

    busy = targets = {entry.paths.real_target for entry in saves}
    after = versions()
    grown: set[bytes] = set()
    for pause in itertools.count():
        if not (busy and pause < pauses_max(grown) and outwait_pause(end_s - now_s())):
            break

        before, after = after, versions()
        changed = after.keys() - before.keys()
        for paths, status in before.items():
            change = change_of(paths.source, status, after.get(paths))
            if change not in (Change.NONE, Change.LOGGED):
                changed.add(paths)
            if change is Change.GROWN:
                grown.add(paths.real_target)
        busy = targets & {each for paths in changed for each in with_ancestors(paths.real_target)}
    return busy


def withhold_unfinished(ledger: Ledger) -> Iterator[CopyOutcome]:
    """Take the growing files out of the publication, with all that may belong to them."""
    growing = {real: leaf for real, leaf in ledger.leaves.items() if leaf.source in ledger.growing}
    if ledger.failed or not growing:
        for leaf in growing.values():
            ledger.fail(leaf.source, leaf.target, GROWING, leaf.unit)
        return

    withheld = _withheld_beside(growing.keys(), ledger)
    for real in outermost(withheld):
        entry = ledger.leaves.get(real) or ledger.directories[real]
        is_identical = entry.unit is not None and not entry.unit.staged
        if real not in growing and not is_identical:  # the growing have their outcomes already
            yield withheld_outcome(entry.source, entry.target, min(ledger.growing))
    yield from leave_out(ledger, withheld)


def _withheld_beside(growing: Set[bytes], ledger: Ledger) -> set[bytes]:
    entries = dict(zip(ledger.leaves, side_by_side(_entry_of, ledger.leaves.values()), strict=True))
    new_directories = {real for real, directory in ledger.directories.items() if directory.unit}
    return late_entries.withheld(entries, new_directories, growing)


def leave_out(ledger: Ledger, paths: Set[bytes]) -> Iterator[CopyOutcome]:
    """Take entries out of the publication, with all below them. Yields the failures."""
    if not paths:
        return

    for real in outermost(paths):
        entry = ledger.leaves.get(real) or ledger.directories[real]
        if entry.unit is None or entry.unit.target == entry.target:
            continue  # it goes with the staging directory

        remove = remove_staging if isinstance(entry, Directory) else os.unlink
        try:
            with suppress(FileNotFoundError):  # a failed copy removes its file
                remove(entry.path)
        except OSError as error:
            yield ledger.fail(entry.source, entry.target, reason_of(error), entry.unit)
    ledger.forget(paths)


def _entry_of(leaf: Leaf) -> late_entries.Result:
    return late_entries.Result(
        mtime_ns=leaf.status.st_mtime_ns,
        may_be_marker=leaf.facts.may_be_marker,
        replaces=not leaf.unit.is_directory and lexists(leaf.target),
    )
