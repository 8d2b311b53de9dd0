"""Runs the passes of a recursive copy, and reports their outcomes."""

from __future__ import annotations

import os
from collections import deque
from collections.abc import Generator, Iterator
from contextlib import ExitStack, closing

from msgspec.structs import replace

from swarmcache.engine.client.threads import check_cancelled
from swarmcache.system.clock import now_s
from swarmcache.writeback.deferred_signals import deferred_signals
from swarmcache.writeback.logic.copy_passes import Fate, Passes
from swarmcache.writeback.logic.late_entries import Change
from swarmcache.writeback.replica import Written, offer_published, offer_tiny
from swarmcache.writeback.reports import report
from swarmcache.writeback.session import CopyOutcome, CopyProgress, Run
from swarmcache.writeback.source_changes import change_of, outwait_pause, wait_for_writers
from swarmcache.writeback.tree.changes import (
    check_sources,
    is_calm,
    leave_out,
    list_present,
    wait_for_saves,
    withhold_unfinished,
)
from swarmcache.writeback.tree.entries import Entry
from swarmcache.writeback.tree.ledger import Ledger
from swarmcache.writeback.tree.listing import find_targets, list_consistently
from swarmcache.writeback.tree.named import renew_links
from swarmcache.writeback.tree.publishing import (
    close_directories,
    mark_unfinished,
    publish,
    seal,
    unmark,
)
from swarmcache.writeback.tree.settled import Settled
from swarmcache.writeback.tree.stager import Stager
from swarmcache.writeback.tree.staging import Staging

MESSAGES = {
    Fate.REMOVED: "its source was removed or renamed during the copy",
    Fate.UNREPLACED: "its source was removed during the copy, and nothing newer could be copied",
    Fate.UNFINISHED: "withheld, because it is still being written",
    Fate.WAITING: "withheld, because it may belong to data that has not arrived",
    Fate.AS_LISTED: "{name!r} may be incomplete: its later files are left to the next copy",
}
NAMED_LIKE_CHECKPOINT = (
    "withheld, because it is still being written, and its name makes it one checkpoint; if it is"
    " none, copy its entries into an existing directory: swarmcache cp -r SRC/* DST"
)


