"""The process that brings a job's inputs to one node; ``agent/fetcher_process.py`` forks it.

It reads ``Fetch`` from stdin and writes reports to stdout. A further line on stdin says that the
job has started without this node. ``logic/rounds.py`` decides what is fetched when.
"""

from __future__ import annotations

import os
import queue
import select
import signal
import time
from itertools import compress
from typing import NoReturn

import msgspec

from swarmcache.engine.client.local_socket import Connection
from swarmcache.engine.client.threads import side_by_side
from swarmcache.run.exclusions import Exclusions
from swarmcache.run.fetcher.job_input import JobInput
from swarmcache.run.fetcher.notices import CopiedDirectories
from swarmcache.run.fetcher.placing import Placing
from swarmcache.run.fetcher.reporter import Reporter
from swarmcache.run.fetcher.requests import Requests
from swarmcache.run.fetcher.round import Linking, Round, RoundContext
from swarmcache.run.fetcher.trees import Trees
from swarmcache.run.logic import rounds
from swarmcache.run.logic.lifetime import HEARTBEAT_S
from swarmcache.run.logic.protocol import CacheUsers, Fetch, Ready
from swarmcache.run.mounts import namespace
from swarmcache.run.processes import DETACH_SIGNAL, become_idle
from swarmcache.run.reports import send, send_problem
from swarmcache.run.writes import FILE_CLOCK_LAG_S
from swarmcache.system.logic.time_passed import TimePassed


class _Fetcher:
    """Feeds events to the state machine ``Rounds``, and carries out its effects."""

    _round: Round

    def __init__(self, order: Fetch, agent_began_s: float) -> None:
        self._events: queue.SimpleQueue[rounds.Event[JobInput]] = queue.SimpleQueue()
        reporter = Reporter(
            has_daemon=order.has_daemon, checks_mounts=order.cache_users is CacheUsers.ALL_JOBS
        )
        exclusions = Exclusions(order.options)
        requests = Requests(order, agent_began_s)
        trees = Trees(order, exclusions, self._note_progress)
        placing = Placing(trees, reporter, self._request_again)
        self._context = RoundContext(
            order=order,
            began_ns=time.time_ns(),
            namespace=namespace.find(order.directories),
            exclusions=exclusions,
            requests=requests,
            reporter=reporter,
            placing=placing,
            linking=Linking(order, reporter, placing),
            directories=CopiedDirectories(),
            post=self._events.put,
        )

        inputs = [
            JobInput(given, index, order.options.awaits(given))
            for index, given in enumerate(order.options.inputs)
        ]
        side_by_side(JobInput.examine, [each for each in inputs if not each.is_mount])
        self._inputs = list(filter(self._is_usable, inputs))
        self._rounds = rounds.Rounds(self._inputs)

    def run(self) -> None:
        """Fetch the inputs in rounds, until no further round can bring a copy."""
        signal.signal(DETACH_SIGNAL, self._detach_and_exit)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, [DETACH_SIGNAL])

        self._events.put(rounds.Began())
        while not self._rounds.is_done:
            event = self._next_event()
            is_progress_due = isinstance(event, TimePassed | rounds.RequestsEnded)
            if is_progress_due and not self._rounds.is_ready:
                send(self._context.requests.progress.take_report())
            if select.select([0], [], [], 0)[0]:  # the further line on stdin
                self._handle(rounds.JobStarted())
            self._handle(event)

    def _request_again(self, job_input: JobInput) -> None:
        self._round.request_again(job_input)

    def _note_progress(self) -> None:
        """Report that a tree advances, for which the main thread waits."""
        progress = self._context.requests.progress
        progress.advance()
        if not self._rounds.is_ready:
            send(progress.take_report())

    def _detach_and_exit(self, *_: object) -> NoReturn:
        try:
            self._context.requests.detach()
        finally:
            os._exit(0)

    def _is_usable(self, job_input: JobInput) -> bool:
        """Whether an input can be fetched. A problem with its source is reported."""
        if job_input.is_mount:  # the agent has reported a lack of the namespace
            return self._context.namespace is not None

        problem = job_input.problem
        if problem:
            path = os.fsdecode(job_input.given.path)
            self._context.reporter.refuse(job_input, f"{path!r}: {problem}")
        return not problem

    def _next_event(self) -> rounds.Event[JobInput]:
        wake_at_s = self._rounds.wake_at_s()
        wait_s = HEARTBEAT_S if wake_at_s is None else max(0.0, wake_at_s - time.monotonic())
        try:
            return self._events.get(timeout=wait_s)
        except queue.Empty:
            return TimePassed()

    def _handle(self, event: rounds.Event[JobInput]) -> None:
        for effect in self._rounds.handle(event, time.monotonic()):
            self._carry_out(effect)

    def _carry_out(self, effect: rounds.Effect[JobInput]) -> None:
        match effect:
            case rounds.StartRound():
                self._round = Round(self._context, effect, is_first=not self._rounds.is_ready)
            case rounds.Switch():
                self._round.switch(effect.inputs)
                if effect.last:
                    self._events.put(rounds.Switched())
            case rounds.CloseRound():
                self._report_unmatched_globs()
                self._context.requests.earlier_states.report()
                send(self._context.requests.stopwatch.report())
                self._events.put(self._round.close())
            case rounds.ReportReady():
                self._report_ready(effect)
            case rounds.ReportRecovery():
                send_problem("the missing copies have arrived, and the job uses them from now on")

    def _report_unmatched_globs(self) -> None:
        if self._inputs and all(job_input.is_searched for job_input in self._inputs):
            for warning in self._context.exclusions.unmatched():
                send_problem(warning)

    def _report_ready(self, effect: rounds.ReportReady) -> None:
        """Let the job start, and tell the state machine which late inputs are directories."""
        if effect.more_to_come:
            self._context.reporter.announce_caches()
        time.sleep(FILE_CLOCK_LAG_S)  # so that all that the job writes is newer than the copies
        send(Ready())

        late = [job_input for job_input in self._inputs if not job_input.is_awaited]
        are_directories = side_by_side(os.path.isdir, [each.given.path for each in late])
        self._events.put(rounds.ReadyReported(set(compress(late, are_directories))))


def main(agent_began_s: float) -> NoReturn:
    Connection.for_run = True
    with open(0, "rb", 0, closefd=False) as stdin:  # a buffer would hide the next line
        order = msgspec.json.decode(stdin.readline(), type=Fetch)

    _Fetcher(order, agent_began_s).run()

    if order.options.mounts:  # its open descriptors keep autofs from unmounting the originals
        become_idle()
    os._exit(0)
