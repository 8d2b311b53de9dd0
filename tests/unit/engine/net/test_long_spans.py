"""Spans of several sections, from a real server into a real partial file."""

import asyncio
import os
import socket
import threading
import time
from contextlib import ExitStack, closing
from functools import partial as bind
from pathlib import Path
from random import Random
from types import SimpleNamespace
from unittest import mock

import pytest

from swarmcache.chunks import ChunkLayout, chunk_digests
from swarmcache.engine.daemon.transfers.chunk_io import SpanWriter
from swarmcache.engine.logic.node.events import FetchChunk
from swarmcache.engine.logic.node.torrenting import upload_slots
from swarmcache.engine.logic.node.torrenting.spans import LONG_SPAN_PLANNED_S
from swarmcache.engine.net import chunk_client, chunk_connections, chunk_server, source_bytes
from swarmcache.engine.net.chunk_client import FetchCut, Section
from swarmcache.engine.net.chunk_connections import Timeout
from swarmcache.engine.net.data import ChunkRequest
from swarmcache.engine.wire.control import NodeAddress
from swarmcache.errors import ChunkAbsent, ChunkCorrupt, DiskHangs, NoSpace, PeerUnavailable
from swarmcache.system.service.executor import current_call
from tests.support.directories.cached_trees import open_cache
from tests.support.disk_helpers import ME, a_file
from tests.support.engine.wire.data_plane import CHUNK_BYTES, Source, fetching, serving
from tests.support.engine.wire.keys import keys
from tests.support.relay import Relay

__all__ = ["open_cache"]  # fixture

CHUNKS = 12
FILE, DATA = a_file(CHUNKS * CHUNK_BYTES - 1234)
LAYOUT = ChunkLayout(len(DATA), CHUNK_BYTES)
DIGESTS = chunk_digests(CHUNK_BYTES, memoryview(DATA))
PATIENCE_S = 20


@pytest.fixture(params=["off", "require"])
def keyring(request):
    return keys(request.param)


@pytest.fixture
def partial(open_cache):
    with closing(open_cache().begin(FILE, CHUNK_BYTES)) as partial:
        yield partial


@pytest.fixture
def holder(tmp_path, keyring):
    """``holder(data)`` is a server whose copy has these bytes."""

    def serve(data=DATA, layout=LAYOUT, **options):
        (tmp_path / "copy").write_bytes(data)
        return serving(lambda _: Source(tmp_path / "copy", layout), keyring=keyring, **options)

    return serve


def fetch(fetcher, peer, partial, first=0, count=CHUNKS, *, section_chunks=2, **options):
    """Fetch a span as the daemon does. ``before(number)`` is called before a section is written."""
    before, pipeline = options.get("before", int), options.get("pipeline", 0)
    timeouts = (PATIENCE_S, PATIENCE_S)
    digests = DIGESTS[32 * first : 32 * (first + count)]
    span = (FILE.version_id, first, LAYOUT.span_bytes(first, count), digests, NodeAddress("a:1", 2))
    writer = SpanWriter(partial, FetchChunk(*span, 0, *timeouts, 0, section_chunks * CHUNK_BYTES))

    def write(section, data):
        before(writer.sections.index(section))
        writer.write(section, data)

    sections = [Section(it.length_bytes, it.digests, bind(write, it)) for it in writer.sections]
    request = ChunkRequest(FILE.version_id, first, 0, count)
    callbacks = {
        "digest_of": writer.digests_of,
        "on_cut": writer.drop_last,
        "on_progress": options.get("on_progress"),
    }
    future = fetcher.fetch(peer, pipeline, request, sections, *timeouts, **callbacks)
    return asyncio.wrap_future(future)


def published(partial):
    assert b"".join(partial.manifest().digests) == DIGESTS
    return Path(partial.publish([ME])[ME.uid]).read_bytes()


def served_chunks(partial):
    return list(filter(partial.has, range(CHUNKS)))


@pytest.mark.parametrize("seed", range(8))
async def test_pipelined_spans_arrive_in_sections_of_any_size(seed, holder, keyring, partial):
    rng = Random(seed)
    starts = [0, *sorted(rng.sample(range(1, CHUNKS), rng.randrange(3)))]
    async with holder() as peer:
        with fetching(keyring, threads=rng.choice([1, 4])) as fetcher:
            spans = [
                fetch(fetcher, peer, partial, first, end - first, section_chunks=rng.randint(1, 5))
                for first, end in zip(starts, [*starts[1:], CHUNKS], strict=True)
            ]
            await asyncio.gather(*spans)

    assert published(partial) == DATA


async def test_a_span_needs_only_the_buffer_of_a_section(holder, keyring, partial):
    async with holder() as peer:
        with fetching(keyring, threads=1) as fetcher:
            await fetch(fetcher, peer, partial)

            assert fetcher._buffers.mapped_bytes == 2 * CHUNK_BYTES


