"""Offers of several tiny files, to a real daemon."""

import os
import threading
from contextlib import ExitStack, closing
from pathlib import Path
from types import SimpleNamespace

import pytest
from blake3 import blake3

from swarmcache.chunks import CHUNK_SIZE_MIN_BYTES
from swarmcache.disk import Cache
from swarmcache.engine.client import cache_client
from swarmcache.engine.client.daemon_client import BaseClient
from swarmcache.engine.client.files.exchanges import TINY_FILE_MAX_BYTES
from swarmcache.engine.store.space import UserLimits
from swarmcache.engine.wire.local import (
    LINE_MAX_BYTES,
    OFFERS_MAX,
    OFFERS_MAX_BYTES,
    OfferReplicas,
    decode_offer_answer,
    decode_request,
    encode_request,
)
from swarmcache.errors import NoSpace
from swarmcache.writeback.copy import copy_files
from swarmcache.writeback.daemon import replica_batch
from swarmcache.writeback.daemon.replica_batch import ReplicaBatches, _File
from swarmcache.writeback.replica import WaitingOffers
from tests.support.disk_helpers import ME, a_file, write
from tests.support.local_daemons import LocalDaemons
from tests.support.overlap import Overlap

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def clients(tmp_path_factory):
    """Those of the writing node and of a peer."""
    settings = f'[file_servers.results]\npaths = ["{tmp_path_factory.getbasetemp()}"]\n'
    with LocalDaemons(tmp_path_factory.mktemp("daemons")) as local, ExitStack() as stack:
        local.start_tracker()
        nodes = [local.start_daemon(name, settings) for name in ("writer", "peer")]
        yield [stack.enter_context(BaseClient(bytes(node.socket))) for node in nodes]


def make_files(directory, count):
    directory.mkdir()
    files = [directory / str(number) for number in range(count)]
    for file in files:
        file.write_text(f"result {file.name}")
    return files


@pytest.mark.parametrize("position", range(3))
@pytest.mark.parametrize("fault", ["only a reader", "changed source", "changed file"])
def test_each_file_of_a_batch_is_checked(clients, tmp_path, fault, position):
    files, sources = make_files(tmp_path / "server", 3), make_files(tmp_path / "local", 3)
    claims = [(blake3(file.read_bytes()).digest(), file.stat().st_mtime_ns) for file in files]
    modes = ["r+b"] * 3
    if fault == "only a reader":
        modes[position] = "rb"
    else:
        changed = (sources if fault == "changed source" else files)[position]
        changed.write_text("replaced")
        os.utime(changed, (1, 1))

    with ExitStack() as stack:
        fds = []
        for file, mode, source in zip(files, modes, sources, strict=True):
            fds.append(stack.enter_context(file.open(mode)).fileno())
            fds.append(stack.enter_context(source.open("rb")).fileno())
        request = encode_request(OfferReplicas(claims))
        (kept,) = cache_client.ask_stream(
            clients[0].connections, request, decode_offer_answer, LINE_MAX_BYTES, fds
        )

    answers = clients[0].get_many(files, strict=True)
    assert kept.indexes == [index for index in range(3) if index != position]
    assert [answer.hit for answer in answers] == [index != position for index in range(3)]
    assert [Path(each).read_text() for each in answers] == [file.read_text() for file in files]


def test_only_the_tiny_files_of_a_batch_are_read_and_all_are_closed(monkeypatch):
    sizes = [0, 1, TINY_FILE_MAX_BYTES, TINY_FILE_MAX_BYTES + 1]
    versions = [a_file(size_bytes)[0] for size_bytes in sizes]
    claims = [(blake3(bytes(each.size_bytes)).digest(), each.mtime_ns) for each in versions]
    closed = []
    connection = SimpleNamespace(credentials=None, close_files_here=closed.extend)
    monkeypatch.setattr(replica_batch, "side_by_side_as", lambda _, *loop: map(*loop))
    monkeypatch.setattr(replica_batch, "written_version", lambda *_: versions.pop(0))
    batches = ReplicaBatches(SimpleNamespace(examiner=None), None)

    with open("/dev/zero", "rb") as zeros:
        fds = [zeros.fileno()] * 2 * len(sizes)
        files = batches._read_and_close(connection, OfferReplicas(claims), fds)

    assert [len(file.data) for file in files] == sizes[1:3]
    assert closed == fds


