"""Data of real size on a cluster where nothing fails. A fallback raises SimulationFailed.

``BUSY_SEEDS=100:150`` runs other seeds.
"""

import os
from random import Random

import pytest

from simulations.model.settings import USER, ClusterSettings
from simulations.scenarios.busy_cluster import BusyCluster, busy_cluster

pytestmark = pytest.mark.slow

MB, GB = 10**6, 10**9
GBIT = 125e6
SEEDS = range(*map(int, os.environ.get("BUSY_SEEDS", "6:9").split(":")))


def hardware_and_size(seed):
    rng = Random(seed)
    link_gbit, size_gb = rng.choice([(1, 12), (10, 60), (25, 120), (100, 300)])
    settings = ClusterSettings(
        nodes=rng.randint(2, 8),
        seed=seed,
        node_rate=link_gbit * GBIT,
        file_server_rate=link_gbit * GBIT * rng.choice([0.1, 1, 10]),
        slots_max=rng.choice([2, 8, 8]),
        file_workers=rng.choice([0, 4]),
    )
    return settings, size_gb * GB


def cluster_of(nodes, **settings):
    return BusyCluster(ClusterSettings(nodes, seed=1, file_workers=4, **settings), 100 * GB)


@pytest.mark.long
@pytest.mark.parametrize("seed", SEEDS)
def test_no_request_gets_the_original(seed):
    result = busy_cluster(*hardware_and_size(seed))

    assert result.requests and not result.originals


@pytest.mark.parametrize("nodes", [1, 2])
def test_shards_come_from_their_one_holder_at_the_rate_of_its_link(nodes):
    busy = cluster_of(1 + nodes)
    holder, *others = busy.nodes
    shards = busy.add_files(16, 250 * MB, [holder])
    tasks = [busy.add_task(node, shards) for node in others]

    result = busy.run()

    assert result.observed.server_bytes == 0
    assert max(task.waited_s for task in tasks) < 1.3 * 4 * GB / GBIT


def test_an_array_that_its_holder_cannot_serve_reads_the_file_server_under_slots():
    busy = cluster_of(21, file_server_rate=10 * GBIT)
    holder, *others = busy.nodes
    for node in others:
        busy.add_task(node, busy.add_files(1, 300 * MB, [holder]))

    result = busy.run()

    assert result.last_node_s < 0.4 * 6 * GB / GBIT
    assert result.readers_peak <= result.slots_max


@pytest.mark.parametrize("latency_s", [0.0002, 0.02], ids=["plain", "pipelined"])
@pytest.mark.parametrize("holders", [1, 4], ids=["upload slots taken", "pipelines taken"])
def test_a_file_from_a_peer_does_not_wait_for_a_model(holders, latency_s):
    busy = cluster_of(1 + holders, node_rate=10 * GBIT, latency_s=latency_s)
    node, *others = busy.nodes
    busy.add_task(node, busy.add_files(16, 2 * GB, others))
    small = busy.add_task(node, busy.add_files(1, 10 * MB, others[:1]), at_s=2, user="other")

    result = busy.run()

    assert small.waited_s < 3
    assert result.observed.server_bytes == 0


def waits_beside_a_model(model_bytes, user):
    """The waits of a user's small read and small write, while ``USER`` fetches a cold model."""
    busy = cluster_of(2, node_rate=10 * GBIT, file_server_rate=2 * GBIT)
    busy.add_task(busy.nodes[0], busy.add_files(16, model_bytes // 16))
    read = busy.add_task(busy.nodes[1], busy.add_files(1, 5 * MB), at_s=5, user=user)
    busy.crowd.copy(busy.nodes[0], 2, user, at_s=5)

    busy.run()

    (write,) = busy.cluster.writers.copied
    return read.waited_s, write.done_s - write.since_s


@pytest.mark.parametrize("model_bytes", [10 * GB, 100 * GB])
def test_small_work_waits_hardly_longer_for_its_own_users_model_than_for_anothers(model_bytes):
    own_s = waits_beside_a_model(model_bytes, USER)

    assert own_s == pytest.approx(waits_beside_a_model(model_bytes, "other"), abs=2)


def test_equal_tasks_get_their_files_one_after_another():
    busy = cluster_of(10)
    tasks = [busy.add_task(node, busy.add_files(1, 20 * MB)) for node in busy.nodes * 10]

    result = busy.run()

    assert min(task.waited_s for task in tasks) < 0.1 * result.last_node_s
    assert result.median_node_s < 0.6 * result.last_node_s