@pytest.mark.parametrize("chunk", [0, 5, 9])
async def test_a_corrupt_section_is_not_written_and_fails_its_span(chunk, holder, keyring, partial):
    at = chunk * CHUNK_BYTES
    async with holder(DATA[:at] + b"corrupted" + DATA[at + 9 :]) as peer:
        with fetching(keyring) as fetcher:
            corrupt = fetch(fetcher, peer, partial, 0, 10)
            await fetch(fetcher, peer, partial, 10, 2)
            with pytest.raises(ChunkCorrupt):
                await corrupt

    assert served_chunks(partial) == [10, 11]
    assert b"corrupted" not in os.pread(partial.file.fd, len(DATA), 0)


async def test_a_peer_that_fails_after_a_corrupt_section_counts_as_corrupt(
    holder, keyring, partial
):
    async with holder(bytes(5 * CHUNK_BYTES)) as peer:
        with fetching(keyring, threads=1) as fetcher, pytest.raises(ChunkCorrupt):
            await fetch(fetcher, peer, partial)


async def test_a_span_that_fails_half_way_can_be_fetched_again(holder, keyring, partial):
    with fetching(keyring) as fetcher:
        async with holder(DATA[: 7 * CHUNK_BYTES]) as truncated:
            with pytest.raises(PeerUnavailable):
                await fetch(fetcher, truncated, partial)
        assert not served_chunks(partial)

        async with holder() as peer:
            await fetch(fetcher, peer, partial)

    assert published(partial) == DATA


async def test_a_refused_span_leaves_the_pipeline_usable(holder, keyring, partial):
    async with holder(layout=ChunkLayout(4 * CHUNK_BYTES, CHUNK_BYTES)) as peer:
        with fetching(keyring) as fetcher:
            refused = fetch(fetcher, peer, partial, 4, 8)
            await fetch(fetcher, peer, partial, 0, 4)
            with pytest.raises(ChunkAbsent):
                await refused

    assert served_chunks(partial) == [0, 1, 2, 3]


