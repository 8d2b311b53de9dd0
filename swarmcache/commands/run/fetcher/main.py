"""The program that brings a job's inputs to one node; ``agent/fetcher_process.py`` starts it.

It reads ``Fetch`` from stdin and writes reports to stdout. A further line says that the job has
started without this node.

It works in *rounds*. The job waits for the first. The others bring the inputs of ``--no-wait`` and
those that have fallen back, and switch the running job to their copies.
"""

from __future__ import annotations

import os
import select
import sys
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack, closing, suppress
from functools import partial
from itertools import chain, groupby, islice
from typing import NoReturn

import msgspec

from swarmcache.api import Client
from swarmcache.base.job_mounts import RECORD
from swarmcache.client.answers import Answer
from swarmcache.client.connection.local_socket import reason_of
from swarmcache.commands.run.fetcher import neighbours
from swarmcache.commands.run.fetcher.bytecode import lack_of_bytecode
from swarmcache.commands.run.fetcher.linking import Linking
from swarmcache.commands.run.fetcher.requests import Requests
from swarmcache.commands.run.processes import become_idle, die_with
from swarmcache.commands.run.reports import send, send_problem
from swarmcache.commands.run.workspace.added_files import mark_unpacked
from swarmcache.commands.run.writes import Writes
from swarmcache.core.run import retries
from swarmcache.core.run.lifetime import HEARTBEAT_S
from swarmcache.errors import SwarmcacheError
from swarmcache.protocol import run as messages
from swarmcache.protocol.run import Fetch, Input, Kind

_PROBLEMS_MAX = 5
_TICK_S = 0.01  # the clock of file times lags by up to this much


