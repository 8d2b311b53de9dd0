"""Tracker failover: the state machines of a whole cluster in virtual time.

Every tracker and acting tracker grants whenever it may. Two of them must never have leases
outstanding at once, as long as all running nodes can reach each other.
"""

from __future__ import annotations

import heapq
import math
from collections.abc import Callable
from functools import partial
from random import Random

import pytest

from swarmcache.engine.logic.tracker.handover import LEASE_S, PRESENT_S, Handover
from swarmcache.engine.wire.control import ElectionState
from swarmcache.membership.logic.failover import (
    BUSY_S,
    CONNECT_S,
    NEWCOMER_S,
    REFUSED_RETRY_S,
    WATCH_S,
    ActingTrackerGone,
    AskNode,
    BeginActing,
    Candidate,
    CloseConnection,
    EndActing,
    Failover,
    FailoverEffect,
    FailoverEvent,
    LeaveActingTracker,
    NodeReplied,
    NodeUnreachable,
    StoreRejection,
    TrackerGone,
    TrackerHangs,
    TrackerReached,
    TrackerRefuses,
    TrackerUnreachable,
    TryTracker,
    UseActingTracker,
    UseTracker,
    order_of,
)
from swarmcache.system.logic.time_passed import TimePassed

TRACKER = "tracker"
LATENCY_S = 0.005
HANDSHAKE_S = 5.0
# The shortest and longest time from unanswered pings to the end of a connection.
SILENCE_S = (2.5, 7.5)
GRANT_EVERY_S = 0.1


