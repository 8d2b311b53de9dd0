"""A cancelled job stops loading the file server, and ``rm`` and ``forget`` end a download."""

import signal
import time

import pytest

from testbed.modelled_bytes.cluster import make_file, make_shards
from testbed.modelled_bytes.hardware import GB
from tests.support.outcomes import succeed

pytestmark = pytest.mark.timeout(300)


def await_more_reading(node):
    goal_bytes, end_s = node.read_bytes + GB // 2, time.monotonic() + 60
    while node.read_bytes < goal_bytes:
        assert time.monotonic() < end_s, "the node does not read"
        time.sleep(0.1)


def await_no_reading(node):
    read_bytes = None
    while read_bytes != node.read_bytes:
        read_bytes = node.read_bytes
        time.sleep(2)


@pytest.mark.parametrize(
    ("shape", "stop"), [("directory", signal.SIGTERM), ("list", signal.SIGKILL)]
)
def test_a_cancelled_job_stops_reading_and_the_next_resumes(cluster, shape, stop):
    (node,) = cluster.start_nodes(1)
    model = make_shards(cluster.export / "model", 4, GB)
    paths = [model] if shape == "directory" else sorted(model.iterdir())
    cluster.set_server(0.2 * GB)
    job = node.get(*paths)
    await_more_reading(node)

    job.signal(stop)
    await_no_reading(node)
    assert node.read_bytes < 2 * GB

    cluster.set_server(2 * GB)
    succeed(node.get(*paths), within_s=60)
    assert node.read_bytes < 4.25 * GB


def test_another_node_gets_the_file_and_the_chunks_of_a_cancelled_job(cluster):
    node, other = cluster.start_nodes(2)
    file = make_file(cluster.export / "file", 4 * GB)
    cluster.set_server(0.3 * GB)
    cancelled, job = node.get(file), other.get(file)
    await_more_reading(node)

    cancelled.signal(signal.SIGKILL)

    succeed(job, within_s=60)
    assert cluster.read_bytes == pytest.approx(4 * GB, rel=0.02)


@pytest.mark.parametrize("command", ["rm", "forget"])
def test_downloads_outlive_a_timeout_until_they_are_removed(cluster, command):
    (node,) = cluster.start_nodes(1)
    model = make_shards(cluster.export / "model", 2, 10 * GB)
    cluster.set_server(0.2 * GB)
    node.get("--timeout=6", model).wait(60)
    await_more_reading(node)

    removal = node.start(command, model)
    succeed(removal, within_s=60)
    await_no_reading(node)

    assert command == "rm" or " 2 files dropped" in removal.stdout
    assert node.read_bytes < 10 * GB
    assert not list(node.directory.glob("**/partial/*"))


@pytest.mark.parametrize("name", ["model", "other"])
def test_a_directory_fits_beside_the_chunks_of_a_cancelled_job(cluster, name):
    (node,) = cluster.start_nodes(1, {"cache.max_usage": "5GB"})
    models = {each: make_shards(cluster.export / each, 4, GB) for each in ("model", "other")}
    cluster.set_server(0.4 * GB)
    job = node.get(models["model"])
    await_more_reading(node)
    job.signal(signal.SIGTERM)
    await_no_reading(node)

    cluster.set_server(4 * GB)
    succeed(node.get(models[name]), within_s=60)

    assert (node.read_bytes < 4.4 * GB) == (name == "model")


@pytest.mark.parametrize("is_cancelled", [False, True])
def test_the_copy_of_a_job_that_does_not_wait_ends_only_if_it_is_cancelled(cluster, is_cancelled):
    (node,) = cluster.start_nodes(1)
    model = make_shards(cluster.export / "model", 3, GB)
    end = cluster.export / "end"
    cluster.set_server(0.3 * GB)
    node.settings["daemon.socket"] = node.socket
    command = ("sh", "-c", f"until [ -e {end} ]; do sleep 0.1; done")
    job = cluster.start("run", "--no-wait", "--mount", model, "--", *command, node=node)
    await_more_reading(node)

    if is_cancelled:
        job.signal(signal.SIGTERM)
    else:
        end.touch()
    job.wait(60)
    await_no_reading(node)

    assert (node.read_bytes < 2.9 * GB) == is_cancelled
