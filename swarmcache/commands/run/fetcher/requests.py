"""Sends the fetcher's requests to the daemon, and reports their progress."""

from __future__ import annotations

import time
from collections.abc import Iterable
from functools import partial
from itertools import count

from swarmcache.api import Client
from swarmcache.client.answers import Answer, Progress
from swarmcache.client.directory_options import DirectoryOptions
from swarmcache.client.request import Request
from swarmcache.client.route import get_answers
from swarmcache.commands.run.reports import send
from swarmcache.commands.terminal.tally import Figures, GetTally
from swarmcache.errors import SwarmcacheError
from swarmcache.protocol import run as messages
from swarmcache.protocol.run import Fetch, Input, Kind

_WAIT_COLUMNS_MAX = 100


class Requests:
    """Any scan of a directory will do that started after ``began_s``, the start of the agent.

    So the nodes share one, where exact requests would cost a second one after it.
    """

    def __init__(self, order: Fetch, began_s: float) -> None:
        self._order, self._began_s, self._numbers = order, began_s, count()
        self._figures: dict[tuple[int, bool], Figures] = {}  # by request, and whether it unpacks
        self._waits: dict[int, str] = {}  # by request
        self._advanced = False
        self._cached: set[str] = set()  # the paths as they were requested

    def get(
        self, first: Input, paths: list[bytes], unneeded: list[bytes], *, exact: bool = False
    ) -> list[Answer]:
        """Cache paths of the kind of ``first``. Raises SwarmcacheError.

        Repeats a request that has failed while another job replaced the daemon.
        """
        number = next(self._numbers)
        while True:
            with Client() as client:
                is_replaced = partial(client.connections.has_new_daemon, time.time())
                request = Request(client.connections, paths)
                request.on_progress = partial(self._note, number, GetTally())
                try:
                    answers = list(self._answers(client, first, request, unneeded, exact))
                    if all(each.cached for each in answers) or not is_replaced():
                        self._report_repeated(answers)
                        return answers
                except SwarmcacheError:
                    if not is_replaced():
                        raise
                finally:
                    self._waits[number] = ""

    def _report_repeated(self, answers: list[Answer]) -> None:
        if again := [each for each in answers if each.hit and each.asked in self._cached]:
            send(messages.Repeated(sum(each.size_bytes for each in again)))
        self._cached.update(each.asked for each in answers if each.cached)

    def _answers(
        self, client: Client, first: Input, request: Request, unneeded: list[bytes], exact: bool
    ) -> Iterable[Answer]:
        options = self._order.options
        stale_s = None if exact else options.max_stale_s + time.monotonic() - self._began_s
        if first.kind is Kind.MOUNT:
            request.options = DirectoryOptions(stale_s)
            request.options.unneeded = unneeded
            return get_answers(request)
        if first.kind is Kind.DATA:
            request.options = DirectoryOptions(stale_s, options.writable)
            return get_answers(request.replace(bundle=None))
        if first.is_environment:
            return [client.env(first.path, None, request.on_progress, max_stale_s=stale_s)]
        from swarmcache.client.archives.get import get_extracted
        from swarmcache.client.archives.variants import SHARED, Writable

        globs = [b"*"] if self._order.editable else options.writable
        variant = Writable(globs, shared=not options.writable) if globs else SHARED
        request.paths = [first.path]
        return [get_extracted(request, options.extract_limit_bytes, variant)]

    def _note(self, request: int, tally: GetTally, progress: Progress) -> None:
        key, figures = (request, hasattr(progress, "unpacked_bytes")), tally.add(progress)
        before = self._figures.get(key, Figures("", 0, None))
        # A scan may take any time. The daemon gives up on one that hangs.
        scanning = getattr(progress, "files", None) == 0
        moved = figures.done_bytes != before.done_bytes
        self._advanced |= progress.waiting_for_slot or scanning or moved
        self._figures[key], self._waits[request] = figures, progress.waiting_for

    def advance(self) -> None:
        self._advanced = True

    def send_progress(self) -> None:
        figures, advanced, self._advanced = list(self._figures.values()), self._advanced, False
        totals = [each.total_bytes for each in figures]
        send(
            messages.Fetching(
                advanced,
                sum(each.done_bytes for each in figures),
                None if None in totals or not totals else sum(filter(None, totals)),
                next(filter(None, list(self._waits.values())), "")[:_WAIT_COLUMNS_MAX],
            )
        )
