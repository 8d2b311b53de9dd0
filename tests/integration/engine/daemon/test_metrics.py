"""The metrics of real servers, read with Prometheus's own parser."""

from __future__ import annotations

import re
import urllib.request
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import aiohttp
import pytest
from prometheus_client.core import GaugeMetricFamily, Metric

from swarmcache.engine.commands.app import run
from swarmcache.engine.net.metrics import CACHE_S, serving_metrics
from swarmcache.errors import LocalError
from swarmcache.system.clock import now_s
from swarmcache.values.units import HostPort
from swarmcache.values.usage import Use
from testbed.box import wait_until
from tests.support.engine.daemon.metrics import SECRET_NAME, figures, metrics_url
from tests.support.local_daemons import LocalDaemons
from tests.support.metrics_reference import MONITORING
from tests.support.reference import DOCS


def family_names(server):
    """The names of all metrics, including those without a sample."""
    with urllib.request.urlopen(metrics_url(server), timeout=30) as answer:
        return re.findall(r"(?m)^# TYPE (\w+)", answer.read().decode())


@pytest.fixture
def local(tmp_path: Path) -> Iterator[LocalDaemons]:
    with LocalDaemons(tmp_path) as local:
        yield local


@pytest.mark.slow
def test_tracker_and_daemons_export_their_counters(local: LocalDaemons, tmp_path: Path) -> None:
    source = tmp_path / SECRET_NAME
    source.write_bytes(bytes(300_000))
    tracker = local.start_tracker("[tracker]\nmetrics = '127.0.0.1:0'\n")
    a = local.start_daemon("a", "[daemon]\nmetrics = '127.0.0.1:0'\n")
    b = local.start_daemon("b", "[daemon]\nmetrics = '127.0.0.1:0'\n")

    for node in (a, b, b):
        node.get(source)

    assert b.status()["node"]["disk"]["file_count"] == 1  # metrics use the last disk status
    of_a, of_b = figures(a), figures(b)
    assert of_a["swarmcache_file_server_read_bytes_total"] == 300_000
    assert of_a["swarmcache_peer_sent_bytes_total"] == 300_000
    assert of_b["swarmcache_peer_received_bytes_total"] == 300_000
    assert of_b["swarmcache_file_server_read_bytes_total"] == 0
    assert (of_b["swarmcache_requests_total"], of_b["swarmcache_hits_total"]) == (2, 1)
    assert of_b["swarmcache_tracker_connected"] == 1
    assert of_b[f"swarmcache_disk_files {b.cache_dir}"] == 1
    assert of_b[f"swarmcache_disk_lost {b.cache_dir}"] == 0
    assert of_b["process_resident_memory_bytes"] > 0

    of_tracker = figures(tracker)
    assert of_tracker["swarmcache_nodes"] == 2
    assert (of_tracker["swarmcache_files"], of_tracker["swarmcache_replicas"]) == (1, 2)
    of_server = {name.split()[0]: value for name, value in of_tracker.items() if " " in name}
    assert of_server["swarmcache_file_server_read_bytes_total"] == 300_000
    assert of_server["swarmcache_file_server_read_leases_total"] >= 1
    assert of_server["swarmcache_file_server_slots_used"] == 0
    assert of_server["swarmcache_file_server_slots_max"] == 8

    documented = set(re.findall(r"`(swarmcache_\w+)`", (DOCS / "reference/metrics.md").read_text()))
    exported = {name for server in (a, tracker) for name in family_names(server)}
    assert documented == {name for name in exported if name.startswith("swarmcache_")}