class _Fetcher:
    """Inputs are named by their index. ``began_s``: the start of the agent."""

    def __init__(self, order: Fetch, began_s: float) -> None:
        self._order, self._inputs = order, order.options.inputs
        self._began_ns = time.time_ns()
        self._requests, self._linking = Requests(order, began_s), Linking(order, self._warn)
        records = (it for it in order.directories if os.path.islink(it + b"/" + RECORD.encode()))
        self._namespace = next(records, b"")
        self._is_ready = False
        self._failed: set[int] = set()  # for a transient cause
        self._announced: set[tuple[int, bytes]] = set()
        self._problems: set[str] = set()
        self._last_steps: list[tuple[Sequence[int], Callable[[], None]]] = []  # of this round
        self._resources = ExitStack()  # likewise

    def run(self) -> None:
        usable = list(filter(self._is_usable, range(len(self._inputs))))
        later = [index for index in usable if not self._order.options.awaits(self._inputs[index])]
        self._round(sorted({*usable} - {*later}))
        if later or self._failed:
            _announce_caches()
        time.sleep(_TICK_S)  # so that all that the job writes is later than the copies
        self._is_ready = True
        send(messages.Ready())
        # One after the other, so that an environment need not wait for a large dataset.
        for is_directory, some in groupby(later, lambda it: os.path.isdir(self._inputs[it].path)):
            for indexes in [[index] for index in some] if is_directory else [list(some)]:
                self._round(indexes)
        for pause_s in retries.pauses_s():
            if not (failed := sorted(self._failed)):
                return
            time.sleep(pause_s)
            self._failed, problems = set(), len(self._problems)
            self._round(failed)
            if not self._failed and len(self._problems) == problems:
                send_problem("the missing copies have arrived, and the job uses them from now on")

    def _is_usable(self, index: int) -> bool:
        each = self._inputs[index]
        if each.kind is Kind.MOUNT:  # the agent has reported a lack of the namespace
            return bool(self._namespace)
        is_absent = each.kind is Kind.DATA and not os.path.lexists(each.path)
        if is_absent and (members := neighbours.members_of(each.path)):
            self._linking.members[index] = members
        elif problem := _problem_of(each):
            send(messages.Unusable(index, f"{os.fsdecode(each.path)!r}: {problem}"))
            return False
        return True

    def _round(self, indexes: Sequence[int]) -> None:
        """Get inputs side by side, in one thread for each request."""
        requests: dict[tuple[Kind, int], list[int]] = {}
        for index in indexes:
            each = self._inputs[index]
            # A request gets its files before its directories, and would tell their size too late.
            if each.kind is Kind.DATA:
                part = int(os.path.isdir(each.path))
            else:
                part = 0 if each.kind is Kind.MOUNT else index
            requests.setdefault((each.kind, part), []).append(index)
        threads = []
        for (kind, _), some in requests.items():
            get = partial(self._get_mounts if kind is Kind.MOUNT else self._get_links, some)
            threads.append(threading.Thread(target=self._attempt, args=(some, get)))
            threads[-1].start()
        for thread in threads:
            while thread.is_alive():
                thread.join(HEARTBEAT_S)
                if not self._is_ready:
                    self._requests.send_progress()
        with self._resources:
            while self._last_steps:
                self._attempt(*self._last_steps.pop(0))

    def _attempt(self, indexes: Sequence[int], step: Callable[[], None]) -> None:
        """Whatever goes wrong, the coordinator hears of each input."""
        try:
            step()
        except Exception as error:
            text = str(error) if isinstance(error, SwarmcacheError | OSError) else repr(error)
            for index in indexes:
                if self._inputs[index].original is None:
                    send(messages.Unusable(index, text))
                else:
                    self._warn(index, f"{text}; using the original path")

    def _get(
        self,
        indexes: Sequence[int],
        writes: Writes | None,
        paths: list[bytes],
        unneeded: list[bytes],
    ) -> list[Answer]:
        get = partial(self._requests.get, self._inputs[indexes[0]], paths, unneeded)
        answers = get()
        if writes is not None:
            for path, answer in zip(paths, answers, strict=True):
                writes.watch(answer.copy_path, path)
            if any(os.path.isdir(answer.copy_path) for answer in answers):
                answers = get(exact=True)
            for path, answer in zip(paths, answers, strict=True):
                writes.examine(answer.copy_path, path)
            writes.examine_processes(paths)
        return answers

    def _writes_if_running(self, indexes: Sequence[int]) -> Writes | None:
        """None if the job cannot have written into these inputs. Raises OSError."""
        inputs = [self._inputs[index] for index in indexes]
        is_running = self._is_ready or select.select([0], [], [], 0)[0]
        if is_running and any(each.is_linked and each.original for each in inputs):
            return self._resources.enter_context(closing(Writes(self._began_ns)))
        return None

    def _is_overtaken(self, indexes: Sequence[int], writes: Writes | None) -> bool:
        """Whether the job has started without this node. Only the next round can switch safely."""
        if overtaken := writes is None and self._writes_if_running(indexes) is not None:
            self._failed.update(indexes)
        return overtaken

    def _get_mounts(self, indexes: Sequence[int]) -> None:
        from swarmcache.commands.run.fetcher.mounting import Mounting
        from swarmcache.commands.run.mounts.table import Table

        def get(paths: list[bytes], unneeded: list[bytes]) -> list[Answer]:
            answers = self._get(indexes, writes, paths, unneeded)
            self._announce(indexes, answers)
            return answers

        def mount() -> None:
            if not self._is_overtaken(indexes, writes):
                mounting.mount(self._namespace)

        writes = self._writes_if_running(indexes)
        table = Table(self._order.options, self._requests.advance, writes)
        mounting = Mounting(table, get, partial(self._warn, indexes[0]))
        mounting.fetch([self._inputs[index].path for index in indexes])
        self._last_steps.append((indexes, mount))

    def _get_links(self, indexes: Sequence[int]) -> None:
        paths = [self._linking.members.get(index, [self._inputs[index].path]) for index in indexes]
        writes = self._writes_if_running(indexes)
        answers = iter(self._get(indexes, writes, [*chain(*paths)], []))
        for index, some in zip(indexes, paths, strict=True):
            self._attempt(
                [index], partial(self._take, index, [*islice(answers, len(some))], writes)
            )

    def _take(self, index: int, answers: Sequence[Answer], writes: Writes | None) -> None:
        """``answers``: several for a prefix."""
        each, directories = self._inputs[index], self._order.directories
        if not (self._is_ready or any(answer.usable for answer in answers)):
            send(messages.Unusable(index, "; ".join(answers[0].complaints())))
            return
        is_written = writes is not None and writes.touched(each.path)  # the switch reports that
        for complaint in () if is_written else chain(*(it.complaints() for it in answers)):
            self._warn(index, complaint)
        self._announce([index], answers)
        if not each.is_linked or not (cached := [answer for answer in answers if answer.cached]):
            return
        copy = os.fsencode(cached[0])
        if each.is_environment and (text := lack_of_bytecode(copy, each.path)):
            self._warn(index, text)
        if each.kind is Kind.ARCHIVE and directories:
            with suppress(OSError):  # a chmod then counts as a change
                mark_unpacked(directories[0], each, copy)

        def switch() -> None:
            time.sleep(_TICK_S if writes else 0)
            if not self._is_overtaken([index], writes):
                self._linking.switch(index, cached[0], writes)

        if self._linking.has_neighbours(index, cached[0]):
            self._last_steps.append(([index], switch))
        else:
            switch()

    def _announce(self, indexes: Sequence[int], answers: Sequence[Answer]) -> None:
        """Tell the agent of the copies, and note whether another round may bring more."""
        since_ns = time.time_ns()
        for answer in answers:
            parts = getattr(answer, "members", [answer])  # of a bundle
            if any(each.reason_code in retries.TRANSIENT for each in parts):
                self._failed.update(indexes)
            sizes = {answer.copy_path: 0, os.fsencode(answer): answer.size_bytes}
            for path in filter(None, sizes if answer.cached else ()):
                if (indexes[0], path) not in self._announced:
                    self._announced.add((indexes[0], path))
                    self._linking.current.add(path)
                    send(messages.Cached(indexes[0], path, since_ns, sizes[path]))

    def _warn(self, index: int, text: str) -> None:
        if (line := f"{self._inputs[index].option}: {text}") not in self._problems:
            self._problems.add(line)
            if self._order.has_daemon and len(self._problems) <= _PROBLEMS_MAX:
                send_problem(line)


def _announce_caches() -> None:
    """A container that starts now must have the directories of the copies that come later."""
    with suppress(SwarmcacheError, KeyError), Client() as client:
        for directory in client.status()["node"]["directories"]:
            if not directory["lost"]:
                send(messages.Storing(os.fsencode(directory["path"])))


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


def main(parent: int, began_s: float) -> NoReturn:
    die_with(parent)
    with open(0, "rb", 0, closefd=False) as stdin:  # a buffer would hide the next line
        order = msgspec.json.decode(stdin.readline(), type=Fetch)
    _Fetcher(order, began_s).run()
    if order.options.mounts:  # see ``mounting._keep_automounts``
        become_idle()
    os._exit(0)


if __name__ == "__main__":
    main(int(sys.argv[1]), float(sys.argv[2]))
