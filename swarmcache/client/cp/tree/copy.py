"""Runs the steps of a recursive copy in order, and reports their outcomes."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from contextlib import ExitStack, closing
from dataclasses import replace

from swarmcache.client.calls.threads import check_cancelled
from swarmcache.client.cp.deferred_signals import deferred_signals
from swarmcache.client.cp.pipeline import Pipeline, Position
from swarmcache.client.cp.replica import Written, offer_published
from swarmcache.client.cp.run import CopyOutcome, CopyProgress, Run
from swarmcache.client.cp.staging import Staging
from swarmcache.client.cp.tree.catch_up import CatchUp
from swarmcache.client.cp.tree.changes import check_sources, withhold_unfinished
from swarmcache.client.cp.tree.late_copies import LateCopies
from swarmcache.client.cp.tree.ledger import Ledger
from swarmcache.client.cp.tree.publishing import close_directories, publish, seal
from swarmcache.client.cp.tree.stager import Stager
from swarmcache.client.cp.tree.unfinished import mark_if_unfinished, unmark


class TreeCopy:
    """One recursive copy.

    ``pairs``: each source with its target. ``destination``: the path that the user named.
    """

    def __init__(self, run: Run, pairs: list[tuple[bytes, bytes]], destination: bytes) -> None:
        self._run = run
        self._ledger = Ledger(pairs, destination)
        self._staging = Staging()
        self._publishing = False
        self._unregistered: deque[Written] | None = None  # once the publication has ended

    def copy(self) -> Iterator[CopyOutcome]:
        """Yield an outcome for each file and each failure."""
        run = self._run
        ledger = self._ledger
        show_progress = run.on_progress

        def on_progress(progress: CopyProgress) -> None:
            self._staging.keep_alive()
            show_progress(progress)

        run.on_progress = on_progress
        run.abandoned = self._abandoned

        publishing = ExitStack()
        try:
            stager = Stager(run, ledger, self._staging)
            yield from stager.stage()
            run.close()
            yield from check_sources(ledger)
            yield from CatchUp(run, ledger, LateCopies(ledger, stager, self._staging)).finish()
            run.close()

            yield from withhold_unfinished(ledger)
            failures = mark_if_unfinished(ledger) + seal(ledger)

            self._publishing = True
            on_renamed = publishing.enter_context(deferred_signals())
            check_cancelled()  # for the last time: half a publication is worse than a whole one
            failures += publish(ledger, on_renamed)
            if ledger.is_complete and not failures:
                unmark(ledger)
        finally:
            with publishing:
                self._staging.close()
                unclosed = close_directories(ledger)

        published = [file for unit in ledger.units if unit.published for file in unit.files]
        self._unregistered = deque(published)
        yield from failures + unclosed
        if self._staging.notes:
            yield CopyOutcome(ledger.pairs[0][0], ledger.destination, notes=self._staging.notes)

        with closing(Pipeline(self._register, published).results()) as outcomes:
            for outcome in outcomes:
                self._unregistered.popleft()
                yield outcome

    def _register(self, file: Written, position: Position) -> CopyOutcome:
        if self._run.register:
            position.admit(file.outcome.size_bytes)
            offer_published(self._run, file)
        return file.outcome

    def _abandoned(self, reason: str) -> list[CopyOutcome]:
        """The remaining outcomes if the copy is stuck now. Called in the caller's thread."""
        if self._unregistered is not None:
            why = reason if self._run.register else ""
            return [replace(file.outcome, not_registered=why) for file in self._unregistered.copy()]
        if self._publishing:
            reason += "; the complete copies may still replace the destination"
        outcomes = [
            CopyOutcome(source, target, error=reason) for source, target in self._ledger.pairs
        ]
        if self._staging:
            outcomes[0].notes.append("temporary files may remain there until the next copy")
        return outcomes
