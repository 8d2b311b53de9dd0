"""The rig itself: bytes take their modelled time, and a replacement that is outdated is loud."""

import time

import pytest

from testbed.modelled_bytes.cluster import make_file, make_shards
from testbed.modelled_bytes.hardware import GB, Devices, Hardware
from testbed.modelled_bytes.replacements import ModelOutdated, replace
from tests.support.outcomes import succeed


def test_the_server_a_link_and_a_disk_each_limit_a_download(cluster):
    reader, slow_link, slow_disk = cluster.start_nodes(3)
    file = make_file(cluster.export / "file", 2 * GB)
    cluster.set_server(0.5 * GB)
    slow_link.set_hardware(Hardware(link=0.5 * GB))
    slow_disk.set_hardware(Hardware(disk=0.5 * GB))

    for node in cluster.nodes:
        began_s = time.monotonic()
        succeed(node.get(file), within_s=30)
        assert time.monotonic() - began_s > 3.99

    assert cluster.read_bytes == reader.read_bytes == file.stat().st_size


def test_a_daemon_is_that_of_its_python_whatever_pythonpath_has(cluster, monkeypatch):
    """The benchmarks put the checkout there, which must not replace the release of --against."""
    (cluster.export / "swarmcache.py").write_text("raise SystemExit('the wrong swarmcache')")
    monkeypatch.setenv("PYTHONPATH", str(cluster.export))

    (node,) = cluster.start_nodes(1)
    file = make_file(cluster.export / "file", 32 << 20)
    succeed(node.get(file), within_s=30)

    assert node.read_bytes == file.stat().st_size


def test_each_request_of_a_serial_client_has_the_latency(cluster):
    (node,) = cluster.start_nodes(1, {"file_servers.modelled.streams_max": 1})
    file = make_file(cluster.export / "file", 32 << 20)
    cluster.set_server(10 * GB, latency_s=0.01, request_bytes=128 << 10)

    began_s = time.monotonic()
    succeed(node.get(file), within_s=30)

    assert time.monotonic() - began_s > 256 * 0.01


def test_jobs_with_no_cache_share_the_server(cluster):
    nodes = cluster.start_nodes(2)
    model = make_shards(cluster.export / "model", 5, 100 << 20)
    cluster.set_server(1000 << 20)

    began_s = time.monotonic()
    for job in [node.read_without_cache(model) for node in nodes]:
        assert job.wait(30) == 0

    assert time.monotonic() - began_s > 1
    assert [node.read_bytes for node in nodes] == [500 << 20] * 2


def test_short_hashes_share_a_sleep(cluster):
    (node,) = cluster.start_nodes(1)
    node.set_hardware(Hardware(hash=GB))
    devices = Devices(node.directory)

    began_s = time.monotonic()
    sleeps = sum(devices.hash(300_000) for _ in range(400))

    assert sleeps == 100
    assert time.monotonic() - began_s > 0.12


@pytest.mark.parametrize(
    ("owner", "name", "problem"),
    [
        ("swarmcache.engine.net.no_module", "send_range", "is gone"),
        ("swarmcache.engine.net.chunk_server:NoClass", "send_range", "is gone"),
        ("swarmcache.engine.net.chunk_server", "no_function", "is gone"),
        ("swarmcache.engine.net.chunk_server", "send_range", "has other parameters"),
    ],
)
def test_a_replacement_that_does_not_fit_is_refused(owner, name, problem):
    with pytest.raises(ModelOutdated, match=problem):
        replace(owner, name, lambda real: None)