def test_the_results_of_one_cp_share_requests_and_serve_a_peer(clients, tmp_path, monkeypatch):
    writer, peer = clients
    sources = make_files(tmp_path / "local", 60)
    results = [tmp_path / "server" / source.name for source in sources]
    requests, ask = [], cache_client.ask_stream

    def ask_slowly(connections, request, *args, **options):
        requests.append(type(decode_request(request)))
        Overlap().round_trip()
        return ask(connections, request, *args, **options)

    monkeypatch.setattr(cache_client, "ask_stream", ask_slowly)
    outcomes = copy_files(
        writer, [bytes(tmp_path / "local")], bytes(tmp_path / "server"), recursive=True
    )

    assert [(each.error, each.not_registered) for each in outcomes] == [("", "")] * len(sources)
    assert set(requests) == {OfferReplicas}
    assert len(requests) < len(sources)
    assert all(answer.hit for answer in writer.get_many(results))
    fetched = peer.get_many(results, strict=True)
    assert all(answer.from_peers_bytes for answer in fetched)
    assert [Path(each).read_text() for each in fetched] == [each.read_text() for each in sources]


def test_no_more_than_a_batchs_bytes_are_read():
    version, _ = a_file(TINY_FILE_MAX_BYTES)

    fitting = replica_batch._fitting([version] * OFFERS_MAX)

    assert len(fitting) * TINY_FILE_MAX_BYTES == OFFERS_MAX_BYTES


@pytest.fixture
def requests(monkeypatch):
    """The types of the requests that are sent."""
    types, ask = [], cache_client.ask_stream

    def record(connections, request, *args, **options):
        types.append(type(decode_request(request)))
        return ask(connections, request, *args, **options)

    monkeypatch.setattr(cache_client, "ask_stream", record)
    return types


def cp_tree(client, top):
    source, target = bytes(top / "local") + b"/.", bytes(top / "server")
    outcomes = copy_files(client, [source], target, recursive=True)
    assert {(each.error, each.not_registered) for each in outcomes} == {("", "")}


def test_a_tree_and_its_repetition_are_offered_in_full_batches(clients, tmp_path, requests):
    sources = make_files(tmp_path / "local", OFFERS_MAX + 1)
    (tmp_path / "local/empty").touch()

    for _ in range(2):
        cp_tree(clients[0], tmp_path)

    assert requests == [OfferReplicas] * 4
    results = [tmp_path / "server" / source.name for source in sources]
    assert all(answer.hit for answer in clients[0].get_many(results))


def test_a_list_shares_requests_and_leaves_no_file_open(clients, tmp_path, requests, monkeypatch):
    sources = make_files(tmp_path / "local", 20)
    (tmp_path / "server").mkdir()
    all_added, add, offer = threading.Event(), WaitingOffers.add, WaitingOffers.offer

    def note(offers, written, *fds):
        add(offers, written, *fds)
        added.append(written)
        if len(added) == len(sources):
            all_added.set()

    added = []
    monkeypatch.setattr(WaitingOffers, "add", note)
    monkeypatch.setattr(WaitingOffers, "offer", lambda each: all_added.wait(30) and offer(each))

    outcomes = list(copy_files(clients[0], map(bytes, sources), bytes(tmp_path / "server")))

    assert {(each.error, each.not_registered) for each in outcomes} == {("", "")}
    assert requests == [OfferReplicas]
    assert not [fd for fd in Path("/proc/self/fd").iterdir() if tmp_path in fd.resolve().parents]
    assert all(answer.hit for answer in clients[0].get_many(tmp_path.glob("server/*")))


def test_a_batch_replaces_the_copies_of_older_results(clients, tmp_path, requests):
    sources = make_files(tmp_path / "local", 3)
    results = [tmp_path / "server" / source.name for source in sources]
    cp_tree(clients[0], tmp_path)
    copies = clients[0].get_many(results)
    for source in sources[1:]:
        source.write_text(f"later {source.name}")

    cp_tree(clients[0], tmp_path)

    expected = [source.read_text() for source in sources]
    assert requests == [OfferReplicas] * 2
    assert [Path(copy).read_text() for copy in copies] == expected
    fetched = clients[1].get_many(results, strict=True)
    assert [Path(each).read_text() for each in fetched if each.from_peers_bytes] == expected