@pytest.mark.slow
def test_each_daemon_exports_its_usage_by_reason_and_the_tracker_their_sum(local, tmp_path):
    source = tmp_path / SECRET_NAME
    source.write_bytes(b"x" * (2 << 20))
    tracker = local.start_tracker("[tracker]\nmetrics = '127.0.0.1:0'\n")

    def usage(server, name):
        samples = figures(server).items()
        return {key.split()[1]: value for key, value in samples if key.startswith(f"{name} ")}

    def of_cluster():
        return usage(tracker, "swarmcache_cluster_usage_bytes")

    def pinned_on(node):
        return node.status(measure=True)["node"]["usage"]["pinned"]

    assert of_cluster() == dict.fromkeys(Use, 0)

    pinned_bytes = 0
    for name in "ab":
        node = local.start_daemon(name, "[daemon]\nmetrics = '127.0.0.1:0'\n")
        node.get(source)
        assert node.run("pin", source).returncode == 0
        own_bytes = wait_until(partial(pinned_on, node), 60, "a measurement")
        exported = usage(node, "swarmcache_usage_bytes")
        assert exported.keys() == set(Use) and exported["pinned"] == own_bytes >= 2 << 20
        pinned_bytes += own_bytes

    wait_until(lambda: of_cluster()["pinned"] == pinned_bytes, 60, "the heartbeats")


@pytest.mark.slow
def test_evictions_reach_the_status_and_the_metrics_of_node_and_tracker(local, tmp_path):
    sources = [tmp_path / f"{SECRET_NAME}-{number}" for number in range(2)]
    for source in sources:
        source.write_bytes(b"x" * 2_000_000)
    tracker = local.start_tracker("[tracker]\nmetrics = '127.0.0.1:0'\n")
    room_for_one = "[cache]\nmax_usage = '11MiB'\nmin_age = '0s'\n"
    node = local.start_daemon("a", f"[daemon]\nmetrics = '127.0.0.1:0'\n{room_for_one}")

    for source in (*sources, sources[0]):
        node.get(source)
        node.wait_until_idle()

    own = node.status()["node"]["evictions"]
    assert (own["count"], own["refetched_bytes"]) == (2, 2_000_000)
    wait_until(lambda: node.status()["cluster"]["statistics"]["evictions"] == own, 60, "heartbeat")
    for server, prefix in ((node, "swarmcache"), (tracker, "swarmcache_cluster")):
        samples = figures(server)
        assert samples[f"{prefix}_evictions_total"] == 2
        assert samples[f"{prefix}_evicted_bytes_total"] == own["evicted_bytes"] >= 4_000_000
        assert samples[f"{prefix}_refetched_bytes_total"] == 2_000_000
        assert samples[f"{prefix}_eviction_age_seconds_bucket 600.0"] == 2


@pytest.mark.parametrize("name", ["prometheus", "alerts"])
def test_monitoring_prints_the_files_that_the_manual_is_made_from(name, capsys) -> None:
    assert run(["monitoring", name]) == 0
    assert capsys.readouterr().out == (MONITORING / f"{name}.yml").read_text()


async def test_failing_disk_gives_an_error_response() -> None:
    def describe() -> Iterator[Metric]:
        yield GaugeMetricFamily("x", "Nothing.")
        raise LocalError("could not ask for free space: it is gone")

    anywhere = HostPort("127.0.0.1", 0)
    async with (
        serving_metrics("test", anywhere, describe) as url,
        aiohttp.ClientSession() as session,
        session.get(url) as answer,
    ):
        assert answer.status == 503
        assert await answer.text() == "could not ask for free space: it is gone\n"


async def test_frequent_scrapes_are_served_from_the_cache() -> None:
    looks: list[str] = []

    def describe() -> Iterator[Metric]:
        looks.append("a long one")
        yield GaugeMetricFamily("x", "Something.")

    async with (
        serving_metrics("test", HostPort("127.0.0.1", 0), describe) as url,
        aiohttp.ClientSession() as session,
    ):
        began_s = now_s()
        for number in range(10):
            version = f"application/openmetrics-text; version=1.0.{number}"
            async with session.get(url, headers={"Accept": version}) as answer:
                assert "# TYPE x gauge" in await answer.text()
        assert len(looks) <= 1 + (now_s() - began_s) / CACHE_S


async def test_openmetrics_is_served_on_request() -> None:
    wanted = {"Accept": "application/openmetrics-text; version=1.0.0"}
    async with (
        serving_metrics("test", HostPort("127.0.0.1", 0), lambda: []) as url,
        aiohttp.ClientSession(headers=wanted) as session,
        session.get(url) as answer,
    ):
        assert answer.content_type == "application/openmetrics-text"
        assert (await answer.text()).endswith("# EOF\n")
