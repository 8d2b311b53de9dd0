"""Jobs that share a swarm, on the production state machines in virtual time."""

import os
from random import Random

import pytest

from simulations.model.clients import Client, Clients
from simulations.model.cluster import Cluster
from simulations.model.processes import Processes
from simulations.model.settings import ClusterSettings
from simulations.model.sharing import OPERATION_S, SharingDriver
from simulations.model.wires import Partition
from simulations.scenarios.shared_array import shared_array
from swarmcache.chunks import FileVersion
from swarmcache.engine.logic.node.events import WarnUnreachable
from swarmcache.engine.logic.tracker.handover import LEASE_S
from swarmcache.membership.logic.sharing import (
    ALONE_RETRY_MAX_S,
    STALL_S,
    VISIT_MAX_S,
    WATCH_S,
    Term,
    WarnAlone,
    WarnReplaced,
)

MIB = 1 << 20
SEEDS = range(int(os.environ.get("SHARING_SEEDS", "8")))


class Jobs:
    """Daemons whose jobs have not started yet. Every state machine is checked after each event."""

    def __init__(self, nodes, seed=1, size_bytes=MIB, **settings):
        settings = {"check_every": 1, "originals": True, "stall_s": STALL_S, **settings}
        self.cluster = Cluster(ClusterSettings(nodes, seed, **settings), SharingDriver)
        self.nodes, self.driver = self.cluster.node_list, self.cluster.failover
        self.place, self.processes = self.driver.place, Processes(self.cluster)
        self.clients = Clients(self.cluster)
        self.file = FileVersion(b"/export/file", size_bytes, 0)
        self.cluster.file_server.current[self.file.path] = self.file

    def start(self, *nodes):
        """One job on these nodes."""
        for node in nodes:
            self.driver.meet(node, nodes[0])

    def start_each(self, nodes):
        for node in nodes:
            self.start(node)

    def end(self, node):
        self.driver.leave(node)
        self.processes.kill(node)

    def get(self, node):
        client = Client(node, self.file.path, keeps_asking=False)
        self.clients.want(client)
        return client

    def wait(self, duration_s):
        engine = self.cluster.engine
        engine.at(engine.now_s + duration_s, lambda _: engine.stop(), None)
        engine.run(engine.now_s + duration_s)

    def the_tracker(self, nodes=None):
        """Of all running nodes, or of these."""
        (name,) = {node.failover.session for node in nodes or self.nodes if node.alive}
        return self.cluster.nodes[name]

    @property
    def copies_read(self):
        return self.cluster.file_server.up.carried_bytes / self.file.size_bytes


@pytest.mark.slow
def test_an_array_of_short_jobs_reads_about_one_copy_and_meets_cheaply():
    result = shared_array(ClusterSettings(40, seed=1, slots_max=4), 4 * MIB)

    assert 1 <= result.amplification <= 1.25  # a killed job takes its chunks with it
    assert result.readers_peak == 4
    assert result.elections >= 3
    assert result.meeting_operations < 20


@pytest.mark.slow
def test_a_thousand_jobs_that_start_at_once_elect_one_tracker():
    jobs = Jobs(1000, check_every=10_000)
    jobs.place.create(Term(7, "earlier:1"))

    jobs.start_each(jobs.nodes)
    jobs.wait(1)

    assert jobs.place.terms == {8: jobs.the_tracker().name}
    assert jobs.place.operations < 12 * 1000


def test_a_job_of_many_nodes_costs_the_place_what_one_node_does():
    one, many = Jobs(1), Jobs(20)

    for jobs in (one, many):
        jobs.start(*jobs.nodes)
        jobs.wait(5)

    assert many.the_tracker() is many.nodes[0]
    assert many.place.operations == one.place.operations


@pytest.mark.parametrize("killed", [False, True])
def test_only_the_successor_of_a_killed_job_waits_for_its_leases(killed):
    jobs = Jobs(2)
    first, second = jobs.nodes
    jobs.start(first)
    jobs.wait(1)
    (jobs.processes.kill if killed else jobs.end)(first)
    jobs.wait(100)

    jobs.start(second)
    client = jobs.get(second)
    jobs.wait(10)

    assert not client.originals
    assert (client.done_s - client.since_s > LEASE_S) == killed