async def test_a_new_connection_brings_only_the_rest_of_a_span(holder, keyring, partial):
    written, uploaded = [], []
    async with holder(uploaded=uploaded) as peer:
        with Relay(peer) as relay, fetching(keyring) as fetcher:
            relay.damage("closed", 11 * CHUNK_BYTES // 2, 100)
            cut = fetch(fetcher, relay.address, partial, 0, 10, before=written.append)
            await asyncio.gather(cut, fetch(fetcher, relay.address, partial, 10, 2))

    assert sorted(written) == [0, 1, 2, 3, 4]
    assert 6 * CHUNK_BYTES in [size_bytes for _, size_bytes, _ in uploaded]
    assert published(partial) == DATA


async def test_a_slow_local_disk_is_no_timeout_of_the_peer(holder, keyring, partial, monkeypatch):
    waits_s = []
    clock = SimpleNamespace(monotonic=lambda: time.monotonic() + sum(waits_s))
    monkeypatch.setattr(chunk_connections, "time", clock)

    async with holder() as peer:
        with fetching(keyring, threads=1) as fetcher:
            await fetch(fetcher, peer, partial, before=lambda _: waits_s.append(2 * PATIENCE_S))

    assert published(partial) == DATA


@pytest.mark.parametrize("wake_up", [Timeout.moved, Timeout.left_s])
def test_only_the_wait_for_the_peer_makes_a_request_late(wake_up, monkeypatch):
    waits_s, on_late = [], mock.Mock()
    monkeypatch.setattr(chunk_connections, "time", SimpleNamespace(monotonic=lambda: sum(waits_s)))
    timeout = Timeout(PATIENCE_S, PATIENCE_S, on_late=on_late)
    calls = []

    for _ in range(4):
        timeout.pause()
        waits_s.append(PATIENCE_S)
        timeout.resume()
        waits_s.append(0.4 * LONG_SPAN_PLANNED_S)
        wake_up(timeout)
        calls.append(on_late.call_count)

    assert calls == [0, 0, 1, 1]


async def test_a_written_section_is_progress(holder, keyring, partial, monkeypatch):
    steps = []
    clock = SimpleNamespace(monotonic=lambda: PATIENCE_S * steps.count("write"))
    for module in (chunk_client, chunk_connections):
        monkeypatch.setattr(module, "time", clock)
    options = {"before": lambda _: steps.append("write"), "on_progress": bind(steps.append, "told")}

    async with holder() as peer:
        with fetching(keyring, threads=1) as fetcher:
            await fetch(fetcher, peer, partial, **options)

    assert steps == ["write", "told"] * 6


async def test_a_written_section_is_progress_for_a_span_that_awaits_the_disk(
    holder, keyring, partial, monkeypatch
):
    writes, reached, told = [], threading.Event(), threading.Event()
    clock = SimpleNamespace(monotonic=lambda: PATIENCE_S / 2 * min(len(writes), 1))
    for module in (chunk_client, chunk_connections):
        monkeypatch.setattr(module, "time", clock)

    def wait_until_told(_):
        reached.set()
        assert told.wait(PATIENCE_S)

    async with holder() as peer:
        with fetching(keyring, threads=1) as fetcher:
            options = {"before": wait_until_told, "on_progress": told.set}
            waiting = fetch(fetcher, peer, partial, 0, 2, **options)
            await asyncio.to_thread(reached.wait, PATIENCE_S)
            await fetch(fetcher, peer, partial, 2, 2, pipeline=1, before=writes.append)
            await waiting

    assert served_chunks(partial) == [0, 1, 2, 3]


async def test_an_ended_span_gets_no_further_progress(holder, keyring, partial, monkeypatch):
    writes, on_progress = [], mock.Mock()
    clock = SimpleNamespace(monotonic=lambda: PATIENCE_S / 2 * len(writes))
    for module in (chunk_client, chunk_connections):
        monkeypatch.setattr(module, "time", clock)
    both = threading.Barrier(2, timeout=PATIENCE_S)
    ended = threading.Event()

    def write_later(number):
        both.wait()
        ended.wait(PATIENCE_S)
        writes.append(number)

    async with holder() as peer:
        with fetching(keyring, threads=1) as fetcher:
            later = fetch(fetcher, peer, partial, 2, 2, pipeline=1, before=write_later)
            options = {"before": lambda _: both.wait(), "on_progress": on_progress}
            await fetch(fetcher, peer, partial, 0, 2, **options)
            ended.set()
            await later

    on_progress.assert_not_called()


@pytest.mark.parametrize("queue_is_full", [False, True], ids=["silent", "no connection"])
async def test_a_peer_that_does_not_answer_is_late_long_before_its_timeout(keyring, queue_is_full):
    late = threading.Event()
    request = ChunkRequest(FILE.version_id, 0, 0, 1)
    sections = [Section(CHUNK_BYTES, DIGESTS[:32], print)]

    with ExitStack() as stack:
        fetcher = stack.enter_context(fetching(keyring, threads=1))
        server = stack.enter_context(socket.create_server(("127.0.0.1", 0), backlog=0))
        if queue_is_full:
            stack.enter_context(socket.create_connection(server.getsockname()))

        fetcher.fetch(server.getsockname(), 0, request, sections, 1000, 1000, on_late=late.set)

        assert await asyncio.to_thread(late.wait, PATIENCE_S)


async def fetch_and_cut(fetcher, peer, partial, section):
    """Request chunks 0-7 and 8-11, and cut their pipeline while that section awaits its write.

    With one thread, the next section is then the last. Returns the outcomes of both spans.
    """
    reached, released = threading.Event(), threading.Event()

    def pause(number):
        if number == section:
            reached.set()
            released.wait(PATIENCE_S)

    spans = [fetch(fetcher, peer, partial, 0, 8, before=pause), fetch(fetcher, peer, partial, 8, 4)]
    await asyncio.to_thread(reached.wait, PATIENCE_S)
    fetcher.cut(peer, FILE.version_id, 0)
    released.set()
    return await asyncio.gather(*spans, return_exceptions=True)


@pytest.mark.parametrize(
    ("section", "kept", "chunks"),
    [(0, [2, 0], 4), (1, [3, 0], 6), (2, ["all", 0], 8), (3, ["all", 1], 10)],
)
async def test_a_cut_keeps_the_written_sections_and_ends_the_later_requests(
    section, kept, chunks, holder, keyring, partial
):
    async with holder() as peer:
        with fetching(keyring, threads=1) as fetcher:
            outcomes = await fetch_and_cut(fetcher, peer, partial, section)
            assert served_chunks(partial) == list(range(chunks))
            assert not fetcher._pool._in_use

            await fetch(fetcher, peer, partial, chunks, CHUNKS - chunks, section_chunks=1)

    assert [each.sections if isinstance(each, FetchCut) else "all" for each in outcomes] == kept
    assert published(partial) == DATA


@pytest.mark.parametrize("chunk", [0, 2, 4])
async def test_a_cut_keeps_nothing_of_a_corrupt_span(chunk, holder, keyring, partial):
    at = chunk * CHUNK_BYTES
    async with holder(DATA[:at] + b"corrupted" + DATA[at + 9 :]) as peer:
        with fetching(keyring, threads=1) as fetcher:
            corrupt, _ = await fetch_and_cut(fetcher, peer, partial, 0 if chunk == 2 else 1)

    assert isinstance(corrupt, ChunkCorrupt)
    assert not served_chunks(partial)


@pytest.mark.parametrize("threads", [1, 4])
async def test_a_span_that_is_cut_before_its_first_byte_still_brings_a_section(
    threads, tmp_path, keyring, partial
):
    (tmp_path / "copy").write_bytes(DATA)
    released = threading.Event()

    def open_late(_):
        released.wait(PATIENCE_S)
        return Source(tmp_path / "copy", LAYOUT)

    async with serving(open_late, keyring=keyring) as peer:
        with fetching(keyring, threads=threads) as fetcher:
            span = fetch(fetcher, peer, partial)
            fetcher.cut(peer, FILE.version_id, 0)
            released.set()
            with pytest.raises(FetchCut):
                await span

    assert served_chunks(partial) == [0, 1]


async def test_a_failed_span_ends_only_after_its_last_write(holder, keyring, partial):
    last_began, released = threading.Event(), threading.Event()

    def before(number):
        if number == 0:
            raise NoSpace("the disk is full")
        last_began.set()
        released.wait(PATIENCE_S)

    async with holder() as peer:
        with fetching(keyring, threads=1) as fetcher:
            span = fetch(fetcher, peer, partial, 0, 4, before=before)
            await asyncio.to_thread(last_began.wait, PATIENCE_S)
            had_ended = span.done()
            released.set()
            with pytest.raises(NoSpace):
                await span

    assert not had_ended


async def test_a_write_that_hangs_blocks_no_later_span(holder, keyring, partial):
    released = threading.Event()

    def hang(number):
        if number == 1:
            current_call().abandon(DiskHangs("the disk hangs"))
            released.wait(PATIENCE_S)

    async with holder() as peer:
        with fetching(keyring, threads=1) as fetcher:
            hung = fetch(fetcher, peer, partial, 0, 8, before=hang)
            await fetch(fetcher, peer, partial, 8, 4)
            with pytest.raises(DiskHangs):
                await hung
            released.set()

    assert served_chunks(partial) == [8, 9, 10, 11]


async def test_a_duplicate_may_go_on_after_the_file_is_published(holder, keyring, partial):
    half_way, released = threading.Event(), threading.Event()

    def pause(number):
        if number == 3:
            half_way.set()
            released.wait(PATIENCE_S)

    async with holder() as peer:
        with fetching(keyring, threads=1) as fetcher:
            late = fetch(fetcher, peer, partial, before=pause)
            await asyncio.to_thread(half_way.wait, PATIENCE_S)
            await fetch(fetcher, peer, partial, pipeline=1)
            assert published(partial) == DATA
            released.set()
            await late


def test_the_file_may_be_published_during_the_last_write_of_a_duplicate(partial, monkeypatch):
    span = (FILE.version_id, 0, len(DATA), DIGESTS, NodeAddress("a:1", 2))
    request = FetchChunk(*span, 0, PATIENCE_S, PATIENCE_S, 0, CHUNKS * CHUNK_BYTES)
    winner, duplicate = SpanWriter(partial, request), SpanWriter(partial, request)
    (section,) = winner.sections
    contents = []

    def let_the_winner_finish(*_):
        monkeypatch.undo()
        winner.write(section, memoryview(DATA))
        contents.append(published(partial))

    monkeypatch.setattr(partial, "write_piece", let_the_winner_finish)
    duplicate.write(section, memoryview(DATA))

    assert contents == [DATA]


async def test_the_timing_of_a_span_lies_within_its_duration(holder, keyring, partial):
    write_s = 0.01
    async with holder() as peer:
        with fetching(keyring, threads=1) as fetcher:
            began_s = time.monotonic()
            timing = await fetch(fetcher, peer, partial, before=lambda _: time.sleep(write_s))
            elapsed_s = time.monotonic() - began_s

    assert write_s <= timing.turnaround_s < elapsed_s
    assert 0 < timing.receive_s < elapsed_s


async def test_a_holder_reads_ahead_in_steps_and_reports_a_wait_between_them(
    holder, keyring, partial, monkeypatch
):
    steps, reported = [], threading.Event()

    def slow_disk(_source, offset_bytes, size_bytes):
        reported.clear()
        steps.append((offset_bytes, size_bytes, reported.wait(PATIENCE_S / 4)))

    monkeypatch.setattr(source_bytes, "READ_AHEAD_MAX_BYTES", 4 * CHUNK_BYTES)
    monkeypatch.setattr(source_bytes, "read_range_ahead", slow_disk)
    for module in (chunk_server, upload_slots):
        monkeypatch.setattr(module, "DELAYED_S", 0.01)

    async with holder(on_delayed=lambda *_: reported.set()) as peer:
        with fetching(keyring) as fetcher:
            await fetch(fetcher, peer, partial, 1, 9)

    expected = [(1, 4), (5, 4), (9, 1)]
    assert steps == [(first * CHUNK_BYTES, count * CHUNK_BYTES, True) for first, count in expected]
