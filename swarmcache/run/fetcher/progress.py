"""Adds up the progress of the fetcher's requests."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial

from swarmcache.engine.client.answers import Progress
from swarmcache.engine.terminal.tally import Figures, GetTally
from swarmcache.run.logic.protocol import Fetching

_WAIT_COLUMNS_MAX = 100


@dataclass
class RequestProgress:
    """The progress of one request, over all its attempts."""

    steps: dict[str, Figures] = field(default_factory=dict)  # "copying" and "unpacking"
    waiting_for: str = ""
    disk_work_done: dict[str, int] = field(default_factory=dict)  # by path


class NodeProgress:
    """The progress of all requests of a node. Each request may have its own thread."""

    def __init__(self) -> None:
        self._requests: list[RequestProgress] = []
        self._has_advanced = False

    def add_request(self) -> RequestProgress:
        request = RequestProgress()
        self._requests.append(request)
        return request

    @contextmanager
    def attempt(self, request: RequestProgress) -> Iterator[Callable[[Progress], None]]:
        """Yield the progress callback for one attempt at a request."""
        try:
            yield partial(self._note, request, GetTally())
        finally:
            request.waiting_for = ""
            # One that has ended with its scan must not keep the node's total unknown.
            request.steps = {
                name: step for name, step in request.steps.items() if step.total_bytes is not None
            }

    def advance(self) -> None:
        """Note that the node is not stuck."""
        self._has_advanced = True

    def take_report(self) -> Fetching:
        """Return the node's totals, and whether it has advanced since the last call."""
        has_advanced = self._has_advanced
        self._has_advanced = False

        steps = [step for request in self._requests for step in list(request.steps.values())]
        done_bytes = sum(step.done_bytes for step in steps)
        total_bytes = None
        if steps and all(step.total_bytes is not None for step in steps):
            total_bytes = sum(step.total_bytes or 0 for step in steps)

        waits = (request.waiting_for for request in self._requests if request.waiting_for)
        return Fetching(
            has_advanced,
            done_bytes,
            total_bytes,
            next(waits, "")[:_WAIT_COLUMNS_MAX],
            done_files=sum(step.done_files for step in steps),
            total_files=sum(step.total_files for step in steps),
        )

    def _note(self, request: RequestProgress, tally: GetTally, progress: Progress) -> None:
        step = "unpacking" if hasattr(progress, "unpacked_bytes") else "copying"
        before = request.steps.get(step, Figures("", 0, None))
        request.steps[step] = tally.add(progress)
        request.waiting_for = progress.waiting_for

        has_new_bytes = request.steps[step].done_bytes != before.done_bytes
        # A scan may take any time. The daemon gives up on one that hangs.
        is_scanning = getattr(progress, "files", None) == 0
        if has_new_bytes or is_scanning or progress.waiting_for_slot:
            self.advance()

        if progress.disk_work_done != request.disk_work_done.get(progress.asked, 0):
            request.disk_work_done[progress.asked] = progress.disk_work_done
            self.advance()
