"""The coordinator of `run` in virtual time, with nodes that are late, silent or dead."""

import heapq
import itertools
import math
from random import Random

import pytest

from swarmcache.engine.logic.waits import FILE_SERVER_WAIT_S
from swarmcache.errors import LocalError
from swarmcache.run.logic import events
from swarmcache.run.logic import protocol as messages
from swarmcache.run.logic.coordinator import STOP_MAX_S, Coordinator, JobPhase
from swarmcache.system.logic.time_passed import TimePassed
from tests.support.run.plans import PLAN, TIMEOUT_S

HEALTHY = ("quick", "slow")
FAULTY = ("late", "absent", "stuck", "crashes", "falls silent")


class Job:
    """Each node has a launcher of its own. Its agent is a generator of reports and pauses."""

    def __init__(self, kinds, rng, clean_up_s=0):
        self.state, self.now_s = Coordinator(PLAN, TIMEOUT_S), 0.0
        self.rng, self.clean_up_s = rng, clean_up_s
        self.sent = [[] for _ in kinds]
        self.told, self.ended, self.greeted, self.ready = [], set(), set(), set()
        self.agents = [self.agent(*each) for each in enumerate(kinds)]
        self.due = [(0.0, node) for node in range(len(kinds))]
        for node in range(len(kinds)):
            self.handle(events.Launched(node, [f"n{node}"]))

    def agent(self, node, kind):
        yield {"late": 2 * TIMEOUT_S, "absent": math.inf}.get(kind, self.rng.uniform(0, 5))
        if self.state.phase <= JobPhase.RUNNING:
            self.greeted.add(node)
        yield messages.Hello(f"n{node}", f"n{node}:1")
        steps = {"slow": 8, "stuck": math.inf}.get(kind, 1)
        for step in itertools.count():
            if None in self.sent[node]:
                break
            if kind == "crashes" and (step > 2 or self.rng.random() < 0.4):
                return
            if step < steps:
                yield messages.Fetching(kind != "stuck", step, None, "")
            elif step == steps:
                self.ready.add(node)
                yield messages.Ready()
            yield messages.Alive()
            yield math.inf if kind == "falls silent" and step >= steps else 4.0
        for _ in range(0, self.clean_up_s, 50):
            yield from (messages.Leaving(), 50.0)
        yield messages.Totals(1, 0, 0, 0, [])

    def handle(self, event):
        for effect in self.state.handle(event, self.now_s):
            match effect:
                case events.Send(node, message):
                    assert None not in self.sent[node][-1:], "its stdin is closed"
                    self.sent[node].append(message)
                case events.EndLauncher(node):
                    self.ended.add(node)
                case events.Tell(line):
                    self.told.append(line)
        self.state.check()

    def run_until(self, phase, wait_max_s):
        end_s = self.now_s + wait_max_s
        while self.state.phase < phase and self.now_s < end_s:
            wake_s = self.state.wake_at_s()
            if not self.due or wake_s < self.due[0][0]:
                self.now_s = max(self.now_s, wake_s)
                self.handle(TimePassed())
                assert self.state.phase is JobPhase.DONE or self.state.wake_at_s() > self.now_s
                continue
            self.now_s, node = heapq.heappop(self.due)
            for step in self.agents[node]:
                if isinstance(step, float):
                    heapq.heappush(self.due, (self.now_s + step, node))
                    break
                self.handle(events.Heard(node, 0, step))
            else:
                self.handle(events.LauncherEnded(node, "killed"))
        return self.state.phase is phase

    def suspend(self, pause_s):
        self.now_s += pause_s
        self.due = [(due_s + pause_s, node) for due_s, node in self.due]

    def blamed(self):
        return {node for node in range(len(self.sent)) if f"n{node}" in "".join(self.told)}


