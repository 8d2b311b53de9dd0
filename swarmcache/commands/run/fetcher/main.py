"""The program that brings a job's inputs to one node; ``agent/fetcher_process.py`` starts it.

It reads ``Fetch`` from stdin and writes reports to stdout.
"""

from __future__ import annotations

import os
import sys
import threading
import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from functools import partial
from itertools import chain, count, islice
from typing import NoReturn

import msgspec

from swarmcache.api import Client
from swarmcache.base.job_mounts import RECORD
from swarmcache.client.answers import Answer, Progress
from swarmcache.client.calls.names import may_be_bundle
from swarmcache.client.connection.local_socket import reason_of
from swarmcache.client.directory_options import DirectoryOptions
from swarmcache.client.request import Request
from swarmcache.client.route import get_answers
from swarmcache.commands.run.fetcher import neighbours
from swarmcache.commands.run.fetcher.bytecode import lack_of_bytecode
from swarmcache.commands.run.processes import become_idle, die_with
from swarmcache.commands.run.reports import send, send_problem
from swarmcache.commands.run.workspace import links
from swarmcache.commands.run.workspace.added_files import mark_unpacked
from swarmcache.commands.terminal.tally import Figures, GetTally
from swarmcache.core.run.lifetime import HEARTBEAT_S
from swarmcache.errors import SwarmcacheError
from swarmcache.protocol import run as messages
from swarmcache.protocol.run import Fetch, Input, Kind

_PROBLEMS_MAX = 5
_WAIT_COLUMNS_MAX = 100
_TICK_S = 0.01  # the clock of file times lags by up to this much
_TOO_MANY = (
    f"it has many neighbours, so only the {neighbours.LINKS_MAX:,} most similar names are beside"
    " the copy"
)


