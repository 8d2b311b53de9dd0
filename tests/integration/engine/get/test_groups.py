"""The files of one request travel as groups, with real daemons."""

import os
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from random import Random
from types import SimpleNamespace

import pytest

from swarmcache import Client
from swarmcache.errors import ReasonCode
from testbed.box import wait_until
from tests.support.descriptors import open_descriptors
from tests.support.local_daemons import PACKAGE_PARENT, LocalDaemons

pytestmark = pytest.mark.slow

COUNT = 20
# Reads wait while the file "pause" exists, and fail for sources named "bad". Uploads are corrupt
# while "corrupt" exists. Every download of its own is logged.
DAEMON = """
import errno, os, sys, time
sys.path.insert(0, {parent!r})
from swarmcache import disk
from swarmcache.engine.logic.node import leases
from swarmcache.engine.daemon.sources import reader as source_reader
from swarmcache.engine.net.source_bytes import SpanSource

leases.HUNG_S = 3600.0  # a pause must not end a group
pread, begin, read = source_reader._pread, disk.Cache.begin, SpanSource.read

def faulty_pread(fd, *arguments):
    while os.path.exists({top!r} + "/pause"):
        time.sleep(0.02)
    if os.readlink(f"/proc/self/fd/{{fd}}").endswith("/bad"):
        raise OSError(errno.EIO, os.strerror(errno.EIO))
    return pread(fd, *arguments)

def logged_begin(cache, version, *arguments, **options):
    if b"/.swarmcache" not in version.path:
        with open({top!r} + "/singles", "ab") as log:
            log.write(version.path + b"\\n")
    return begin(cache, version, *arguments, **options)

def faulty_read(span, sent_bytes, into):
    if os.path.exists({top!r} + "/corrupt"):
        return memoryview(bytes(len(into)))
    return read(span, sent_bytes, into)

source_reader._pread, disk.Cache.begin, SpanSource.read = faulty_pread, logged_begin, faulty_read
from swarmcache.cli import main
sys.exit(main())
"""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    top = tmp_path_factory.mktemp("groups")
    settings = f'[file_servers.nfs]\npaths = ["{top}/sources"]\n'
    command = [sys.executable, "-c", DAEMON.format(parent=str(PACKAGE_PARENT), top=str(top))]
    with LocalDaemons(top) as daemons:
        daemons.start_tracker(settings)
        nodes = [daemons.start_daemon(name, settings, command=command) for name in "abc"]
        with (
            Client(nodes[0].socket) as a,
            Client(nodes[1].socket) as b,
            Client(nodes[2].socket) as c,
        ):
            yield SimpleNamespace(top=top, nodes=nodes, a=a, b=b, c=c)


@pytest.fixture
def make(cluster, request):
    """Makes files of about these sizes in a new directory, and returns their paths."""
    (cluster.top / "singles").write_bytes(b"")
    directory, rng = cluster.top / "sources" / request.node.name, Random(1)
    directory.mkdir(parents=True)

    def make(*sizes_bytes):
        paths = [directory / f"{number:02}" for number in range(COUNT)]
        for number, path in enumerate(paths):
            path.write_bytes(rng.randbytes(sizes_bytes[number % len(sizes_bytes)] + number))
        paths[1].chmod(0o755)
        return paths

    yield make
    for flag in ("pause", "corrupt"):
        (cluster.top / flag).unlink(missing_ok=True)


def singles(cluster):
    return (cluster.top / "singles").read_text().splitlines()


def total_bytes(paths):
    return sum(path.stat().st_size for path in paths)


def assert_equal(copies, paths):
    for copy, path in zip(map(Path, copies), paths, strict=True):
        assert copy != path
        assert copy.read_bytes() == path.read_bytes()
        assert copy.stat().st_mtime_ns == path.stat().st_mtime_ns
        assert os.access(copy, os.X_OK) == os.access(path, os.X_OK)


@pytest.mark.smoke
def test_a_crowd_reads_a_directory_once_and_downloads_no_file_singly(cluster, make):
    paths = make(1_100_000)
    clients = (cluster.a, cluster.b, cluster.c)

    with ThreadPoolExecutor() as threads:
        answers = list(threads.map(lambda it: it.get(paths[0].parent, strict=True), clients))

    for answer in answers:
        assert_equal([Path(answer, path.name) for path in paths], paths)
    assert sum(answer.from_file_server_bytes for answer in answers) == total_bytes(paths)
    assert sum(answer.from_peers_bytes for answer in answers) == 2 * total_bytes(paths)
    assert not singles(cluster)


def test_the_files_of_a_group_are_ordinary_replicas(cluster, make):
    paths = make(1, 70_000, 262_144 - 2, 700_000)

    cold = cluster.a.get_many(paths, strict=True)
    other_list = cluster.b.get_many(paths[3:], strict=True)
    assert not singles(cluster)
    alone = cluster.c.get(paths[3], strict=True)

    assert_equal([*cold, *other_list, alone], [*paths, *paths[3:], paths[3]])
    assert [each.from_file_server_bytes for each in cold] == [it.stat().st_size for it in paths]
    assert sum(each.from_peers_bytes for each in other_list) == total_bytes(paths[3:])
    assert alone.from_peers_bytes == paths[3].stat().st_size
    assert cluster.nodes[1].run("verify", paths[0].parent).returncode == 0


