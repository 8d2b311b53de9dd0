"""The program that brings a job's inputs to one node; see ``prefetch``, which starts it.

It reads ``Fetch`` from stdin and writes reports to stdout. Afterwards it keeps the copies that the
job was given open, until stdin ends.
"""

from __future__ import annotations

import os
import sys
import threading
import time
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import NoReturn

import msgspec

from swarmcache.api import Client
from swarmcache.client.directories.options import DirectoryOptions
from swarmcache.client.exchanges import Answer, Progress
from swarmcache.client.local_socket import reason_of
from swarmcache.commands.get import get_answers
from swarmcache.commands.run import links, messages
from swarmcache.commands.run.inputs import Input, Kind
from swarmcache.commands.run.lifetime import HEARTBEAT_S
from swarmcache.commands.run.messages import Fetch, send, send_problem
from swarmcache.commands.run.processes import die_with
from swarmcache.commands.tally import Figures, GetTally
from swarmcache.errors import SwarmcacheError

_PROBLEMS_MAX = 5
_WAIT_COLUMNS_MAX = 100


class _Fetcher:
    """Gets all inputs side by side, in one thread for each request.

    Any scan of a directory will do that started after ``began_s``, the start of the agent. So the
    nodes share one, where exact requests would cost a second one after it.
    """

    def __init__(self, order: Fetch, began_s: float) -> None:
        self._order, self._began_s = order, began_s
        self._figures: dict[tuple[int, bool], Figures] = {}  # by request, and whether it unpacks
        self._copies: dict[int, bytes] = {}  # by the index of their input
        self._linking = threading.Lock()
        self._waits: dict[int, str] = {}  # by request
        self._advanced = False
        self._problems = 0

    def run(self) -> None:
        # A request gets its files before its directories, and would tell their size too late.
        files: list[int] = []
        directories: list[int] = []
        requests = [files, directories]
        for index, each in enumerate(self._order.inputs):
            if problem := _problem_of(each):
                _refuse(index, f"{os.fsdecode(each.path)!r}: {problem}")
            elif each.kind is Kind.DATA:
                (directories if os.path.isdir(each.path) else files).append(index)
            else:
                requests.append([index])
        threads = [threading.Thread(target=self._get, args=(each,)) for each in requests if each]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join(HEARTBEAT_S)
            while thread.is_alive():
                self._send_progress()
                thread.join(HEARTBEAT_S)
        self._send_progress()

    def _send_progress(self) -> None:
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

    def _get(self, indexes: Sequence[int]) -> None:
        """One request. Whatever goes wrong, the coordinator hears of each of its inputs."""
        client, left = Client(), list(indexes)
        inputs = [self._order.inputs[index] for index in indexes]
        try:
            note = partial(self._note, indexes[0], GetTally())
            for answer in _answers(client, inputs, time.monotonic() - self._began_s, note):
                self._take(left[0], answer)
                del left[0]
            client.close()
        except Exception as error:
            text = str(error) if isinstance(error, SwarmcacheError) else repr(error)
            for index in left:
                if self._order.inputs[index].original is None:
                    _refuse(index, text)
                else:
                    self._warn(index, f"{text}; using the original path")
        self._waits[indexes[0]] = ""

    def _note(self, request: int, tally: GetTally, progress: Progress) -> None:
        key, figures = (request, hasattr(progress, "unpacked_bytes")), tally.add(progress)
        before = self._figures.get(key, Figures("", 0, None))
        # A scan may take any time. The daemon gives up on one that hangs.
        scanning = getattr(progress, "files", None) == 0
        moved = figures.done_bytes != before.done_bytes
        self._advanced |= progress.waiting_for_slot or scanning or moved
        self._figures[key], self._waits[request] = figures, progress.waiting_for

    def _take(self, index: int, answer: Answer) -> None:
        each = self._order.inputs[index]
        if not answer.usable:
            _refuse(index, "; ".join(answer.complaints()))
            return
        for complaint in answer.complaints():
            self._warn(index, complaint)
        if each.is_linked and answer.cached:
            if self._order.hold:
                # The job names only a link. A copy that is open stays, also if the daemon restarts.
                os.open(answer, os.O_RDONLY)
            with self._linking:
                self._copies[index] = os.fsencode(answer)
                for directory in self._order.directories:
                    links.point_at_copy(directory, self._order.inputs, self._copies, index)
                send(messages.Cached(index, self._copies[index]))

    def _warn(self, index: int, text: str) -> None:
        self._problems += 1
        if self._order.has_daemon and self._problems <= _PROBLEMS_MAX:
            send_problem(f"{self._order.inputs[index].option}: {text}")


def _problem_of(each: Input) -> str:
    """What is wrong with an input, as far as that can be seen before any transfer."""
    try:
        os.stat(each.path)
    except OSError as error:
        return reason_of(error) + (": all nodes must see the Hub cache" if each.pinned else "")
    if each.kind is Kind.ENVIRONMENT and os.access(each.path, os.X_OK):
        from swarmcache.client.environments.venvs import NO_ENVIRONMENT, is_environment

        if not is_environment(each.path):
            return NO_ENVIRONMENT
        python = os.path.join(each.path, b"bin/python")
        if os.path.islink(python) and not os.path.exists(python):  # the next in PATH would run
            return f"its base Python is missing: {os.fsdecode(os.path.realpath(python))}"
    return ""


def _answers(
    client: Client, inputs: Sequence[Input], stale_s: float, on_progress: Callable[[Progress], None]
) -> Iterable[Answer]:
    first = inputs[0]
    if first.kind is Kind.DATA:
        paths = [each.path for each in inputs]
        return get_answers(client, paths, on_progress, options=DirectoryOptions(stale_s))
    if first.is_environment:
        return [client.env(first.path, None, on_progress, max_stale_s=stale_s)]
    return [client.extract(first.path, None, on_progress)]


def _refuse(index: int, text: str) -> None:
    send(messages.shortened(messages.Unusable(index, text)))


def main(parent: int, began_s: float) -> NoReturn:
    die_with(parent)
    order = msgspec.json.decode(sys.stdin.buffer.readline(), type=Fetch)
    fetcher = _Fetcher(order, began_s)
    fetcher.run()
    send(messages.Ready())
    if order.hold:
        sys.stdin.buffer.read()
    os._exit(0)


if __name__ == "__main__":
    main(int(sys.argv[1]), float(sys.argv[2]))
