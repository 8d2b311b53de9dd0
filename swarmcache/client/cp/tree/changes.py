"""Finds the sources that changed during a recursive copy, and withholds what is unfinished.

To *withhold* an entry is to leave it unpublished. A *unit* is what one rename publishes: a new
directory, or a file or link in an existing one.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import suppress
from functools import partial

from swarmcache.client.calls.threads import side_by_side
from swarmcache.client.connection.local_socket import reason_of
from swarmcache.client.cp.replica import Written
from swarmcache.client.cp.run import CopyOutcome
from swarmcache.client.cp.source_changes import (
    GROWN,
    History,
    has_grown,
    is_log,
    may_be_marker,
    outdated,
    wait_for_writers,
)
from swarmcache.client.cp.temp_files import remove_staging
from swarmcache.client.cp.tree.ledger import GROWING, Directory, Leaf, Ledger, withheld_outcome
from swarmcache.client.files.source import lexists
from swarmcache.core import finished_results


def check_sources(ledger: Ledger) -> Iterator[CopyOutcome]:
    """Report the sources that were removed, have grown or were overwritten during the copy."""
    for (source, target), unit in ledger.deferred.items():
        if (source, target) not in ledger.done:
            yield ledger.fail(source, target, "it was removed during the copy", unit)

    files = [(file, unit) for unit in ledger.units for file in unit.files]
    wait_for_writers((file.outcome.source, file.source_status) for file, _ in files)

    histories = side_by_side(partial(_history_of, ledger), [file for file, _ in files])
    for (file, unit), history in zip(files, histories, strict=True):
        if not has_grown(history.read, history.last):
            continue

        outcome = file.outcome
        if is_log(outcome.source):
            outcome.note(GROWN)
        else:
            ledger.note_growth(outcome.source, outcome.destination, unit)
            yield CopyOutcome(outcome.source, outcome.destination, error=GROWING)

    for position in outdated(histories):
        file, unit = files[position]
        reason = "it was overwritten during the copy"
        yield ledger.fail(file.outcome.source, file.outcome.destination, reason, unit)


def _history_of(ledger: Ledger, file: Written) -> History:
    source = file.outcome.source
    try:
        last_status = os.stat(source)
    except OSError:  # its copy is complete, so a removal does no harm
        last_status = file.source_status
    return History(ledger.listed[source], file.source_status, last_status)


def withhold_unfinished(ledger: Ledger) -> Iterator[CopyOutcome]:
    """Take the growing files out of the publication, with all that may belong to them."""
    if not ledger.growing:
        return
    growing = {real: leaf for real, leaf in ledger.leaves.items() if leaf.source in ledger.growing}
    if ledger.failed:
        for leaf in growing.values():
            ledger.fail(leaf.source, leaf.target, GROWING, leaf.unit)
        return

    entries = dict(zip(ledger.leaves, side_by_side(_entry_of, ledger.leaves.values()), strict=True))
    new_directories = {real for real, directory in ledger.directories.items() if directory.unit}
    withheld = finished_results.withheld(entries, new_directories, growing.keys())

    for real in sorted(withheld):
        if withheld.isdisjoint(finished_results.parents(real)):
            yield from _withhold(ledger, ledger.leaves.get(real) or ledger.directories[real])
    _forget(ledger, withheld)


def _withhold(ledger: Ledger, entry: Leaf | Directory) -> Iterator[CopyOutcome]:
    """Withhold a unit, or remove a part of a new directory from its staged copy."""
    unit = entry.unit
    assert unit is not None
    is_growing = entry.source in ledger.growing  # it has its outcome already
    cause = entry.source if is_growing else min(ledger.growing)
    if entry.target == unit.target:
        if unit.staged or is_growing:  # otherwise the destination is identical
            unit.lacks = cause
        return

    try:
        if isinstance(entry, Directory):
            remove_staging(entry.path)
        else:
            with suppress(FileNotFoundError):  # a failed copy removes its file
                os.unlink(entry.path)
    except OSError as error:
        yield ledger.fail(entry.source, entry.target, reason_of(error), unit)
        return
    if not is_growing:
        yield withheld_outcome(entry.source, entry.target, cause)


def _forget(ledger: Ledger, withheld: set[bytes]) -> None:
    """Drop the records of what the new directories no longer contain."""

    def is_kept(real: bytes) -> bool:
        return withheld.isdisjoint([real, *finished_results.parents(real)])

    ledger.directories = {
        real: directory for real, directory in ledger.directories.items() if is_kept(real)
    }
    kept = {leaf.target for real, leaf in ledger.leaves.items() if is_kept(real)}
    for unit in ledger.units:
        if unit.is_directory:
            unit.files = [file for file in unit.files if file.outcome.destination in kept]


def _entry_of(leaf: Leaf) -> finished_results.Entry:
    return finished_results.Entry(
        mtime_ns=leaf.status.st_mtime_ns,
        may_be_marker=may_be_marker(leaf.source, leaf.status),
        replaces=not leaf.unit.is_directory and lexists(leaf.target),
    )