@pytest.mark.parametrize("fault", ["kill", "cut_power", "stop"])
def test_the_loss_of_the_tracker_costs_no_second_read_and_no_fallback(fault):
    jobs = Jobs(4)
    tracker, holder, *late = jobs.nodes
    jobs.start(tracker)
    jobs.wait(1)
    jobs.start_each([holder, late[0]])
    jobs.get(holder)
    jobs.wait(1)

    getattr(jobs.processes, fault)(tracker)
    jobs.start(late[1])
    clients = [jobs.get(node) for node in late]
    jobs.wait(STALL_S + 1)

    assert [(bool(each.done_s), each.originals) for each in clients] == [(True, 0)] * 2
    assert jobs.copies_read == 1
    assert jobs.driver.warnings == ([] if fault == "kill" else [WarnReplaced(tracker.name)])


def test_a_suspended_tracker_joins_its_successor_before_it_may_grant():
    jobs = Jobs(3)
    jobs.start_each(jobs.nodes)
    jobs.wait(1)
    former = jobs.the_tracker()
    jobs.processes.stop(former)
    jobs.wait(WATCH_S - 5)

    jobs.processes.resume(former)
    jobs.wait(2)

    assert jobs.the_tracker() is not former


@pytest.mark.parametrize("fault", ["fails", "hangs"])
def test_each_job_runs_alone_while_the_place_is_unusable(fault):
    jobs = Jobs(4)
    setattr(jobs.place, fault, True)
    jobs.start(*jobs.nodes[:2])
    jobs.start(*jobs.nodes[2:])
    clients = [jobs.get(node) for node in jobs.nodes[:2]]

    jobs.wait(VISIT_MAX_S + 3)

    assert [jobs.the_tracker(jobs.nodes[at : at + 2]) for at in (0, 2)] == jobs.nodes[::2]
    assert [type(each) for each in jobs.driver.warnings] == [WarnAlone] * 2
    assert all(each.done_s and not each.originals for each in clients)
    assert jobs.copies_read == 1

    setattr(jobs.place, fault, False)
    jobs.wait(WATCH_S)

    assert jobs.the_tracker().name in jobs.place.terms.values()


def test_the_sides_of_a_partition_keep_their_trackers_and_merge_afterwards():
    jobs = Jobs(4)
    jobs.start_each(jobs.nodes)
    jobs.wait(1)
    sides = [frozenset(node.name for node in side) for side in (jobs.nodes[:2], jobs.nodes[2:])]
    for senders, receivers in (sides, sides[::-1]):
        jobs.cluster.control.partition_for(Partition(senders, receivers), 200)

    jobs.wait(199)

    assert jobs.the_tracker(jobs.nodes[:2]) is not jobs.the_tracker(jobs.nodes[2:])
    assert list(jobs.place.terms) == [2]
    jobs.wait(WATCH_S + 10)
    assert jobs.the_tracker().name == jobs.place.terms[2]


