"""``cp`` without a directory among its sources: each file is published as soon as it is written.

Small files are written side by side. They appear in the order of the sources, and the outcomes are
those of copying one after another.
"""

from __future__ import annotations

import os
from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import closing

from swarmcache.engine.client.threads import check_cancelled
from swarmcache.writeback.file import FileCopy
from swarmcache.writeback.link_targets import (
    LINKED,
    RELOCATED,
    UNEDITED,
    is_link_to_outdated_copy,
    is_other_link,
    is_relocated_copy,
)
from swarmcache.writeback.pipeline import OrderedWrites, Position, Step
from swarmcache.writeback.replica import Written, offer_tiny
from swarmcache.writeback.reports import report
from swarmcache.writeback.session import CopyOutcome, Run
from swarmcache.writeback.target import TAKEN, real_place
from swarmcache.writeback.updates import is_up_to_date, notes_on_skip, status_of


class ListCopy:
    """The copy of a list of files.

    ``pairs``: each source with its target. ``destination``: the path that the user named.
    """

    def __init__(self, run: Run, pairs: Sequence[tuple[bytes, bytes]], destination: bytes) -> None:
        self._run = run
        self._pairs = pairs
        self._destination = destination

        self._untold: deque[tuple[bytes, Written]] = deque()  # for the daemon, with real paths
        self._reported_count = 0
        self._unreported: dict[int, FileCopy] = {}  # those that have begun, by index
        self._outcomes: dict[bytes, CopyOutcome] = {}  # by target
        self._real_targets: set[bytes] = set()  # of the copies that have begun
        self._copied: dict[bytes, bytes] = {}  # the real path of the source, by that of the target

    def copy(self) -> Iterator[CopyOutcome]:
        """Yield the outcome of each source, in order."""
        self._run.abandoned = self._abandoned
        writes = OrderedWrites(self._copy_file, self._pairs)
        with closing(writes.results()) as outcomes:
            for index, outcome in enumerate(outcomes):
                if any(file.outcome is outcome for _, file in self._untold.copy()):
                    self._tell_daemon()

                self._reported_count += 1
                del self._unreported[index]
                yield outcome

    def _tell_daemon(self) -> None:
        """Report all files that are in place by now in one request, and offer the wanted ones."""
        results = dict(self._untold.popleft() for _ in range(len(self._untold)))
        report(self._run, results)
        offer_tiny(self._run, results.values())

    def _copy_file(self, pair: tuple[bytes, bytes], position: Position) -> CopyOutcome:
        source, target = pair
        copy = FileCopy(self._run, position, position.index, source, target, follow=True)
        self._unreported[position.index] = copy

        real_source = real_place(source, follow=True)
        real_target = real_place(target, follow=True)
        size_bytes = _size_of(source)

        position.wait_for(Step.ADMITTED)
        depends_on_earlier = not self._real_targets.isdisjoint([real_source, real_target])
        self._real_targets.add(real_target)
        if depends_on_earlier:
            position.wait_for(Step.ENDED)
        else:
            position.admit(size_bytes)

        earlier = self._outcomes.get(target)
        if earlier is not None and earlier.source == source:  # bundles may repeat a line
            return earlier
        if self._copied.get(real_target, real_source) != real_source:
            copy.outcome.error = TAKEN
            return copy.outcome

        if not (self._run.update and _skip_if_up_to_date(copy.outcome)):
            if note := self._why_target_stays(source, real_source, real_target):
                copy.outcome.note(note)
                return copy.outcome
            copy.copy()
            if copy.published:
                self._untold.append((real_target, copy.published))

        if copy.is_same_file and is_other_link(source, target):
            copy.outcome.error = ""
            copy.outcome.note(LINKED)
            return copy.outcome

        self._outcomes[target] = copy.outcome
        if not copy.outcome.error:
            self._copied[real_target] = real_source
        return copy.outcome

    def _why_target_stays(self, source: bytes, real_source: bytes, real_target: bytes) -> str:
        """The note for a source that would only spoil its own original; empty for any other."""
        modes = self._run.modes
        if is_relocated_copy(real_source, real_target, modes):
            return RELOCATED
        if is_link_to_outdated_copy(source, real_source, real_target, modes):
            return UNEDITED
        return ""

    def _abandoned(self, reason: str) -> list[CopyOutcome]:
        """The remaining outcomes if a copy is stuck now. Called in the caller's thread."""
        copies = self._unreported.copy()
        outcomes = []
        for index in range(self._reported_count, len(self._pairs)):
            if index in copies:
                outcomes.append(copies[index].abandoned(reason))
            else:
                source, _ = self._pairs[index]
                outcomes.append(CopyOutcome(source, self._destination, error=reason))
        return outcomes


def _skip_if_up_to_date(outcome: CopyOutcome) -> bool:
    """Complete the outcome of a file that ``--update`` skips, and return whether it is one."""
    check_cancelled()
    status = status_of(outcome.source, follow=True)
    there = status_of(outcome.destination, follow=True)
    if not (status and there and is_up_to_date(status, there)):
        return False

    outcome.size_bytes = status.st_size
    outcome.notes += notes_on_skip(status, there)
    return True


def _size_of(source: bytes) -> int:
    try:
        return os.stat(source).st_size
    except (OSError, ValueError):  # the copy reports it
        return 0