def test_a_replica_of_the_same_version_with_other_content_is_not_kept(clients, tmp_path):
    (file,), (source,) = make_files(tmp_path / "server", 1), make_files(tmp_path / "local", 1)
    clients[0].get(file, strict=True)
    source.write_text("result 1")

    with file.open("r+b") as opened, source.open("rb") as local:
        request = OfferReplicas([(blake3(b"result 1").digest(), file.stat().st_mtime_ns)])
        fds = [opened.fileno(), local.fileno()]
        (kept,) = cache_client.ask_stream(
            clients[0].connections,
            encode_request(request),
            decode_offer_answer,
            LINE_MAX_BYTES,
            fds,
        )

    assert kept.indexes == []


@pytest.mark.parametrize("limit", ["of the user", "of a job's disk"])
def test_a_batch_beyond_a_limit_is_not_stored(root, monkeypatch, limit):
    files = [_File(n, *a_file(64 << 10, b"/nfs/%d" % n, n)) for n in range(20)]
    users = UserLimits(lambda _: 1 << 20) if limit == "of the user" else UserLimits()
    limits = {"min_free": lambda _: 0, "max_usage": lambda _: 64 << 20}
    stored = set()

    with closing(Cache.open([root], users=users, **limits)) as cache:
        if limit == "of a job's disk":
            (disk,) = cache.disks.all
            disk.store.hooks.job_start_s = 1.0
            monkeypatch.setattr(disk.account, "room_bytes", lambda: 33 << 20)
        context = SimpleNamespace(cache=cache, chunk_size_bytes=lambda _: CHUNK_SIZE_MIN_BYTES)
        batches = ReplicaBatches(context, None)

        with pytest.raises(NoSpace):
            batches._store(files, ME, stored)
        batches._store(files[:2], ME, stored)

    assert stored == {file.version.version_id for file in files[:2]}


@pytest.fixture
def cache(root):
    with closing(Cache.open([root], min_free=lambda _: 0, max_usage=lambda _: 64 << 20)) as cache:
        yield cache


def batches_on(cache):
    context = SimpleNamespace(cache=cache, chunk_size_bytes=lambda _: CHUNK_SIZE_MIN_BYTES)
    return ReplicaBatches(context, None)


def results(seed):
    """Three files. Each seed gives other versions at the same paths."""
    return [_File(n, *a_file(100, b"/nfs/%d" % n, 10 * seed + n)) for n in range(3)]


def store(cache, files):
    """Returns those that count as stored."""
    stored = set()
    batches_on(cache)._store(files, ME, stored)
    return [file for file in files if file.version.version_id in stored]


def first_arguments(monkeypatch, method):
    """A list of what a method of the cache gets from now on."""
    seen, call = [], getattr(Cache, method)

    def record(cache, first, *args, **options):
        seen.append(first)
        return call(cache, first, *args, **options)

    monkeypatch.setattr(Cache, method, record)
    return seen


@pytest.mark.parametrize("position", range(3))
def test_looking_up_a_batch_asks_only_for_known_paths(cache, monkeypatch, position):
    files = results(1)
    store(cache, [results(0)[position]])
    asked = first_arguments(monkeypatch, "lookup_many")

    present, missing = batches_on(cache)._look_up(files, ME)

    assert (present, set(missing)) == ([], set(files))
    assert asked == [[files[position].version]]


@pytest.mark.parametrize("older", [[0], [1], [2], [0, 1, 2]])
def test_storing_a_batch_takes_singly_only_what_has_an_older_copy(cache, monkeypatch, older):
    files = results(1)
    store(cache, [results(0)[n] for n in older])
    singly, together = (first_arguments(monkeypatch, name) for name in ("begin", "begin_batch"))

    assert store(cache, files) == files

    copies = cache.lookup_many([file.version for file in files], ME)
    assert [Path(os.fsdecode(copy)).read_bytes() for copy in copies] == [f.data for f in files]
    assert singly == [files[n].version for n in older]
    new = [file.version for file in files if file.index not in older]
    assert together == ([new] if new else [])


@pytest.mark.parametrize("position", range(3))
def test_storing_a_batch_leaves_out_what_a_download_has_begun(cache, position):
    files = results(0)
    begun = files[position]
    with closing(cache.begin(begun.version, CHUNK_SIZE_MIN_BYTES)) as partial:
        write(partial, begun.data, 0)

    assert store(cache, files) == [file for file in files if file is not begun]