class Process:
    """The tracker, or a node's daemon. ``office``: its state while it serves as a tracker."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.alive = True
        self.powered = True
        self.stopped = False
        self.stopped_s = 0.0
        self.life = 0
        self.office: Handover | None = None
        self.last_present_s = 0.0
        self.sessions: dict[str, int] = {}  # node -> session number
        self.lease_until_s = -math.inf
        self.machine: Failover | None = None
        self.inbox: list[Callable[[], None]] = []
        self.session_number = 0


class World:
    """A cluster in which messages take a few milliseconds, and gossip takes ``lag_s``."""

    def __init__(self, seed: int, nodes: int, lag_s: float = 3.0) -> None:
        self.now_s = 1000.0
        self.rng = Random(seed)
        self.lag_s = lag_s
        self.heap: list[tuple[float, int, Callable[[], None]]] = []
        self.count = 0
        self.history: list[tuple[float, dict[str, bool]]] = []
        self.tracker = Process(TRACKER)
        self.tracker.office = Handover(self.now_s, None, 0.0)
        self.names = [f"node{number}:7381" for number in range(nodes)]
        self.processes = {name: Process(name) for name in self.names}
        self.cut: set[tuple[str, str]] = set()
        for process in self.processes.values():
            self._begin_daemon(process)
        self._look()
        self._grant()

    # --- time -----------------------------------------------------------------------------------

    def after(self, delay_s: float, action: Callable[[], None]) -> None:
        self.count += 1
        heapq.heappush(self.heap, (self.now_s + delay_s, self.count, action))

    def run(self, duration_s: float) -> None:
        end_s = self.now_s + duration_s
        while self.heap[0][0] <= end_s:
            self.now_s, _, action = heapq.heappop(self.heap)
            action()
        self.now_s = end_s

    def _look(self) -> None:
        """Snapshot the state that gossip will report later."""
        state = {
            name: bool(each.machine and each.machine.is_acting)
            for name, each in self.processes.items()
            if each.alive and not each.stopped
        }
        self.history.append((self.now_s, state))
        self.after(0.25, self._look)

    def members(self) -> list[Candidate]:
        known: dict[str, bool] = {}
        for at_s, state in reversed(self.history):
            known = state
            if at_s <= self.now_s - self.lag_s:
                break
        return [Candidate(node, standing) for node, standing in known.items()]

    # --- trackers and acting trackers -------------------------------------------------------------

    def _grant(self) -> None:
        """Every tracker that may grant does so, and renews its leases."""
        for process in [self.tracker, *self.processes.values()]:
            office = process.office
            if office is None or not process.alive or process.stopped:
                continue
            office.at(self.now_s)
            if office.present(self.now_s):
                process.last_present_s = self.now_s
            if not process.sessions:
                continue
            if not office.holding:
                office.granted()
                self._no_other_lease(process)
            if not office.holding or self.now_s < process.lease_until_s:
                process.lease_until_s = self.now_s + LEASE_S
        self.after(GRANT_EVERY_S, self._grant)

    def _no_other_lease(self, granter: Process) -> None:
        for other in [self.tracker, *self.processes.values()]:
            assert other is granter or other.lease_until_s <= self.now_s, (
                f"{granter.name} grants at {self.now_s - 1000:.2f} s, "
                f"while leases of {other.name} are out"
            )

    # --- faults ---------------------------------------------------------------------------------

    def kill(self, process: Process, *, power: bool = False) -> None:
        process.alive = process.stopped = False
        process.powered = not power
        process.life += 1
        process.machine = None
        users, process.sessions = process.sessions, {}
        if process is not self.tracker:
            process.office = None
        for name in sorted(users):
            delay_s = self.rng.uniform(*SILENCE_S) if power else LATENCY_S
            self._session_ends_after(delay_s, self.processes[name], process)
        for other in [self.tracker, *self.processes.values()]:
            known = other.sessions.pop(process.name, None) is not None
            if known and other.office is not None:
                other.office.lost(process.name, self.now_s, len(other.sessions))

    def start(self, process: Process) -> None:
        if process.alive:
            return
        process.alive = process.powered = True
        if process is self.tracker:
            away_s = self.now_s - process.last_present_s
            process.office = Handover(self.now_s, away_s, 0.0)
        else:
            self._begin_daemon(process)

    def stop(self, process: Process) -> None:
        if not process.alive or process.stopped:
            return
        process.stopped = True
        process.stopped_s = self.now_s
        for name in sorted(process.sessions):
            delay_s = self.rng.uniform(*SILENCE_S)
            self._session_ends_after(delay_s, self.processes[name], process, if_stopped=True)

    def go_on(self, process: Process) -> None:
        if not process.stopped:
            return
        process.stopped = False
        inbox, process.inbox = process.inbox, []
        for action in inbox:
            action()

    def _session_ends_after(
        self, delay_s: float, user: Process, server: Process, *, if_stopped: bool = False
    ) -> None:
        life, number = user.life, user.session_number
        stopped_s = server.stopped_s

        def end() -> None:
            if if_stopped and (not server.stopped or server.stopped_s != stopped_s):
                return
            if user.life != life or user.session_number != number:
                return
            gone = TrackerGone() if server is self.tracker else ActingTrackerGone(server.name)
            self._end_session(server, user)
            self.tell(user, gone)

        self.after(delay_s, end)

    def _end_session(self, server: Process, user: Process) -> None:
        number = user.session_number

        def notice() -> None:
            if server.sessions.get(user.name) == number and server.office is not None:
                del server.sessions[user.name]
                server.office.at(self.now_s)
                server.office.lost(user.name, self.now_s, len(server.sessions))

        self._when_running(server, notice)

    def _when_running(self, process: Process, action: Callable[[], None]) -> None:
        if process.stopped:
            process.inbox.append(action)
        elif process.alive:
            action()

    # --- daemons --------------------------------------------------------------------------------

    def _begin_daemon(self, process: Process) -> None:
        process.office = None
        process.machine = Failover(
            process.name, "label", self.members, Random(self.rng.random()), self.now_s
        )
        self._arm(process)

    def tell(self, process: Process, event: FailoverEvent) -> None:
        life = process.life

        def handle() -> None:
            if process.life != life or process.machine is None:
                return
            effects = process.machine.handle(event, self.now_s)
            process.machine.check()
            for effect in effects:
                self._carry_out(process, effect)
            self._arm(process)

        self._when_running(process, handle)

    def _arm(self, process: Process) -> None:
        assert process.machine is not None
        at_s = process.machine.wake_at_s()
        if at_s is None:
            return
        life = process.life

        def wake() -> None:
            if process.life != life or process.machine is None:
                return
            due_s = process.machine.wake_at_s()
            if due_s is not None and due_s <= self.now_s:
                self.tell(process, TimePassed())

        self.after(max(at_s - self.now_s, 0.0) + 1e-6, lambda: self._when_running(process, wake))

    def _carry_out(self, process: Process, effect: FailoverEffect) -> None:
        match effect:
            case TryTracker():
                self._try_tracker(process)
            case AskNode():
                self._ask(process, self.processes[effect.node])
            case UseTracker():
                self._use(process, self.tracker)
            case UseActingTracker():
                self._use(process, self.processes[effect.node])
            case CloseConnection():
                pass
            case LeaveActingTracker():
                self._end_session(self.processes[effect.node], process)
                process.session_number += 1
            case BeginActing():
                process.office = Handover(self.now_s, None, effect.grants_from_s)
            case EndActing():
                process.office = None
                users, process.sessions = process.sessions, {}
                for name in sorted(users):
                    self._session_ends_after(LATENCY_S, self.processes[name], process)

    def _use(self, process: Process, server: Process) -> None:
        process.session_number += 1
        if server.office is None or not server.alive:
            gone = TrackerGone() if server is self.tracker else ActingTrackerGone(server.name)
            self.after(LATENCY_S, partial(self.tell, process, gone))
            return
        server.sessions[process.name] = process.session_number
        server.office.at(self.now_s)
        server.office.registered(process.name, False, self.now_s)

    def _try_tracker(self, process: Process) -> None:
        tracker, life = self.tracker, process.life
        began_s = self.now_s

        def look() -> None:
            if process.life != life:
                return
            if (process.name, TRACKER) in self.cut or not tracker.powered:
                self.after(CONNECT_S, partial(self.tell, process, TrackerUnreachable()))
            elif not tracker.alive:
                self.tell(process, TrackerUnreachable())
            elif not tracker.stopped:
                self.tell(process, TrackerReached())
            elif self.now_s >= began_s + HANDSHAKE_S:
                self.tell(process, TrackerHangs())
            else:
                self.after(0.05, look)

        self.after(LATENCY_S, look)

    def _ask(self, process: Process, other: Process) -> None:
        life, began_s = process.life, self.now_s

        def look() -> None:
            if process.life != life:
                return
            cut = (process.name, other.name) in self.cut
            if (not other.alive and other.powered) or self.now_s >= began_s + CONNECT_S:
                self.tell(process, NodeUnreachable(other.name))
            elif cut or other.stopped or other.machine is None:
                self.after(0.05, look)
            else:
                answer = other.machine.answer(process.name, self.now_s)
                self.tell(process, NodeReplied(other.name, answer))

        self.after(LATENCY_S, look)

    # --- observations -----------------------------------------------------------------------------

    def first(self) -> Process:
        """The highest-ranked running node."""
        running = [name for name in self.names if self.processes[name].alive]
        return self.processes[min(running, key=lambda name: order_of("label", name))]

    def acting(self) -> list[str]:
        return [
            name
            for name, each in self.processes.items()
            if each.machine is not None and each.machine.is_acting
        ]

    def with_whom(self) -> set[str | None]:
        return {
            TRACKER if each.machine.with_tracker else each.machine.session
            for each in self.processes.values()
            if each.machine is not None
        }


def settled(world: World, where: str | None) -> bool:
    return world.with_whom() == {where}


def test_the_highest_ranked_node_takes_over_within_seconds() -> None:
    world = World(1, nodes=6)
    world.run(10.0)
    assert settled(world, TRACKER)

    world.kill(world.tracker)
    world.run(4.0)

    assert world.acting() == [world.first().name]
    assert settled(world, world.first().name)
    world.run(1.5)
    assert world.first().lease_until_s > world.now_s


def test_all_nodes_return_to_the_tracker() -> None:
    world = World(2, nodes=6)
    world.run(10.0)
    world.kill(world.tracker)
    world.run(30.0)

    world.start(world.tracker)
    world.run(2.0)

    assert settled(world, TRACKER)
    assert not world.acting()


def test_a_quick_tracker_restart_causes_no_failover() -> None:
    world = World(3, nodes=6)
    world.run(10.0)

    world.kill(world.tracker)
    world.run(0.8)
    world.start(world.tracker)
    world.run(1.0)

    assert settled(world, TRACKER)
    assert world.tracker.lease_until_s > world.now_s


def test_a_new_highest_ranked_node_joins_the_acting_tracker() -> None:
    world = World(4, nodes=6, lag_s=1e9)  # Gossip only ever reports the initial state.
    newcomer = world.first()
    world.kill(newcomer)
    world.run(10.0)
    world.kill(world.tracker)
    world.run(10.0)
    (standing,) = world.acting()

    world.start(newcomer)
    world.run(NEWCOMER_S + 30.0)

    assert world.acting() == [standing]
    assert settled(world, standing)


def test_a_node_that_alone_lost_the_tracker_does_not_take_over() -> None:
    world = World(5, nodes=6)
    world.run(10.0)
    lonely = world.first()
    world.cut.add((lonely.name, TRACKER))
    del world.tracker.sessions[lonely.name]
    world.tell(lonely, TrackerGone())

    world.run(60.0)

    assert not world.acting()


def test_a_node_without_members_does_not_take_over() -> None:
    world = World(6, nodes=1)
    world.run(10.0)
    world.kill(world.tracker)

    world.run(60.0)

    assert settled(world, None)


def test_a_reply_names_the_acting_tracker() -> None:
    world = World(7, nodes=4)
    world.run(10.0)
    world.kill(world.tracker)
    world.run(10.0)
    (standing,) = world.acting()

    answers = {
        name: each.machine.answer("requester", world.now_s)
        for name, each in world.processes.items()
        if each.machine is not None
    }

    assert {answer.by for answer in answers.values()} == {standing}
    assert not any(answer.tracker for answer in answers.values())


def test_a_busy_restarted_tracker_causes_no_failover() -> None:
    machine = Failover("a", "label", lambda: [Candidate("b")], Random(1), 0.0)
    machine.handle(TrackerReached(), 100.0)
    machine.handle(TrackerGone(), 200.0)
    machine.handle(TimePassed(), 200.2)
    machine.handle(TrackerUnreachable(), 200.2)
    machine.handle(TimePassed(), 201.6)
    machine.handle(TrackerUnreachable(), 201.7)
    assert machine.answer("c", 202.0).able
    assert TryTracker() in machine.handle(TimePassed(), 203.0)
    assert machine.answer("c", 203.0 + CONNECT_S).able
    assert not machine.answer("c", 203.0 + BUSY_S).able

    machine.handle(TrackerHangs(), 208.0)
    machine.handle(TimePassed(), 210.0)
    assert machine.answer("c", 214.0).able, "it hangs every time"


def test_a_rejected_node_retries_slowly_and_does_not_take_over() -> None:
    machine = Failover("a", "label", lambda: [Candidate("b")], Random(1), 0.0)
    machine.handle(TimePassed(), 0.0)
    machine.handle(TrackerUnreachable(), 0.0)
    machine.handle(TimePassed(), 0.1)
    machine.handle(TrackerReached(), 100.0)
    machine.handle(TrackerRefuses(), 100.0)
    tried_s = [
        now_s for now_s in range(100, 200) if TryTracker() in machine.handle(TimePassed(), now_s)
    ]
    assert tried_s[0] >= 100.0 + REFUSED_RETRY_S / 2
    assert not machine.answer("b", 200.0).able


def test_an_acting_tracker_that_the_trackers_handshake_refuses_steps_down() -> None:
    machine, _, _ = acting_second()
    effects = machine.handle(TrackerRefuses(), 100.0)
    machine.check()
    assert not machine.is_acting
    assert not any(isinstance(effect, UseTracker) for effect in effects)
    assert not machine.answer("b", 200.0).able


@pytest.mark.parametrize("for_encryption", [False, True])
def test_a_node_rejected_for_its_encryption_joins_no_failover_until_it_is_accepted(for_encryption):
    machine = Failover("a", "label", lambda: [Candidate("b", is_acting=True)], Random(1), 0.0)

    def joins_while_the_tracker_is_down(from_s):
        asks = False
        for now_s in range(from_s, from_s + 60):
            effects = machine.handle(TimePassed(), now_s)
            if TryTracker() in effects:
                machine.handle(TrackerUnreachable(), now_s)
            if AskNode("b") in effects:
                asks = True
                machine.handle(NodeUnreachable("b"), now_s)
            machine.check()
        return asks, machine.answer("b", now_s).able

    assert joins_while_the_tracker_is_down(0) == (True, True)
    machine.handle(TrackerRefuses(for_encryption), 100.0)
    assert joins_while_the_tracker_is_down(100) == (not for_encryption, not for_encryption)
    machine.handle(TrackerReached(), 200.0)
    machine.handle(TrackerGone(), 200.0)
    assert joins_while_the_tracker_is_down(200) == (True, True)


def test_a_rejection_for_encryption_is_stored_until_the_tracker_accepts_the_node():
    def stored(machine, event):
        return [it.barred for it in machine.handle(event, 1.0) if isinstance(it, StoreRejection)]

    machine = Failover("a", "label", list, Random(1), 0.0)
    assert stored(machine, TrackerReached()) == stored(machine, TrackerRefuses()) == []
    assert [stored(machine, TrackerRefuses(True)) for _ in range(2)] == [[True], [True]]
    assert stored(machine, TrackerUnreachable()) == []
    restarted = Failover("a", "label", list, Random(1), 0.0, barred=True)
    assert stored(restarted, TrackerReached()) == [False]


def acting_second() -> tuple[Failover, str, str]:
    """A node that took over because the higher-ranked one was unreachable, and the two others."""
    first, second, third = sorted("abc", key=lambda name: order_of("label", name))
    machine = Failover(
        second, "label", lambda: [Candidate(first), Candidate(third)], Random(1), 0.0
    )
    machine.handle(TrackerReached(), 100.0)
    machine.handle(TrackerGone(), 200.0)
    machine.handle(TimePassed(), 200.2)
    machine.handle(TrackerUnreachable(), 200.2)
    assert AskNode(first) in machine.handle(TimePassed(), 202.0)
    assert AskNode(third) in machine.handle(NodeUnreachable(first), 202.0)
    assert BeginActing(205.0 + WATCH_S) in machine.handle(
        NodeReplied(third, ElectionState()), 202.0
    )
    machine.handle(TrackerUnreachable(), 202.0)
    machine.handle(NodeReplied(second, ElectionState(by=second)), 202.0)
    machine.handle(TimePassed(), 204.0)
    machine.handle(TrackerUnreachable(), 204.0)
    return machine, first, third


@pytest.mark.parametrize(("back_s", "has_granted"), [(205.9, False), (206.0, True)])
def test_an_acting_tracker_reports_itself_and_its_leases(back_s, has_granted):
    machine, _, _ = acting_second()

    report = machine.handle(TrackerReached(), back_s)[-1].report

    assert report.acting_trackers == [machine.node]
    assert report.leases_until_s == (back_s if has_granted else 0.0) + LEASE_S


def test_a_new_daemon_cannot_report_on_a_failover():
    machine = Failover("a", "label", list, Random(1), 0.0)

    assert machine.handle(TrackerReached(), 1.0) == [UseTracker(None)]


def test_all_nodes_follow_the_acting_tracker_back_at_once():
    world = World(2, nodes=8)
    world.run(10.0)
    world.kill(world.tracker)
    world.run(4.0)

    world.start(world.tracker)
    world.run(0.35)

    assert settled(world, TRACKER)


def test_two_acting_trackers_agree_on_the_higher_ranked_one() -> None:
    machine, first, _ = acting_second()

    done = machine.handle(NodeReplied(first, ElectionState(by=first)), 204.1)

    assert [type(effect) for effect in done] == [LeaveActingTracker, EndActing, UseActingTracker]
    machine.check()


def test_a_redirected_acting_tracker_waits_for_the_other_ones_reply() -> None:
    """Both are queried in parallel, and either may reply first."""
    machine, first, third = acting_second()
    assert machine.handle(NodeReplied(third, ElectionState(by=first)), 204.1) == []

    done = machine.handle(NodeReplied(first, ElectionState(by=first)), 204.1)

    assert [type(effect) for effect in done] == [LeaveActingTracker, EndActing, UseActingTracker]
    machine.check()


def test_an_acting_tracker_steps_down_on_learning_of_the_tracker() -> None:
    machine, first, _ = acting_second()

    done = machine.handle(NodeReplied(first, ElectionState(tracker=True)), 204.1)

    assert [type(effect) for effect in done] == [LeaveActingTracker, EndActing]
    machine.check()


def test_an_acting_tracker_without_replies_steps_down() -> None:
    machine, first, third = acting_second()
    assert machine.handle(NodeUnreachable(first), 205.5) == []

    done = machine.handle(NodeUnreachable(third), 205.5)

    assert [type(effect) for effect in done] == [LeaveActingTracker, EndActing]
    machine.check()


@pytest.mark.parametrize("seed", range(20))
def test_an_isolated_acting_tracker_ends_before_its_successor_grants(seed: int) -> None:
    """With sequential queries it would notice the partition too late, and grant leases to
    itself."""
    world = World(seed, nodes=6)
    world.run(20.0)
    world.kill(world.tracker)
    world.run(4.0 + 4.0 * Random(seed).random())
    (alone,) = world.acting()
    for other in world.names:
        world.cut |= {(alone, other), (other, alone)} if other != alone else set()

    world.run(WATCH_S + CONNECT_S + 0.5)
    assert alone not in world.acting()
    world.run(20.0)  # This asserts that the leases of two trackers never overlap.
    assert len(world.acting()) == 1


def trouble(world: World) -> None:
    """Inject a fault that ends some seconds later."""
    rng = world.rng
    processes = [world.tracker, *world.processes.values()]
    # Mostly hit the trackers and the highest-ranked nodes.
    favourites = [world.tracker, *(world.processes[name] for name in world.acting())]
    process = rng.choice(favourites if rng.random() < 0.6 else processes)
    duration_s = rng.choice((rng.uniform(0.0, 3.0), rng.uniform(3.0, 12.0), rng.uniform(10, 40)))
    if rng.random() < 0.5:
        world.stop(process)
        world.after(duration_s, partial(world.go_on, process))
    elif process.alive:
        world.kill(process, power=rng.random() < 0.3)
        world.after(duration_s, partial(world.start, process))


def run(seed: int) -> None:
    rng = Random(f"world {seed}")
    world = World(seed, nodes=rng.randint(2, 9), lag_s=rng.choice((0.5, 3.0, 8.0)))
    world.run(rng.uniform(2.0, 20.0))
    for _ in range(rng.randint(1, 8)):
        trouble(world)
        world.run(rng.choice((0.3, 3.0, 15.0)))
    world.run(60.0)
    for process in [world.tracker, *world.processes.values()]:
        world.go_on(process)
        world.start(process)
    world.run(20.0)
    assert settled(world, TRACKER), f"nodes are with {world.with_whom()}"
    world.kill(world.tracker, power=rng.random() < 0.5)
    world.run(40.0)
    (standing,) = world.acting()
    assert settled(world, standing), f"nodes are with {world.with_whom()}"


@pytest.mark.parametrize("seed", range(8))
def test_leases_of_two_trackers_never_overlap_under_random_faults(seed: int) -> None:
    run(seed)


def test_the_tracker_wakes_often_enough_to_notice_a_pause() -> None:
    assert PRESENT_S > GRANT_EVERY_S, "in this world it is, or the model would be of no use"