@pytest.mark.parametrize(("size_bytes", "files_per_chunk"), [(1000, COUNT), (300_000, 1)])
def test_one_unreadable_file_does_not_fail_the_others(cluster, make, size_bytes, files_per_chunk):
    paths = make(size_bytes)
    bad = paths.pop().rename(paths[0].with_name("bad"))

    *answers, failed = cluster.c.get_many([*paths, bad], timeout_s=60)

    assert_equal(answers, paths)
    assert not failed.cached
    assert "Input/output error" in failed.reason
    its_chunk = [*paths, bad][-files_per_chunk:]
    assert sorted(singles(cluster)) == list(map(str, its_chunk)), "a sound chunk is read again"


def test_a_file_that_changes_during_the_read_is_cached_as_it_is_afterwards(cluster, make):
    paths = make(1000)
    (cluster.top / "pause").touch()

    with ThreadPoolExecutor() as threads:
        answers = threads.submit(cluster.a.get_many, paths, strict=True)
        wait_until(lambda: cluster.a.status()["node"]["downloads"], 30, "the group")
        paths[5].write_bytes(paths[5].read_bytes()[::-1])
        (cluster.top / "pause").unlink()

        assert_equal(answers.result(60), paths)
    assert len(cluster.nodes[0].listed(paths[5])) == 1, "the new bytes are the old version too"


def test_a_job_sees_what_it_waits_for_and_another_joins_it(cluster, make):
    paths, reports = make(300_000), []
    (cluster.top / "pause").touch()

    with ThreadPoolExecutor() as threads:
        answers = threads.submit(cluster.a.get_many, paths, strict=True, on_progress=reports.append)
        wait_until(lambda: any("file server" in it.waiting_for for it in reports), 30, "a report")
        joined = []
        one = threads.submit(cluster.a.get, paths[7], strict=True, on_progress=joined.append)
        wait_until(lambda: any(it.joined for it in joined), 30, "the second job")
        assert b"being fetched" in cluster.nodes[0].run("pin", paths[9]).stderr
        (cluster.top / "pause").unlink()

        assert_equal([*answers.result(60), one.result(60)], [*paths, paths[7]])
    final = {report.index: report.from_file_server_bytes for report in reports}
    assert sum(final.values()) == total_bytes(paths)
    assert not singles(cluster)


def test_a_group_continues_after_a_timeout_and_then_closes_its_sources(cluster, make):
    paths, node = make(300_000), cluster.nodes[0]
    (cluster.top / "pause").touch()

    answers = cluster.a.get_many(paths, timeout_s=2.0)
    (cluster.top / "pause").unlink()

    assert {answer.reason_code for answer in answers} == {ReasonCode.TIMEOUT}
    assert "waiting for the file server" in answers[0].reason
    wait_until(lambda: not node.status()["node"]["downloads"], 30, "the group to end")
    assert all(answer.hit for answer in cluster.a.get_many(paths))

    def sources_are_closed():
        return not any("/sources/" in it for it in open_descriptors(node.process.pid).values())

    wait_until(sources_are_closed, 30, "the sources to be closed")


@pytest.mark.parametrize("cause", ["interruption", "rm"])
def test_an_unwanted_group_ends_and_closes_its_sources(cluster, make, cause):
    paths, node = make(300_000), cluster.nodes[0]

    def downloads():
        return node.status()["node"]["downloads"]

    def interrupt(_):
        if downloads():
            raise KeyboardInterrupt

    def sources_are_closed():
        return not any("/sources/" in it for it in open_descriptors(node.process.pid).values())

    (cluster.top / "pause").touch()
    with ThreadPoolExecutor(1) as threads:
        if cause == "rm":
            cluster.a.get_many(paths, timeout_s=1.0)
            threads.submit(node.run, "rm", os.path.dirname(paths[0]))
        else:
            with pytest.raises(KeyboardInterrupt):
                cluster.a.get_many(paths, on_progress=interrupt)
        wait_until(lambda: not downloads(), 30, "the group to end")
        (cluster.top / "pause").unlink()

    wait_until(sources_are_closed, 30, "the sources to be closed")
    assert not all(answer.hit for answer in cluster.a.get_many(paths, strict=True))


def test_corrupt_data_of_a_peer_is_not_stored(cluster, make):
    """The last test, since the peer is distrusted afterwards."""
    paths = make(300_000)
    cluster.a.get_many(paths, strict=True)
    (cluster.top / "corrupt").touch()

    answers = cluster.b.get_many(paths, strict=True)

    assert_equal(answers, paths)
    assert sum(answer.from_file_server_bytes for answer in answers) == total_bytes(paths)