class _Fetcher:
    """Gets all inputs side by side, in one thread for each request.

    Any scan of a directory will do that started after ``began_s``, the start of the agent. So the
    nodes share one, where exact requests would cost a second one after it.
    """

    def __init__(self, order: Fetch, began_s: float) -> None:
        self._order, self._began_s = order, began_s
        self._inputs = order.options.inputs
        self._members: dict[int, list[bytes]] = {}  # of the inputs that are prefixes
        self._current: set[bytes] = set()  # all copies
        self._files: dict[int, Answer] = {}  # those that wait for their neighbours
        self._figures: dict[tuple[int, bool], Figures] = {}  # by request, and whether it unpacks
        self._copies: dict[int, bytes] = {}  # by the index of their input
        self._linking = threading.Lock()
        self._waits: dict[int, str] = {}  # by request
        self._advanced = False
        self._problems = 0
        self._mount: Callable[[], None] = lambda: None

    def run(self) -> None:
        # A request gets its files before its directories, and would tell their size too late.
        files: list[int] = []
        directories: list[int] = []
        requests = [files, directories]
        for index, each in enumerate(self._inputs):
            if each.kind is Kind.MOUNT:
                continue
            is_absent = each.kind is Kind.DATA and not os.path.lexists(each.path)
            if is_absent and (members := neighbours.members_of(each.path)):
                self._members[index] = members
                files.append(index)
            elif problem := _problem_of(each):
                _refuse(index, f"{os.fsdecode(each.path)!r}: {problem}")
            elif each.kind is Kind.DATA:
                (directories if os.path.isdir(each.path) else files).append(index)
            else:
                requests.append([index])
        threads = [threading.Thread(target=self._get, args=(each,)) for each in requests if each]
        if self._has_namespace():
            threads.append(threading.Thread(target=self._get_mounts))
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join(HEARTBEAT_S)
            while thread.is_alive():
                self._send_progress()
                thread.join(HEARTBEAT_S)
        for index, answer in self._files.items():
            self._link_file(index, answer)
        self._send_progress()
        self._mount()

    def _has_namespace(self) -> bool:
        return any(os.path.islink(f"{os.fsdecode(it)}/{RECORD}") for it in self._order.directories)

    def _get_mounts(self) -> None:
        from swarmcache.commands.run.fetcher.mounting import Mounting
        from swarmcache.commands.run.mounts.table import Table

        indexes = [index for index, each in enumerate(self._inputs) if each.kind is Kind.MOUNT]
        requests, warn = count(len(self._inputs)), partial(self._warn, indexes[0])

        def get(paths: list[bytes], unneeded: list[bytes]) -> list[Answer]:
            answers = self._request(next(requests), self._inputs[indexes[0]], paths, unneeded)
            self._announce(indexes[0], (each for each in answers if each.cached), time.time_ns())
            return answers

        mounting = Mounting(Table(self._order.options, self._advance), get, warn)
        try:
            mounting.fetch([self._inputs[index].path for index in indexes])
            self._mount = partial(mounting.mount, self._order.directories[-1])
        except Exception as error:
            warn(f"{_text_of(error)}; using the originals")

    def _advance(self) -> None:
        self._advanced = True

    def _stale_s(self) -> float:
        return self._order.options.max_stale_s + time.monotonic() - self._began_s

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
        left = list(indexes)
        paths = [self._members.get(index, [self._inputs[index].path]) for index in indexes]
        try:
            answers = iter(
                self._request(indexes[0], self._inputs[indexes[0]], [*chain(*paths)], [])
            )
            for some in paths:
                self._take(left[0], list(islice(answers, len(some))))
                del left[0]
        except Exception as error:
            text = _text_of(error)
            for index in left:
                if self._inputs[index].original is None:
                    _refuse(index, text)
                else:
                    self._warn(index, f"{text}; using the original path")

    def _request(
        self, number: int, first: Input, paths: list[bytes], unneeded: list[bytes]
    ) -> list[Answer]:
        """Repeats a request that has failed while another job replaced the daemon."""
        while True:
            with Client() as client:
                is_replaced = partial(client.connections.has_new_daemon, time.time())
                request = Request(client.connections, paths)
                request.on_progress = partial(self._note, number, GetTally())
                try:
                    answers = list(self._answers(client, first, request, unneeded))
                    if all(each.cached for each in answers) or not is_replaced():
                        return answers
                except SwarmcacheError:
                    if not is_replaced():
                        raise
                finally:
                    self._waits[number] = ""

    def _note(self, request: int, tally: GetTally, progress: Progress) -> None:
        key, figures = (request, hasattr(progress, "unpacked_bytes")), tally.add(progress)
        before = self._figures.get(key, Figures("", 0, None))
        # A scan may take any time. The daemon gives up on one that hangs.
        scanning = getattr(progress, "files", None) == 0
        moved = figures.done_bytes != before.done_bytes
        self._advanced |= progress.waiting_for_slot or scanning or moved
        self._figures[key], self._waits[request] = figures, progress.waiting_for

    def _answers(
        self, client: Client, first: Input, request: Request, unneeded: list[bytes]
    ) -> Iterable[Answer]:
        options, stale_s = self._order.options, self._stale_s()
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

    def _take(self, index: int, answers: Sequence[Answer]) -> None:
        """``answers``: several for a prefix."""
        each, directories = self._inputs[index], self._order.directories
        if not any(answer.usable for answer in answers):
            _refuse(index, "; ".join(answers[0].complaints()))
            return
        for complaint in chain(*(answer.complaints() for answer in answers)):
            self._warn(index, complaint)
        if not (cached := [answer for answer in answers if answer.cached]):
            return
        copy, since_ns = os.fsencode(cached[0]), time.time_ns()
        if each.is_environment and (text := lack_of_bytecode(copy, each.path)):
            self._warn(index, text)
        if each.kind is Kind.ARCHIVE and directories:
            with suppress(OSError):  # a chmod then counts as a change
                mark_unpacked(directories[0], each, copy)
        self._announce(index, cached, since_ns)
        is_bundle = may_be_bundle(each.path, None)
        if each.name and os.path.isfile(copy) and not (each.pinned or is_bundle):
            self._files[index] = cached[0]
        elif each.is_linked:
            self._link(index, copy)

    def _announce(self, index: int, cached: Iterable[Answer], since_ns: int) -> None:
        with self._linking:
            for answer in cached:
                sizes = {answer.copy_path: 0, os.fsencode(answer): answer.size_bytes}
                for path in filter(None, sizes):
                    self._current.add(path)
                    send(messages.Cached(index, path, since_ns, sizes[path]))

    def _link_file(self, index: int, answer: Answer) -> None:
        """Hand over a file or a prefix. It comes last, since other inputs may be its neighbours."""
        path, copy = self._inputs[index].path, os.fsencode(answer)
        directory, name = os.path.split(path)
        given = os.path.join(os.path.dirname(copy), name)
        sources = {given: os.path.join(os.path.realpath(directory), name)}
        if index not in self._members:  # a program may resolve a link first
            sources.setdefault(answer.copy_path, os.path.realpath(path))
        try:
            if journal := os.fsdecode(neighbours.journal_of(path)):
                self._warn(index, f"{journal!r} has changes to it; using the original path")
                return
            with Client() as client:
                for ours, theirs in sources.items():
                    if not neighbours.link_neighbours(
                        client.connections, ours, theirs, self._current
                    ):
                        self._warn(index, _TOO_MANY)
            self._link(index, given if index in self._members else copy)
        except OSError as error:
            self._warn(
                index, f"cannot link its neighbours: {reason_of(error)}; using the original path"
            )

    def _link(self, index: int, copy: bytes) -> None:
        with self._linking:
            self._copies[index] = copy
            for directory in self._order.directories:
                links.point_at_copy(directory, self._inputs, self._copies, index)

    def _warn(self, index: int, text: str) -> None:
        self._problems += 1
        if self._order.has_daemon and self._problems <= _PROBLEMS_MAX:
            send_problem(f"{self._inputs[index].option}: {text}")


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


def _text_of(error: Exception) -> str:
    return str(error) if isinstance(error, SwarmcacheError | OSError) else repr(error)


def _refuse(index: int, text: str) -> None:
    send(messages.Unusable(index, text))


def main(parent: int, began_s: float) -> NoReturn:
    die_with(parent)
    order = msgspec.json.decode(sys.stdin.buffer.readline(), type=Fetch)
    fetcher = _Fetcher(order, began_s)
    fetcher.run()
    time.sleep(_TICK_S)  # so that all that the job writes is later than the copies
    send(messages.Ready())
    if order.options.mounts:  # see ``mounting._keep_automounts``
        become_idle()
    os._exit(0)


if __name__ == "__main__":
    main(int(sys.argv[1]), float(sys.argv[2]))