class TreeCopy:
    """One recursive copy.

    ``tops``: the named sources. ``destination``: the path that the user named.
    """

    def __init__(self, run: Run, tops: list[Entry], destination: bytes) -> None:
        self._run = run
        self._tops = tops
        pairs = [(top.paths.source, top.paths.target) for top in tops]
        self._ledger = Ledger(pairs, destination)  # of the current pass
        self._first_ledger = self._ledger
        self._passes = Passes()
        self._entries: dict[bytes, Entry] = {}  # by real target, as are the next three
        self._targets: dict[bytes, os.stat_result] = {}  # for --update, as found at the start
        self._delivered: dict[bytes, os.stat_result] = {}  # the versions of the sources
        self._published: dict[bytes, Written] = {}
        self._settled: Settled = {}  # until the first pass takes them
        self._staging = Staging()
        self._publishing = False
        self._unregistered: deque[Written] | None = None  # once the publication has ended

    def copy(self) -> Iterator[CopyOutcome]:
        """Yield an outcome for each failure, and for each file but the settled ones."""
        run = self._run
        ledger = self._ledger
        show_progress = run.on_progress

        def on_progress(progress: CopyProgress) -> None:
            self._staging.keep_alive()
            show_progress(progress)

        run.on_progress = on_progress
        run.abandoned = self._abandoned

        tops = self._tops
        if run.update:  # before the listing, which a slow file server must not draw out
            self._targets, self._settled = find_targets(tops)

        yield from self._pass(tops)
        while self._passes.goes_on and self._await_saves():
            self._ledger = Ledger(ledger.pairs, ledger.destination)
            tops = renew_links(run, tops, ledger.destination)
            yield from self._pass(tops)
        run.close()

        if self._passes.goes_on:  # the pass that was due has not taken place
            self._unmark_if_complete()

        published = list(self._published.values())
        self._unregistered = deque(published)
        report(run, self._published, is_tree=True)
        yield from self._left_out()
        if self._staging.notes:
            yield CopyOutcome(ledger.pairs[0][0], ledger.destination, notes=self._staging.notes)

        offer_tiny(run, published)
        for file in published:
            if file.awaits_offer:
                offer_published(run, file)
            self._unregistered.popleft()
            yield file.outcome

    def _pass(self, tops: list[Entry]) -> Iterator[CopyOutcome]:
        """Copy and publish what has not arrived yet. Yields the failures."""
        ledger = self._ledger
        publishing = ExitStack()
        try:
            with closing(self._stage(tops)) as staging_outcomes:
                yield from self._weigh(staging_outcomes)

            is_complete = ledger.is_complete and not self._passes.goes_on
            failures = [] if is_complete else mark_unfinished(ledger)
            failures += seal(ledger)

            self._publishing = True
            on_renamed = publishing.enter_context(deferred_signals())
            check_cancelled()  # for the last time: half a publication is worse than a whole one
            failures += publish(ledger, on_renamed, is_update=self._run.update)

            self._record_publication()
            if not (self._passes.goes_on or failures):
                self._unmark_if_complete()
        finally:
            with publishing:
                self._staging.close()
                unclosed = close_directories(ledger)

        self._publishing = False
        yield from ledger.notes + failures + unclosed

    def _weigh(self, outcomes: Iterator[CopyOutcome]) -> Iterator[CopyOutcome]:
        """Make notes of the failures of a further pass. What stays owed gets an error of its own.

        The notes of such a pass are dropped, since they repeat those of the first.
        """
        for outcome in outcomes:
            if self._ledger is self._first_ledger:
                yield outcome
            elif outcome.error:
                note = f"not copied: {outcome.error}"
                yield CopyOutcome(outcome.source, outcome.destination, notes=[note])

    def _unmark_if_complete(self) -> None:
        if self._first_ledger.is_complete and not self._passes.errors():
            unmark(self._ledger)

    def _stage(self, tops: list[Entry]) -> Generator[CopyOutcome, None, None]:
        """List and stage the sources, and take out what must not be published yet."""
        ledger, passes = self._ledger, self._passes
        modes = self._run.modes
        settled, self._settled = self._settled, {}
        listed: dict[bytes, Entry] = {}

        def add_to_listing(entries: list[Entry]) -> None:
            for entry in entries:
                if not (entry.is_gone or entry.skip_note):
                    listed[entry.paths.real_target] = self._entries[entry.paths.real_target] = entry

        entries = list_consistently(tops, self._targets, modes, settled)
        add_to_listing(entries)
        passes.begin(listed.keys())  # a view, which gains the settled files that get an entry

        stager = Stager(
            self._run, ledger, self._staging, passes.from_start, passes.owed, self._targets
        )
        missing = [entry for entry in entries if not self._has_arrived(entry)]
        yield from stager.stage(missing, settled, add_to_listing)

        late = (listed[path] for path in listed.keys() - passes.from_start)
        if any(entry.is_fresh and entry.suggests_checkpoint for entry in late):
            outwait_pause(self._run.end_s - now_s())  # a short pass could fit between two writes

        wait_for_writers((file.outcome.source, file.source_status) for file in ledger.written())
        present = list_present(tops, modes, settled)
        if settled and not is_calm(ledger, present, settled):
            stager.record_settled(settled, add_to_listing)
            present = list_present(tops, modes, {})

        verdict = yield from check_sources(ledger, present, listed.keys())
        passes.judge(verdict)
        if not passes.goes_on:
            self._run.close()

        yield from leave_out(ledger, verdict.left_out)
        yield from withhold_unfinished(ledger)
        if ledger.failed and ledger is not self._first_ledger:
            ledger.forget(listed.keys())  # a checkpoint would arrive without the end of its log

    def _has_arrived(self, entry: Entry) -> bool:
        version = self._delivered.get(entry.paths.real_target)
        if version is None:
            return False
        return change_of(entry.paths.source, version, entry.status) is Change.NONE

    def _record_publication(self) -> None:
        ledger = self._ledger
        for path, leaf in ledger.leaves.items():
            if leaf.unit.published:
                self._targets.pop(path, None)
                self._delivered[path] = leaf.read_status
                if leaf.written:
                    self._published[path] = leaf.written

        entries = (ledger.leaves | ledger.directories).items()
        arrived = {path for path, each in entries if each.unit and each.unit.published}
        self._passes.end(arrived, has_failed=bool(ledger.failed or ledger.growing))

    def _await_saves(self) -> bool:
        """Give the saves in progress time to end, and return whether to make the next pass."""
        saves = [self._entries[path] for path in self._passes.saves]
        busy = wait_for_saves(saves, self._passes.pauses_max, self._run.end_s, self._run.modes)
        return self._passes.end_wait(busy)

    def _left_out(self) -> Iterator[CopyOutcome]:
        """An outcome for each entry of the start that has not arrived because of the job."""
        errors = self._passes.errors()
        for path, fate in self._passes.fates().items():
            entry = self._entries[path]
            source, target, _, _ = entry.paths
            if fate is Fate.UNFINISHED and entry.is_checkpoint:
                message = NAMED_LIKE_CHECKPOINT
            else:  # the command prints equal notes only once, so some have the name in them
                message = MESSAGES[fate].format(name=os.fsdecode(os.path.basename(path)))

            is_all_lost = fate is Fate.REMOVED and self._ledger.pairs == [(source, target)]
            if is_all_lost or path in errors:
                yield CopyOutcome(source, target, error=message)
            else:
                yield CopyOutcome(source, target, notes=[message])

    def _abandoned(self, reason: str) -> list[CopyOutcome]:
        """The remaining outcomes if the copy is stuck now. Called in the caller's thread."""
        if self._unregistered is not None:
            return [
                replace(file.outcome, not_registered=reason) if file.awaits_offer else file.outcome
                for file in self._unregistered.copy()
            ]
        if self._publishing:
            reason += "; the complete copies may still replace the destination"
        outcomes = [
            CopyOutcome(source, target, error=reason) for source, target in self._ledger.pairs
        ]
        if self._staging:
            outcomes[0].notes.append("temporary files may remain there until the next copy")
        return outcomes
