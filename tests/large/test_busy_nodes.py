"""No request falls back because a holder, a link or the file server is busy."""

import time

import pytest

from testbed.modelled_bytes.cluster import make_file, make_shards
from testbed.modelled_bytes.hardware import GB, GBIT, Hardware
from tests.support.outcomes import succeed
from tests.support.users import ANN

pytestmark = pytest.mark.timeout(300)


def test_a_node_gets_all_shards_from_one_holder(cluster):
    holder, other = cluster.start_nodes(2)
    model = make_shards(cluster.export / "model", 16, GB // 2)
    succeed(holder.get(model), within_s=60)
    cluster.set_hardware(Hardware(link=GBIT))

    succeed(other.get(model), within_s=100)  # the link needs 64 s

    assert other.read_bytes <= 0.05 * holder.read_bytes


def test_another_users_file_does_not_wait_for_a_model(cluster):
    node, idle_holder, *holders = cluster.start_nodes(6)
    model = make_shards(cluster.export / "model", 16, GB)
    file = make_file(cluster.export / "file", GB // 10)
    succeed(idle_holder.get(file), *[holder.get(model) for holder in holders], within_s=120)
    cluster.set_hardware(Hardware(link=0.2 * GB))

    large = node.get(model)
    time.sleep(6)  # of its 80 s; by then its shards have all of the node's streams
    succeed(node.get(file, uid=ANN), within_s=15)

    assert large.returncode is None, large.stderr


def test_the_tasks_of_an_array_each_get_another_file_of_one_holder(cluster):
    holder, *others = cluster.start_nodes(6)
    files = sorted(make_shards(cluster.export / "inputs", 20, GB // 4).iterdir())
    succeed(holder.get(*files), within_s=60)
    cluster.set_hardware(Hardware(link=GBIT))
    cluster.set_server(10 * GBIT)

    tasks = [others[index % len(others)].get(file) for index, file in enumerate(files)]

    succeed(*tasks, within_s=70)  # the holder's link alone needs 40 s


def test_a_cold_crowd_reads_one_copy(cluster):
    nodes = cluster.start_nodes(4)
    model = make_shards(cluster.export / "model", 6, 5 * GB)
    cluster.set_hardware(Hardware(link=10 * GBIT))
    cluster.set_server(GB, latency_s=0.001)

    succeed(*[node.get(model) for node in nodes], within_s=90)  # the server needs 30 s

    assert cluster.read_bytes == pytest.approx(30 * GB, rel=0.01)