def test_a_tracker_puts_back_a_term_that_was_removed():
    jobs = Jobs(2)
    jobs.start(jobs.nodes[0])
    jobs.wait(1)

    jobs.place.terms.clear()
    jobs.wait(WATCH_S + 1)
    jobs.start(jobs.nodes[1])
    jobs.wait(1)

    assert jobs.the_tracker() is jobs.nodes[0]


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
def test_jobs_that_end_die_and_pause_at_random_keep_the_slot_limit(seed):
    """The simulator checks the limit at every grant and at every read."""
    rng = Random(seed)
    jobs = Jobs(10, seed, 2 * MIB, slots_max=2, file_server_rate=100e3, piece_bytes=16 << 10)
    waiting = list(jobs.nodes)
    while waiting:
        job = [waiting.pop() for _ in range(min(rng.choice([1, 1, 3]), len(waiting)))]
        jobs.start(*job)
        for node in job:
            jobs.get(node)
        jobs.wait(rng.choice([0, OPERATION_S, 1, 5]))
        victim = rng.choice([*jobs.driver.acting, rng.choice(job)])
        if victim is jobs.nodes[0]:
            continue
        fault = rng.choice([jobs.end, jobs.processes.kill, jobs.processes.cut_power, None])
        if fault is not None:
            fault(victim)
            continue
        jobs.processes.stop(victim)
        jobs.wait(rng.uniform(0, 25))
        jobs.processes.resume(victim)

    jobs.wait(80)

    assert jobs.the_tracker().name == jobs.place.terms[max(jobs.place.terms)]
    assert not jobs.clients.pending
    assert not any(isinstance(each, WarnAlone) for each in jobs.driver.warnings)


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
def test_after_any_faults_of_the_place_and_the_network_there_is_one_tracker(seed):
    rng = Random(seed)
    jobs = Jobs(8, seed)
    for at in range(0, 8, 2):
        jobs.start(*jobs.nodes[at : at + 2])
        for _ in range(3):
            jobs.place.hangs, jobs.place.fails = rng.random() < 0.3, rng.random() < 0.3
            names = [node.name for node in rng.sample(jobs.nodes, 8)]
            if rng.random() < 0.3:
                cut = Partition(frozenset(names[:3]), frozenset(names[3:]))
                jobs.cluster.control.partition_for(cut, rng.uniform(1, 40))
            if rng.random() < 0.3 and jobs.driver.acting and at < 6:
                jobs.processes.kill(rng.choice(list(jobs.driver.acting)))
            jobs.wait(rng.choice([OPERATION_S, 1, 20]))
    jobs.place.hangs = jobs.place.fails = False

    jobs.wait(ALONE_RETRY_MAX_S / 4 + 3 * WATCH_S)

    assert jobs.place.terms == {max(jobs.place.terms): jobs.the_tracker().name}


def test_a_new_tracker_forms_no_group_of_files_that_a_late_member_holds():
    jobs = Jobs(3)
    first, holder, newcomer = jobs.nodes
    paths = [b"/export/%d" % number for number in range(8)]
    jobs.cluster.file_server.current |= {path: FileVersion(path, MIB // 8, 0) for path in paths}
    jobs.start_each([first, holder])
    jobs.clients.want_together_at(1, holder, paths)
    jobs.wait(2)
    jobs.processes.stop(holder)
    jobs.processes.kill(first)
    jobs.start(newcomer)
    jobs.clients.want_together_at(2.5, newcomer, paths[1:])
    jobs.wait(1)

    jobs.processes.resume(holder)
    jobs.wait(10)

    assert not jobs.clients.waiting and not jobs.cluster.originals
    assert jobs.copies_read == 1


def test_a_peer_whose_job_has_ended_is_reported_as_lost(monkeypatch):
    """The driver then does not blame a firewall."""
    jobs, effects = Jobs(2, file_server_rate=20e3), []
    carry_out = jobs.cluster.carry_out
    monkeypatch.setattr(
        jobs.cluster, "carry_out", lambda node, new: (effects.extend(new), carry_out(node, new))
    )
    jobs.start_each(jobs.nodes)
    for node in jobs.nodes:
        jobs.get(node)
    jobs.wait(6)

    jobs.end(jobs.the_tracker())
    jobs.wait(30)

    assert [each.lost for each in effects if isinstance(each, WarnUnreachable)] == [True]


def test_a_peer_that_is_slow_to_answer_causes_no_second_read():
    jobs = Jobs(3)
    jobs.start_each(jobs.nodes)
    jobs.wait(5)
    holder, other = (node for node in jobs.nodes if node is not jobs.the_tracker())
    jobs.get(holder)
    jobs.wait(5)

    jobs.processes.stop(holder)
    jobs.get(other)
    jobs.wait(5)
    jobs.processes.resume(holder)
    jobs.wait(5)

    assert not jobs.clients.waiting and not jobs.cluster.originals
    assert jobs.cluster.file_server.up.carried_bytes == MIB
