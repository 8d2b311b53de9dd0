"""Each way in which a job gets an original path is counted once, under its reason."""

import asyncio
import os
import signal
import socket
from collections import Counter
from contextlib import contextmanager

import pytest

from swarmcache import aio
from swarmcache.api import Client
from swarmcache.engine.client.files import messages
from swarmcache.engine.client.local_socket import Connections
from swarmcache.errors import REASON_CODES, NotCached
from testbed.box import wait_until
from tests.support.engine.daemon.metrics import SMALL_CACHE_WITH_METRICS, figures, too_large
from tests.support.local_daemons import PATIENCE_S, LocalDaemons

pytestmark = [pytest.mark.slow, pytest.mark.smoke]


@pytest.fixture(scope="module")
def local(tmp_path_factory):
    with LocalDaemons(tmp_path_factory.mktemp("fallbacks")) as local:
        local.start_tracker("[tracker]\nmetrics = '127.0.0.1:0'\n")
        yield local


@pytest.fixture(scope="module")
def node(local):
    return local.start_daemon("a", SMALL_CACHE_WITH_METRICS)


@pytest.fixture
def client(node):
    with Client(node.socket) as client:
        yield client


def file_of(path):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(b"content")
    return path


@pytest.fixture
def huge(tmp_path):
    return too_large(file_of(tmp_path / "directory" / "huge"))


@contextmanager
def counting(node, **expected):
    """Assert that the block adds exactly these fallbacks."""

    def counted():
        return Counter(node.status()["node"]["fallbacks"])

    before = counted()
    yield
    # The daemon reads this after all earlier reports, so none can arrive after the comparison.
    Connections(os.fsencode(node.socket)).report_fallbacks(["a reason of a later version"])
    wait_until(lambda: counted()["other"] > before["other"], PATIENCE_S, "the last report")
    assert counted() - before == {**expected, "other": 1}


def test_copies_and_errors_are_not_fallbacks(node, client, tmp_path):
    source = file_of(tmp_path / "directory" / "small")
    with counting(node):
        with client.hold(source) as copy:  # its first request misses
            assert client.get(copy).hit
        assert client.get(client.get(source.parent)).cached
        assert not client.get(tmp_path / "missing").usable


@pytest.mark.parametrize(
    "call",
    [
        pytest.param(lambda client, huge: client.get(huge), id="file"),
        pytest.param(lambda client, huge: client.get(huge.parent), id="directory"),
        pytest.param(lambda client, huge: client.hold(huge).answer, id="hold"),
        pytest.param(lambda client, huge: next(client.iter_files([huge])), id="stream"),
    ],
)
def test_a_call_with_several_requests_counts_once(node, client, huge, call):
    with counting(node, no_space=1):
        assert call(client, huge).startswith(str(huge.parent))


def test_a_batch_counts_each_of_its_fallbacks(node, huge, tmp_path):
    async def get_many():
        async with aio.Client(node.socket) as client:
            return await client.get_many([huge, file_of(tmp_path / "small"), huge])

    with counting(node, no_space=2):
        answers = asyncio.run(get_many())

    assert [each.reason_code for each in answers] == ["no_space", "", "no_space"]


@pytest.mark.parametrize("options", [[], ["--all-or-nothing"]])
def test_a_bundle_with_a_member_that_does_not_fit_counts_once(node, huge, tmp_path, options):
    bundle = tmp_path / "files.bundle"
    bundle.write_text(f"{file_of(tmp_path / 'small')}\n{huge}\n")
    with counting(node, no_space=1):
        assert node.run("get", "--strict", *options, bundle).returncode == 3


def test_an_environment_counts_once(node, client, huge, tmp_path):
    with counting(node, uncacheable=1, no_space=1, copy_unusable=1):
        assert client.env(huge.parent).reason_code == "uncacheable"
        file_of(huge.parent / "pyvenv.cfg")
        assert client.env(huge.parent).reason_code == "no_space"
        without_python = file_of(tmp_path / "venv" / "pyvenv.cfg").parent
        assert client.env(without_python).reason_code == "copy_unusable"


def test_an_archive_that_is_not_extracted_is_an_error(node, client, huge):
    with counting(node), pytest.raises(NotCached):
        client.extract(huge)


def test_a_request_that_is_retried_counts_once(node, client):
    with counting(node, uncacheable=1):
        assert client.get("/proc/version").reason_code == "uncacheable"


def test_the_daemon_counts_a_timeout(node, client, tmp_path):
    with counting(node, timeout=1):
        assert not client.get(file_of(tmp_path / "source"), timeout_s=0).cached


def test_a_suspended_daemon_learns_of_the_timeouts_later(node, client, tmp_path, monkeypatch):
    monkeypatch.setattr(messages, "GRACE_S", 0.0)
    monkeypatch.setattr("swarmcache.directories.client.session.GRACE_S", 0.0)
    sources = [file_of(tmp_path / "directory" / str(number)) for number in range(100)]
    with counting(node, timeout=101):
        os.kill(node.process.pid, signal.SIGSTOP)
        try:
            client.get_many([*sources, sources[0].parent], timeout_s=0.1)
        finally:
            os.kill(node.process.pid, signal.SIGCONT)


def test_a_report_does_not_wait_for_a_daemon_with_a_full_backlog(tmp_path_factory, monkeypatch):
    monkeypatch.setattr("swarmcache.engine.client.local_socket.SEND_MAX_S", 3600)
    path = os.fsencode(tmp_path_factory.mktemp("run") / "daemon.sock")
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(path)
        listener.listen(0)
        for _ in range(3):
            Connections(path).report_fallbacks(["timeout"])


def test_the_counts_reach_the_tracker_and_the_metrics(local, node, client, huge, tmp_path):
    source = file_of(tmp_path / "source")
    before = node.status()["node"]["get_durations"]
    client.get(source)
    client.get_many([source] * 3)
    client.get(huge)

    def exported(server, name):
        found = figures(server)
        return {code: found[f"swarmcache_{name}_total {code}"] for code in REASON_CODES}

    def agree():
        own = node.status()["node"]
        return (
            exported(node, "fallbacks") == own["fallbacks"]
            and exported(local.tracker, "cluster_fallbacks") == own["fallbacks"]
            and figures(local.tracker)["swarmcache_cluster_hit_bytes_total"] == own["hit_bytes"]
            and own["fallbacks"]["no_space"]
        )

    wait_until(agree, PATIENCE_S, "the same counts everywhere")
    found = figures(node)
    assert {
        outcome: found[f"swarmcache_get_duration_seconds_count {outcome}"] - each["counts"][-1]
        for outcome, each in before.items()
    } == {"hit": 3, "miss": 1, "fallback": 1}