@pytest.mark.parametrize("seed", range(100))
def test_a_job_waits_for_healthy_nodes_only_and_always_ends(seed):
    rng = Random(seed)
    kinds = rng.choices(HEALTHY + FAULTY, k=rng.randint(1, 3))
    healthy = {node for node, kind in enumerate(kinds) if kind in HEALTHY}
    job = Job(kinds, rng, clean_up_s=rng.choice([0, 0, 200]))
    signal = rng.choice([None, "INT", "TERM", "STOP"])

    if signal == "INT":
        job.run_until(JobPhase.RUNNING, rng.uniform(0, 20))
    else:
        assert job.run_until(JobPhase.RUNNING, 70 + (0 if healthy else FILE_SERVER_WAIT_S))
        assert healthy <= job.ready
        job.suspend(3600 if signal == "STOP" else 0)
        job.run_until(JobPhase.DONE, 40)
        assert bool(job.blamed()) >= bool({*kinds} - {*HEALTHY, "late"})
        assert all(node in job.blamed() for node, it in enumerate(kinds) if it == "stuck")
    wait = signal != "TERM" or rng.random() < 0.5
    job.handle(events.StopWanted(at_once=signal != "TERM", wait=wait))
    assert job.run_until(JobPhase.DONE, 30 + (job.clean_up_s + STOP_MAX_S if wait else 0))

    orders = [order for each in job.sent for order in each]
    assert len({each.tracker for each in orders if isinstance(each, messages.Join)}) <= 1
    assert not healthy & job.blamed() and len(job.told) == len(set(job.told))
    assert not job.ended & job.greeted & healthy
    if signal == "TERM":  # the job's processes may still be saving a checkpoint
        assert messages.Stop() not in orders and not job.ended & job.greeted
    else:
        assert {node for node, kind in enumerate(kinds) if kind == "absent"} <= job.ended


def test_a_node_that_falls_silent_is_reported_while_the_job_runs():
    job = Job(["quick", "falls silent"], Random(0))

    job.run_until(JobPhase.DONE, 30)

    assert [line.partition(" for ")[0] for line in job.told] == ["n1: no sign of life"]


def test_the_coordinator_waits_for_a_clean_up_for_as_long_as_it_advances():
    job = Job(["quick"], Random(0), clean_up_s=int(3 * STOP_MAX_S))
    job.run_until(JobPhase.RUNNING, math.inf)

    job.handle(events.StopWanted(at_once=True, wait=True))
    job.run_until(JobPhase.DONE, math.inf)

    assert [line.partition(" from")[0] for line in job.told] == ["1 node got 1 B"]


def test_sigterm_ends_the_wait_for_an_activation():
    job = Job(["quick"], Random(0))
    job.handle(events.ActivationWanted(b"request"))
    assert job.state.activation() is None

    job.handle(events.Heard(0, 0, messages.Terminated()))

    with pytest.raises(LocalError):
        job.state.activation()


def test_a_launcher_that_starts_no_agent_is_replaced_by_its_fallback():
    state = Coordinator(PLAN, TIMEOUT_S)
    state.handle(events.Launched(0, ["node 0"], has_fallback=True), 0)
    state.handle(events.Heard(0, 0, messages.Exited()), 0)

    assert state.handle(events.LauncherEnded(0, "no step"), 0) == [events.LaunchFallback(0)]
    assert state.handle(events.Launched(0, ["here"]), 0) == [events.Send(0, PLAN)]
    assert state.has_agents


def test_a_late_fallback_is_told_of_the_tracker():
    state = Coordinator(PLAN, TIMEOUT_S)
    state.handle(events.Launched(0, ["n0"]), 0)
    state.handle(events.Launched(1, ["n1"], has_fallback=True), 0)
    state.handle(events.Heard(0, 0, messages.Hello("n0", "n0:1")), 1)
    state.handle(TimePassed(), 1)
    state.handle(events.LauncherEnded(1, "ssh timed out"), 2)

    effects = state.handle(events.Launched(1, ["n1"]), 2)

    assert effects == [events.Send(1, PLAN), events.Send(1, messages.Join("n0:1"))]


def test_if_the_fallback_fails_too_both_reasons_are_told():
    state = Coordinator(PLAN, TIMEOUT_S)
    state.handle(events.Launched(0, ["n0"], has_fallback=True), 0)
    state.handle(events.LauncherEnded(0, "no login"), 0)
    state.handle(events.Launched(0, ["n0"]), 0)
    state.handle(events.LauncherEnded(0, "no task"), 0)

    (told,) = state.handle(TimePassed(), 0)

    assert told.line.endswith("no task; before that: no login")
