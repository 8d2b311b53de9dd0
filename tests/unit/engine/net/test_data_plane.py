"""The data plane over loopback sockets, against correct and faulty peers."""

from __future__ import annotations

import asyncio
import concurrent.futures
import errno
import mmap
import os
import random
import socket
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from types import NoneType, SimpleNamespace
from typing import Any

import pytest
from blake3 import blake3

from swarmcache.chunks import CHUNK_SIZE_MAX_BYTES, ChunkLayout, chunk_digests
from swarmcache.engine.logic.node.torrenting import upload_slots
from swarmcache.engine.logic.node.torrenting.download import DEADLINE_RATE_BYTES_PER_S
from swarmcache.engine.net import chunk_server
from swarmcache.engine.net.buffer_pool import IDLE_MAX_BYTES, BufferPool
from swarmcache.engine.net.chunk_client import (
    ChunkFetcher,
    Section,
    threads_per_pipeline,
)
from swarmcache.engine.net.chunk_connections import Timeout
from swarmcache.engine.net.chunk_server import ChunkServer
from swarmcache.engine.net.data import REQUEST_BYTES, RESPONSE_BYTES, ChunkRequest
from swarmcache.engine.net.rate_limit import BURST_MIN_BYTES, RateLimit
from swarmcache.engine.wire.auth import (
    CHALLENGE_BYTES,
    Acceptor,
    ClusterKey,
    Initiator,
    Keyring,
    Purpose,
    SessionKeys,
)
from swarmcache.errors import (
    ChunkAbsent,
    ChunkCorrupt,
    NoSpace,
    PeerBusy,
    PeerUnavailable,
    RemoteError,
    SwarmcacheError,
)
from swarmcache.system.service.executor import current_call
from testbed.box import wait_until
from tests.support.descriptors import open_descriptors, opened_since
from tests.support.engine.wire.data_plane import (
    CHUNK_BYTES,
    DATA,
    KEY,
    LAYOUT,
    SIZE_BYTES,
    VERSION,
    Source,
    chunk_bytes,
    fetch,
    fetching,
    serving,
)

OK, ABSENT, BUSY, ERROR = 0, 1, 2, 3


@pytest.fixture
def path(tmp_path: Path) -> Path:
    path = tmp_path / "source"
    path.write_bytes(DATA)
    return path


# --- transfers ------------------------------------------------------------------------------------


async def test_all_chunks_arrive_including_the_short_last_one(path: Path) -> None:
    uploaded: list[tuple[bytes, int, bytes]] = []
    chunks = range(LAYOUT.chunk_count)
    written: list[list[bytes]] = [[] for _ in chunks]
    async with serving(lambda _: Source(path, LAYOUT), uploaded=uploaded) as peer:
        with fetching() as fetcher:
            futures = [fetch(fetcher, peer, chunk, into=written[chunk]) for chunk in chunks]
            sizes = await asyncio.gather(*map(asyncio.wrap_future, futures))

    assert b"".join(data for [data] in written) == DATA
    assert sizes == [LAYOUT.length_bytes(chunk) for chunk in chunks]
    assert sorted(uploaded) == sorted((VERSION, size, b"node-1") for size in sizes)


async def test_a_connection_is_reused(path: Path) -> None:
    async with serving(lambda _: Source(path, LAYOUT), uploads_max=1) as peer:
        with fetching(threads=1) as fetcher:
            await asyncio.wrap_future(fetch(fetcher, peer, 0))
            before = open_descriptors()
            for chunk in (1, 2, 3):
                await asyncio.wrap_future(fetch(fetcher, peer, chunk))

            # The upload thread may not have closed its source yet.
            wait_until(lambda: not opened_since(before), 5.0, "no more descriptors")


async def test_no_file_descriptor_leaks(path: Path) -> None:
    before = open_descriptors()
    for _ in range(2):
        async with serving(lambda _: Source(path, LAYOUT)) as peer:
            with fetching() as fetcher, pytest.raises(PeerUnavailable):
                await asyncio.gather(
                    *(asyncio.wrap_future(fetch(fetcher, peer, chunk)) for chunk in range(6))
                )
                await asyncio.wrap_future(fetch(fetcher, ("127.0.0.1", 1)))

    assert not opened_since(before)


async def test_a_write_error_fails_the_future(path: Path) -> None:
    def write(data: memoryview) -> None:
        raise NoSpace("the disk is full")

    async with serving(lambda _: Source(path, LAYOUT)) as peer:
        with fetching() as fetcher:
            digest = blake3(chunk_bytes(0)).digest()
            future = fetcher.fetch(
                peer, 0, ChunkRequest(VERSION, 0, 0), [Section(CHUNK_BYTES, digest, write)], 10, 5
            )
            with pytest.raises(NoSpace):
                await asyncio.wrap_future(future)

            assert await asyncio.wrap_future(fetch(fetcher, peer)) == CHUNK_BYTES


async def test_a_span_is_served_whole_or_not_at_all(path: Path) -> None:
    last = LAYOUT.chunk_count - 1
    data = b"".join(map(chunk_bytes, range(1, last + 1)))
    digest_of, written = partial(chunk_digests, CHUNK_BYTES), []

    def fetch_span(count: int, digests: bytes) -> asyncio.Future[object]:
        request, write = ChunkRequest(VERSION, 1, 0, count), lambda it: written.append(bytes(it))
        arguments = (request, [Section(len(data), digests, write)], 10, 5)
        return asyncio.wrap_future(fetcher.fetch(peer, 0, *arguments, digest_of=digest_of))

    async with serving(lambda _: Source(path, LAYOUT)) as peer:
        with fetching() as fetcher:
            digests = digest_of(memoryview(data))
            with pytest.raises(ChunkAbsent):
                await fetch_span(last + 1, digests)
            with pytest.raises(ChunkCorrupt):
                await fetch_span(last, digests[:-32] + bytes(32))
            await fetch_span(last, digests)

    assert written == [data]


async def test_a_chunk_of_an_unknown_file_is_absent(path: Path) -> None:
    async with serving(lambda _: None) as peer:
        with fetching() as fetcher, pytest.raises(ChunkAbsent):
            await asyncio.wrap_future(fetch(fetcher, peer))


async def test_a_source_that_cannot_be_opened_makes_the_peer_unavailable(tmp_path: Path) -> None:
    async with serving(lambda _: Source(tmp_path / "gone", LAYOUT)) as peer:
        with fetching() as fetcher, pytest.raises(PeerUnavailable, match="cannot read"):
            await asyncio.wrap_future(fetch(fetcher, peer))


async def test_a_cached_copy_that_became_shorter_ends_the_connection(path: Path) -> None:
    os.truncate(path, CHUNK_BYTES + 1)
    async with serving(lambda _: Source(path, LAYOUT)) as peer:
        with fetching() as fetcher, pytest.raises(PeerUnavailable, match="closed"):
            await asyncio.wrap_future(fetch(fetcher, peer, 1))


async def test_requests_queue_when_no_thread_can_start(
    path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(thread: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    chunks = range(LAYOUT.chunk_count)
    async with serving(lambda _: Source(path, LAYOUT)) as peer:
        with fetching() as fetcher:
            await asyncio.wrap_future(fetch(fetcher, peer))  # now each side has one thread
            with monkeypatch.context() as scarce:
                scarce.setattr(threading.Thread, "start", refuse)
                futures = [fetch(fetcher, peer, chunk) for chunk in chunks]
                sizes = await asyncio.gather(*map(asyncio.wrap_future, futures))

    assert sum(sizes) == SIZE_BYTES


async def test_a_server_without_a_thread_loses_neither_upload_slots_nor_connections(
    path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(thread: threading.Thread, start: Any = threading.Thread.start) -> None:
        if thread.name.startswith("upload"):
            raise RuntimeError("can't start new thread")
        start(thread)

    async with serving(lambda _: Source(path, LAYOUT), uploads_max=1) as peer:
        with fetching() as fetcher:
            with monkeypatch.context() as scarce:
                scarce.setattr(threading.Thread, "start", refuse)
                for _ in range(3):
                    with pytest.raises(PeerBusy):
                        await asyncio.wrap_future(fetch(fetcher, peer))
            assert await asyncio.wrap_future(fetch(fetcher, peer)) == CHUNK_BYTES


async def test_a_disk_read_error_is_logged_and_reported(
    path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def fail(*_: int) -> int:
        raise OSError(errno.EIO, "Input/output error")

    unreadable: list[bytes] = []
    async with serving(lambda _: Source(path, LAYOUT), unreadable=unreadable) as peer:
        with fetching() as fetcher, monkeypatch.context() as failing:
            failing.setattr(os, "sendfile", fail)
            with pytest.raises(PeerUnavailable):
                await asyncio.wrap_future(fetch(fetcher, peer))

    assert [f"{VERSION.hex()}: " in record.message for record in caplog.records] == [True]
    assert "Input/output error" in caplog.text
    assert unreadable == [VERSION]


@pytest.mark.slow
@pytest.mark.parametrize("limited", ["upload", "download"])
async def test_a_rate_limit_holds_for_all_transfers_together(path: Path, limited: str) -> None:
    rate = 4e6
    upload = rate if limited == "upload" else None
    async with serving(lambda _: Source(path, LAYOUT), rate=upload) as peer:
        with fetching(rate=rate if limited == "download" else None) as fetcher:
            before_s = time.monotonic()
            await asyncio.gather(
                *(asyncio.wrap_future(fetch(fetcher, peer, chunk)) for chunk in range(6))
            )
            elapsed_s = time.monotonic() - before_s

    # Each transfer may send its first 0.1 s of data immediately.
    assert 0.5 * SIZE_BYTES / rate < elapsed_s


def test_a_rate_limit_waits_no_longer_than_it_must(monkeypatch) -> None:
    limit, waits_s = RateLimit(100), []
    monkeypatch.setattr(
        "swarmcache.engine.net.rate_limit.time", SimpleNamespace(monotonic=lambda: 7.0)
    )
    monkeypatch.setattr(limit._stopped, "wait", waits_s.append)

    for size_bytes in (50, 100, 1):
        limit.wait_for(size_bytes)

    assert waits_s == [0.5, 1.5]


@pytest.mark.slow
async def test_the_local_rate_limit_does_not_count_against_the_deadline(path: Path) -> None:
    async with serving(lambda _: Source(path, LAYOUT), uploads_max=6) as peer:
        with fetching(threads=6, rate=SIZE_BYTES / 3) as fetcher:
            futures = [fetch(fetcher, peer, chunk, deadline_s=1.5) for chunk in range(6)]
            sizes = await asyncio.gather(*map(asyncio.wrap_future, futures))

    assert sum(sizes) == SIZE_BYTES


# --- authentication -------------------------------------------------------------------------------


def talk(
    peer: tuple[str, int], key: Keyring = KEY, purpose: Purpose = "data"
) -> tuple[socket.socket, SessionKeys]:
    """Connect and authenticate with a raw socket."""
    sock = socket.create_connection(peer, timeout=5)
    initiator = Initiator(key, purpose, os.urandom(32), b"test")
    try:
        sock.sendall(initiator.first())
        proof = initiator.handle(read_exactly(sock, CHALLENGE_BYTES))
        assert proof is not None
        sock.sendall(proof)
    except BaseException:
        sock.close()
        raise
    return sock, initiator.session_keys()


def read_exactly(sock: socket.socket, size_bytes: int) -> bytes:
    data = b""
    while len(data) < size_bytes:
        piece = sock.recv(size_bytes - len(data))
        if not piece:
            raise ConnectionResetError(f"closed after {len(data)} bytes")
        data += piece
    return data


def request(keys: SessionKeys, chunk: int = 0, held_chunks: int = 9) -> bytes:
    return keys.seal(ChunkRequest(VERSION, chunk, held_chunks).encode())


def is_closed(sock: socket.socket) -> bool:
    """Whether the other side closes the connection without another byte."""
    try:
        return sock.recv(1) == b""
    except ConnectionResetError:
        return True


@pytest.mark.parametrize("empty", ["count", "section_bytes"])
def test_a_request_for_nothing_is_refused(empty) -> None:
    with pytest.raises(RemoteError, match="empty span"):
        ChunkRequest.decode(ChunkRequest(VERSION, 0, 0, **{empty: 0}).encode())


async def test_peers_with_different_secrets_get_nothing_from_one_another(path: Path) -> None:
    uploaded: list[tuple[bytes, int, bytes]] = []
    async with serving(lambda _: Source(path, LAYOUT), uploaded=uploaded) as peer:
        another = Keyring([ClusterKey.from_secret(b"another")])
        with fetching(another) as fetcher, pytest.raises(PeerUnavailable, match="secret"):
            await asyncio.wrap_future(fetch(fetcher, peer))

    assert uploaded == []


async def test_secret_rotation_loses_no_chunk_and_locks_out_the_old_secret(path: Path) -> None:
    old, new = ClusterKey.from_secret(b"old"), ClusterKey.from_secret(b"new")
    serves, fetches = Keyring([old]), Keyring([old])
    async with serving(lambda _: Source(path, LAYOUT), keyring=serves) as peer:
        with fetching(fetches) as fetcher, fetching(Keyring([old])) as thief:
            for keyring, keys in (
                (serves, [old]),
                (serves, [old, new]),
                (fetches, [old, new]),
                (serves, [new, old]),
                (fetches, [new, old]),
                (serves, [new]),
                (fetches, [new]),
            ):
                await asyncio.wrap_future(fetch(thief, peer))
                keyring.replace(keys)
                await asyncio.wrap_future(fetch(fetcher, peer))
                if keyring.accepted == (new,):
                    break
            with pytest.raises(PeerUnavailable, match="secret"):
                await asyncio.wrap_future(fetch(thief, peer))
            await asyncio.wrap_future(fetch(fetcher, peer))
            fetches.replace([new])
            await asyncio.wrap_future(fetch(fetcher, peer))


async def test_the_server_refuses_a_wrong_proof(path: Path) -> None:
    def impostor(peer: tuple[str, int]) -> bool:
        with socket.create_connection(peer, timeout=5) as sock:
            hello = Initiator(KEY, "data", os.urandom(32)).first()
            sock.sendall(hello)
            read_exactly(sock, CHALLENGE_BYTES)
            sock.sendall(b"swarmc02\x03" + bytes(32))
            return is_closed(sock)

    async with serving(lambda _: Source(path, LAYOUT)) as peer:
        assert await asyncio.to_thread(impostor, peer)


async def test_the_server_refuses_a_connection_for_another_purpose(path: Path) -> None:
    async with serving(lambda _: Source(path, LAYOUT)) as peer:
        with pytest.raises(ConnectionResetError, match="after 0 bytes"):
            await asyncio.to_thread(talk, peer, KEY, "peer")


@pytest.mark.parametrize("attack", ["changed", "replayed"])
async def test_a_modified_or_replayed_request_ends_the_connection(path: Path, attack: str) -> None:
    def attacked(peer: tuple[str, int]) -> bool:
        sock, keys = talk(peer)
        with sock:
            genuine = request(keys)
            sock.sendall(genuine)
            read_exactly(sock, RESPONSE_BYTES + CHUNK_BYTES)
            sock.sendall(genuine if attack == "replayed" else request(keys)[:-1] + b"\x01")
            return is_closed(sock)

    async with serving(lambda _: Source(path, LAYOUT)) as peer:
        assert await asyncio.to_thread(attacked, peer)


async def test_requests_may_be_fragmented_and_pipelined(path: Path) -> None:
    def in_pieces(peer: tuple[str, int]) -> list[bytes]:
        sock, keys = talk(peer)
        with sock:
            pipeline = b"".join(request(keys, chunk) for chunk in range(3))
            sock.sendall(pipeline[:10])
            sock.sendall(pipeline[10:])
            answers = []
            for _ in range(3):
                assert keys.open(read_exactly(sock, RESPONSE_BYTES))[0] == OK
                answers.append(read_exactly(sock, CHUNK_BYTES))
            return answers

    async with serving(lambda _: Source(path, LAYOUT)) as peer:
        assert await asyncio.to_thread(in_pieces, peer) == [chunk_bytes(i) for i in range(3)]


async def test_unauthenticated_connections_do_not_block_uploads(
    path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(chunk_server, "UNAUTHENTICATED_MAX", 8)
    monkeypatch.setattr(chunk_server, "HANDSHAKE_S", 3600)
    async with serving(lambda _: Source(path, LAYOUT), uploads_max=1) as peer:
        unauthenticated = [socket.create_connection(peer, timeout=5) for _ in range(12)]
        for client in unauthenticated[-4:]:
            client.sendall(b"swarm")
        with fetching() as fetcher:
            await asyncio.wrap_future(fetch(fetcher, peer))

        assert await asyncio.to_thread(is_closed, unauthenticated[0])  # the oldest was displaced
        for client in unauthenticated:
            client.close()


async def test_a_slow_handshake_times_out(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(chunk_server, "HANDSHAKE_S", 0.05)
    async with serving(lambda _: Source(path, LAYOUT)) as peer:
        with socket.create_connection(peer, timeout=5) as client:
            assert await asyncio.to_thread(is_closed, client)


async def test_idle_connections_time_out(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(chunk_server, "IDLE_SERVER_S", 0.05)
    async with serving(lambda _: Source(path, LAYOUT)) as peer:
        sock, _ = await asyncio.to_thread(talk, peer)
        with sock:
            assert await asyncio.to_thread(is_closed, sock)


async def test_a_long_upload_does_not_count_as_idle(
    path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(chunk_server, "IDLE_SERVER_S", 0.05)
    loop = asyncio.get_running_loop()
    resume = threading.Event()

    def held_back() -> None:
        loop.call_soon_threadsafe(loop.call_later, 0.1, resume.set)
        resume.wait(60)

    async with serving(lambda _: Source(path, LAYOUT, held_back)) as peer:
        with fetching() as fetcher:
            assert await asyncio.wrap_future(fetch(fetcher, peer)) == CHUNK_BYTES


# --- upload slots ---------------------------------------------------------------------------------


async def test_a_full_server_replies_busy(path: Path) -> None:
    begun, resume = threading.Event(), threading.Event()

    def held_back() -> None:
        begun.set()
        resume.wait(60)

    async with serving(lambda _: Source(path, LAYOUT, held_back), uploads_max=1) as peer:
        with fetching(threads=5) as crowd, fetching(threads=1) as fetcher:
            # The crowd must hold the slot before the probe is sent.
            waiting = [asyncio.wrap_future(fetch(crowd, peer, deadline_s=60, stall_s=60))]
            assert await asyncio.to_thread(begun.wait, 60)
            for _ in range(4):
                another = fetch(crowd, peer, deadline_s=60, stall_s=60)
                waiting.append(asyncio.wrap_future(another))
            refused = None
            # Probe until the crowd's requests have arrived.
            while refused is None:
                probe = asyncio.wrap_future(fetch(fetcher, peer, deadline_s=0.1, stall_s=0.1))
                error = (await asyncio.gather(probe, return_exceptions=True))[0]
                refused = error if isinstance(error, PeerBusy) else None
            resume.set()
            results = await asyncio.gather(*waiting, return_exceptions=True)

            assert CHUNK_BYTES in results
            # The slot stays reserved for its last receiver for a moment.
            ours: object = None
            while ours != CHUNK_BYTES:
                again = asyncio.wrap_future(fetch(fetcher, peer))
                [ours] = await asyncio.gather(again, return_exceptions=True)
                assert ours == CHUNK_BYTES or isinstance(ours, PeerBusy)


async def test_a_refused_peer_is_unchoked_when_the_slot_is_idle(path, monkeypatch):
    monkeypatch.setattr(chunk_server, "NEXT_REQUEST_S", 600)
    begun, resume = threading.Event(), threading.Event()
    unchoked = asyncio.Queue()

    def held_back():
        begun.set()
        resume.wait(60)

    async with serving(
        lambda _: Source(path, LAYOUT, held_back),
        uploads_max=1,
        on_slot_free=lambda *what: unchoked.put_nowait(what),
    ) as peer:
        with fetching() as first, fetching() as second:
            served = asyncio.wrap_future(fetch(first, peer, deadline_s=60, stall_s=60))
            assert await asyncio.to_thread(begun.wait, 60)
            with pytest.raises(PeerBusy):
                await asyncio.wrap_future(fetch(second, peer))
            assert unchoked.empty()

            resume.set()
            await served

            assert await asyncio.wait_for(unchoked.get(), 20) == (b"node-1", VERSION)


async def test_a_receiver_is_told_to_keep_waiting_for_a_slow_disk(path, monkeypatch):
    resume, delayed, restarts = threading.Event(), asyncio.Queue(), []
    monkeypatch.setattr(upload_slots, "DELAYED_MAX_S", 600)

    async with serving(
        lambda _: resume.wait(60) and Source(path, LAYOUT),
        on_delayed=lambda *what: delayed.put_nowait(what),
    ) as peer:
        with fetching() as fetcher:
            served = asyncio.wrap_future(fetch(fetcher, peer, deadline_s=60, stall_s=60))
            for _ in range(2):
                assert await asyncio.wait_for(delayed.get(), 20) == (b"node-1", VERSION)

            with monkeypatch.context() as patch:
                patch.setattr(Timeout, "extend", lambda _, by_s: restarts.append(by_s))
                fetcher.keep_waiting(peer, bytes(32))
                fetcher.keep_waiting(peer, VERSION)
            resume.set()

            assert await served == CHUNK_BYTES
            assert restarts == [0.0]


async def test_a_low_rate_limit_reduces_the_upload_slots(
    path: Path,
) -> None:
    resume = threading.Event()

    def held_back() -> None:
        resume.wait(60)

    rate = 2.5 * DEADLINE_RATE_BYTES_PER_S
    async with serving(lambda _: Source(path, LAYOUT, held_back), rate=rate) as peer:
        with fetching(threads=4) as crowd:
            asked = [asyncio.wrap_future(fetch(crowd, peer, held_chunks=1)) for _ in range(4)]
            done, served = await asyncio.wait(asked, return_when=asyncio.FIRST_COMPLETED)
            while len(done) < 2:
                more, served = await asyncio.wait(served, return_when=asyncio.FIRST_COMPLETED)
                done |= more
            resume.set()

            assert [type(each.exception()) for each in done] == [PeerBusy, PeerBusy]
            assert await asyncio.gather(*served) == [CHUNK_BYTES, CHUNK_BYTES]


@pytest.mark.parametrize(("reuse_s", "opens"), [(0, LAYOUT.chunk_count), (3600, 1)])
async def test_a_prompt_receiver_keeps_its_slot_and_no_source_stays_open(
    path, monkeypatch, reuse_s, opens
):
    monkeypatch.setattr(chunk_server, "SOURCE_REUSE_S", reuse_s)
    opened = []
    monkeypatch.setattr(chunk_server, "NEXT_REQUEST_S", 60)
    slots: list[object] = []
    serve = ChunkServer._serve

    def counted_serve(self: ChunkServer, *arguments: Any) -> bool:
        slots.append(arguments)
        return serve(self, *arguments)

    monkeypatch.setattr(ChunkServer, "_serve", counted_serve)
    still_open: set[Source] = set()

    class CountedSource(Source):
        def close(self) -> None:
            still_open.remove(self)
            super().close()

    def open_source(version_id: bytes) -> Source:
        assert not still_open
        source = CountedSource(path, LAYOUT)
        still_open.add(source)
        opened.append(source)
        return source

    async with serving(open_source) as peer:
        with fetching(threads=1) as fetcher:
            for chunk in range(LAYOUT.chunk_count):
                await asyncio.wrap_future(fetch(fetcher, peer, chunk))

    assert (len(slots), len(opened)) == (1, opens)
    assert not still_open


async def test_the_slot_of_a_pausing_peer_goes_to_a_new_request(
    path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(chunk_server, "NEXT_REQUEST_S", 60)
    async with serving(lambda _: Source(path, LAYOUT), uploads_max=1) as peer:
        with fetching(threads=1) as one, fetching(threads=1) as other:
            await asyncio.wrap_future(fetch(one, peer))
            for fetcher in (other, one, other):
                # The previous upload may not have ended yet.
                result: object = None
                while result != CHUNK_BYTES:
                    future = asyncio.wrap_future(fetch(fetcher, peer, held_chunks=1))
                    [result] = await asyncio.gather(future, return_exceptions=True)
                    assert result == CHUNK_BYTES or isinstance(result, PeerBusy)


async def test_a_stalled_receiver_loses_its_upload_slot(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(chunk_server, "SEND_STALL_S", 0.05)
    big = tmp_path / "big"
    big.touch()
    os.truncate(big, CHUNK_SIZE_MAX_BYTES)
    layout = ChunkLayout(CHUNK_SIZE_MAX_BYTES, CHUNK_SIZE_MAX_BYTES)
    digest = blake3(bytes(CHUNK_SIZE_MAX_BYTES)).digest()
    async with serving(lambda _: Source(big, layout), uploads_max=1) as peer:
        sock, keys = await asyncio.to_thread(talk, peer)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 64 * 1024)
        with sock, fetching() as fetcher:
            sock.sendall(request(keys))
            await asyncio.to_thread(read_exactly, sock, RESPONSE_BYTES)
            # This request may wait for the slot, because its node lags behind.
            ours = ChunkRequest(VERSION, 0, held_chunks=0)
            future = fetcher.fetch(
                peer, 0, ours, [Section(CHUNK_SIZE_MAX_BYTES, digest, lambda _: None)], 10, 5
            )

            assert (await asyncio.wrap_future(future)).turnaround_s > 0


async def test_stopping_the_server_aborts_uploads(tmp_path: Path) -> None:
    big = tmp_path / "big"
    big.touch()
    os.truncate(big, CHUNK_SIZE_MAX_BYTES)
    layout = ChunkLayout(CHUNK_SIZE_MAX_BYTES, CHUNK_SIZE_MAX_BYTES)
    async with serving(lambda _: Source(big, layout), uploads_max=1) as peer:
        sock, keys = await asyncio.to_thread(talk, peer)
        sock.sendall(request(keys))
        await asyncio.to_thread(read_exactly, sock, RESPONSE_BYTES)
        before_s = time.monotonic()
    sock.close()

    assert time.monotonic() - before_s < chunk_server.SEND_STALL_S


# --- faulty servers -------------------------------------------------------------------------------

Answer = Callable[[socket.socket, SessionKeys, int], None]


@contextmanager
def scripted_server(*answers: Answer, key: Keyring = KEY) -> Iterator[tuple[str, int]]:
    """A scripted server: each connection gets ``answers`` in order and is then closed."""
    listener = socket.create_server(("127.0.0.1", 0))
    done = threading.Event()

    def serve(sock: socket.socket) -> None:
        with sock:
            sock.settimeout(5)
            acceptor = Acceptor(key, "data", os.urandom(32), b"scripted")
            while not acceptor.done:
                reply = acceptor.handle(read_exactly(sock, acceptor.wanted_bytes))
                sock.sendall(reply or b"")
            keys = acceptor.session_keys()
            for answer in answers:
                payload = keys.open(read_exactly(sock, REQUEST_BYTES))
                answer(sock, keys, ChunkRequest.decode(payload).chunk)
                if answer is stall:
                    done.wait(10)

    def accept() -> None:
        while True:
            try:
                sock, _ = listener.accept()
            except OSError:
                return
            threads.append(threading.Thread(target=quiet, args=(sock,)))
            threads[-1].start()

    def quiet(sock: socket.socket) -> None:
        try:
            serve(sock)
        except (OSError, SwarmcacheError):
            return

    threads = [threading.Thread(target=accept)]
    threads[0].start()
    try:
        yield listener.getsockname()[:2]
    finally:
        done.set()
        listener.shutdown(socket.SHUT_RDWR)
        listener.close()
        for thread in threads:
            thread.join()


def header(keys: SessionKeys, status: int, length: int) -> bytes:
    return keys.seal(bytes([status]) + length.to_bytes(4, "big"))


def honest(sock: socket.socket, keys: SessionKeys, chunk: int) -> None:
    data = chunk_bytes(chunk)
    sock.sendall(header(keys, OK, len(data)) + data)


def flip_a_bit(sock: socket.socket, keys: SessionKeys, chunk: int) -> None:
    data = bytearray(chunk_bytes(chunk))
    data[len(data) // 2] ^= 1
    sock.sendall(header(keys, OK, len(data)) + data)


def send_another_chunk(sock: socket.socket, keys: SessionKeys, chunk: int) -> None:
    honest(sock, keys, chunk + 1)


def send_short_length(sock: socket.socket, keys: SessionKeys, chunk: int) -> None:
    sock.sendall(header(keys, OK, CHUNK_BYTES - 1) + chunk_bytes(chunk)[:-1])


def send_huge_length(sock: socket.socket, keys: SessionKeys, chunk: int) -> None:
    sock.sendall(header(keys, OK, 0xFFFFFFFF) + chunk_bytes(chunk))


def stall(sock: socket.socket, keys: SessionKeys, chunk: int) -> None:
    sock.sendall(header(keys, OK, CHUNK_BYTES) + chunk_bytes(chunk)[:1000])


def close_in_the_middle(sock: socket.socket, keys: SessionKeys, chunk: int) -> None:
    sock.sendall(header(keys, OK, CHUNK_BYTES) + chunk_bytes(chunk)[:1000])
    sock.shutdown(socket.SHUT_RDWR)


def close_early(sock: socket.socket, keys: SessionKeys, chunk: int) -> None:
    sock.shutdown(socket.SHUT_RDWR)


def forge_the_header(sock: socket.socket, keys: SessionKeys, chunk: int) -> None:
    sock.sendall(bytes(RESPONSE_BYTES) + chunk_bytes(chunk))


def reply_busy(sock: socket.socket, keys: SessionKeys, chunk: int) -> None:
    sock.sendall(header(keys, BUSY, 0))


def reply_absent(sock: socket.socket, keys: SessionKeys, chunk: int) -> None:
    sock.sendall(header(keys, ABSENT, 0))


def reply_error(sock: socket.socket, keys: SessionKeys, chunk: int) -> None:
    sock.sendall(header(keys, ERROR, 0))


@pytest.mark.parametrize(
    ("fault", "expected"),
    [
        (flip_a_bit, ChunkCorrupt),
        (send_another_chunk, ChunkCorrupt),
        (send_short_length, ChunkCorrupt),
        (send_huge_length, ChunkCorrupt),
        (stall, PeerUnavailable),
        (close_in_the_middle, PeerUnavailable),
        (close_early, PeerUnavailable),
        (forge_the_header, PeerUnavailable),
        (reply_busy, PeerBusy),
        (reply_absent, ChunkAbsent),
        (reply_error, PeerUnavailable),
    ],
)
def test_a_bad_response_raises_its_error_and_nothing_is_written(
    fault: Answer, expected: type[SwarmcacheError]
) -> None:
    written: list[bytes] = []
    with scripted_server(fault) as peer, fetching() as fetcher:
        error = fetch(fetcher, peer, into=written, stall_s=0.1).exception(10)

    assert type(error) is expected
    assert written == []


@pytest.mark.parametrize("answer", [reply_busy, reply_absent, reply_error])
def test_a_refusal_leaves_the_connection_usable(answer: Answer) -> None:
    with scripted_server(answer, honest) as peer, fetching() as fetcher:
        assert fetch(fetcher, peer).exception(10) is not None
        before = open_descriptors()

        assert fetch(fetcher, peer).result(10) == CHUNK_BYTES
        assert not opened_since(before)


def test_a_peer_that_closed_an_idle_connection_is_asked_on_a_new_one() -> None:
    with scripted_server(honest) as peer, fetching(threads=1) as fetcher:
        for chunk in range(3):
            assert fetch(fetcher, peer, chunk).result(10) == CHUNK_BYTES


def test_a_slow_peer_times_out_at_the_deadline() -> None:
    def drip(sock: socket.socket, keys: SessionKeys, chunk: int) -> None:
        sock.sendall(header(keys, OK, CHUNK_BYTES))
        for _ in range(200):
            sock.sendall(b"x")
            pace.wait(0.01)

    pace = threading.Event()
    with scripted_server(drip) as peer, fetching() as fetcher:
        error = fetch(fetcher, peer, deadline_s=0.1, stall_s=5).exception(1)

    assert isinstance(error, PeerUnavailable)
    assert "not finished within 0.1 s" in str(error)


def test_a_peer_without_a_handshake_times_out() -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent, fetching() as fetcher:
        error = fetch(fetcher, silent.getsockname(), stall_s=0.1).exception(2)

    assert isinstance(error, PeerUnavailable)
    assert "no byte for 0.1 s" in str(error)


def test_a_closed_port_is_unavailable() -> None:
    with socket.create_server(("127.0.0.1", 0)) as closed:
        peer = closed.getsockname()
    with fetching() as fetcher:
        assert isinstance(fetch(fetcher, peer).exception(5), PeerUnavailable)


def test_an_invalid_host_name_is_unavailable() -> None:
    with fetching() as fetcher, pytest.raises(PeerUnavailable, match=r"a\.\.b:1: "):
        fetch(fetcher, ("a..b", 1)).result(10)


def test_a_peer_is_found_by_its_name() -> None:
    with scripted_server(honest) as (_, port), fetching() as fetcher:
        assert fetch(fetcher, ("localhost", port)).result(10) == CHUNK_BYTES


def test_a_hung_dns_lookup_times_out_and_frees_its_thread(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    hanging = threading.Event()

    def getaddrinfo(host: str, *args: Any, _found: Any = socket.getaddrinfo) -> Any:
        if host == "node1":
            assert hanging.wait(30)
        return _found(host, *args)

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
    with scripted_server(honest) as peer, fetching(threads=1) as fetcher:
        late = [fetch(fetcher, ("node1", 1), stall_s=0.1) for _ in range(2)]
        answered = fetch(fetcher, peer).result(10)
        assert not concurrent.futures.wait(late, 10).not_done
        hanging.set()

    assert answered == CHUNK_BYTES
    for each in late:
        with pytest.raises(PeerUnavailable, match=r"node1:1: the DNS lookup timed out"):
            each.result(0)


def test_a_failure_discards_the_peers_idle_connections() -> None:
    asked: list[int] = []
    two_asked = threading.Event()

    def answer_two_at_once(sock: socket.socket, keys: SessionKeys, chunk: int) -> None:
        asked.append(chunk)
        if len(asked) == 2:
            two_asked.set()
        assert two_asked.wait(5)
        honest(sock, keys, chunk)

    with scripted_server(answer_two_at_once, stall) as peer, fetching() as fetcher:
        for running in [fetch(fetcher, peer), fetch(fetcher, peer)]:
            running.result(10)
        assert isinstance(fetch(fetcher, peer, stall_s=0.1).exception(10), PeerUnavailable)

        assert fetch(fetcher, peer, stall_s=1).result(10) == CHUNK_BYTES


def test_closing_the_fetcher_aborts_requests() -> None:
    started = threading.Event()

    def start_and_stall(sock: socket.socket, keys: SessionKeys, chunk: int) -> None:
        stall(sock, keys, chunk)
        sock.settimeout(None)  # only ``close`` can end the request
        started.set()
        while not is_closed(sock):
            pass  # a byte of the pipelined request

    with scripted_server(start_and_stall) as peer:
        fetcher = ChunkFetcher(KEY, b"", threads=1, buffers_bytes_max=CHUNK_SIZE_MAX_BYTES)
        running = fetch(fetcher, peer, deadline_s=3600, stall_s=3600, pipeline=0)
        waiting = fetch(fetcher, peer, pipeline=0)
        assert started.wait(5)

        fetcher.close()

        assert isinstance(running.exception(1), PeerUnavailable)
        assert waiting.cancelled()


# --- pipelining -----------------------------------------------------------------------------------


@pytest.mark.parametrize("threads", [1, 3])
def test_a_pipeline_sends_all_requests_before_the_first_response(threads):
    def answer_after_four_more(sock, keys, chunk):
        later = [
            ChunkRequest.decode(keys.open(read_exactly(sock, REQUEST_BYTES))).chunk
            for _ in range(4)
        ]
        honest(sock, keys, chunk)
        for answer, each in zip([reply_busy, flip_a_bit, honest, honest], later, strict=True):
            answer(sock, keys, each)

    with scripted_server(answer_after_four_more) as peer, fetching(threads=threads) as fetcher:
        futures = [fetch(fetcher, peer, chunk, pipeline=0) for chunk in range(5)]
        errors = [type(future.exception(10)) for future in futures]

    assert errors == [NoneType, PeerBusy, ChunkCorrupt, NoneType, NoneType]


def test_a_pipeline_moves_to_a_new_connection_when_the_peer_closes_its_own():
    def answer_and_close(sock, keys, chunk):
        honest(sock, keys, chunk)
        sock.shutdown(socket.SHUT_WR)
        while sock.recv(4096):  # unread requests would turn the close into a reset
            pass

    with scripted_server(answer_and_close) as peer, fetching() as fetcher:
        futures = [fetch(fetcher, peer, chunk, pipeline=0) for chunk in range(4)]

        assert [future.result(10) for future in futures] == [CHUNK_BYTES] * 4


def test_a_stall_fails_the_whole_pipeline_with_one_timeout():
    with scripted_server(stall) as peer, fetching() as fetcher:
        futures = [fetch(fetcher, peer, pipeline=0, stall_s=stall_s) for stall_s in (0.2, 60, 60)]

        assert all("no byte for 0.2 s" in str(future.exception(5)) for future in futures)


def test_a_hung_write_that_is_abandoned_does_not_block_its_pipeline():
    released = threading.Event()

    def hang(data):
        current_call().abandon(NoSpace("the disk hangs"))
        released.wait(30)

    with scripted_server(honest, honest) as peer, fetching(threads=1) as fetcher:
        digest = blake3(chunk_bytes(0)).digest()
        hung = fetcher.fetch(
            peer, 0, ChunkRequest(VERSION, 0, 0), [Section(CHUNK_BYTES, digest, hang)], 10, 5
        )

        assert fetch(fetcher, peer, 1, pipeline=0).result(10) == CHUNK_BYTES
        assert isinstance(hung.exception(0), NoSpace)
        released.set()


def test_threads_per_pipeline_follow_the_cores():
    assert [threads_per_pipeline(cores, 4) for cores in (1, 4, 8, 16, 256)] == [1, 1, 2, 4, 4]


# --- buffers -------------------------------------------------------------------------------------


def test_buffers_stay_within_their_budget() -> None:
    pool = BufferPool(CHUNK_SIZE_MAX_BYTES)
    peaks: list[int] = []

    def borrow(seed: int) -> None:
        rng = random.Random(seed)
        for _ in range(50):
            size_bytes = rng.randrange(1, CHUNK_SIZE_MAX_BYTES)
            with pool.lend(size_bytes) as view:
                assert len(view) == size_bytes
                view[-1] = 1
                peaks.append(pool.mapped_bytes)

    threads = [threading.Thread(target=borrow, args=(seed,)) for seed in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()

    assert len(peaks) == 200
    assert max(peaks) <= CHUNK_SIZE_MAX_BYTES


def test_a_failed_allocation_does_not_count_against_the_budget(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def refuse(*_: object, **__: object) -> None:
        raise OSError(errno.ENOMEM, "Cannot allocate memory")

    pool = BufferPool(CHUNK_SIZE_MAX_BYTES)
    with monkeypatch.context() as scarce:
        scarce.setattr(mmap, "mmap", refuse)
        with pytest.raises(OSError, match="Cannot allocate memory"), pool.lend(1):
            pass

    assert pool.mapped_bytes == 0


def test_an_idle_pool_returns_most_of_its_memory():
    pool = BufferPool(2 * IDLE_MAX_BYTES)
    with ExitStack() as stack:
        while pool.mapped_bytes < 2 * IDLE_MAX_BYTES:
            stack.enter_context(pool.lend(CHUNK_SIZE_MAX_BYTES))

    assert pool.mapped_bytes == IDLE_MAX_BYTES


def test_buffers_are_reused() -> None:
    pool = BufferPool(CHUNK_SIZE_MAX_BYTES)

    for _ in range(100):
        with pool.lend(1 << 20):
            pass

    assert pool.mapped_bytes == 1 << 20


def test_a_rate_limit_lets_small_pieces_pass_at_an_even_pace() -> None:
    assert RateLimit(None).burst_bytes(1 << 24) == 1 << 24
    assert RateLimit(1e6).burst_bytes(1 << 24) == 100_000
    assert RateLimit(10.0).burst_bytes(1 << 24) == BURST_MIN_BYTES


# --- buffers --------------------------------------------------------------------------------------


def test_a_kept_buffer_is_not_overwritten_by_the_next_chunk() -> None:
    kept: list[memoryview] = []
    with scripted_server(honest) as peer, fetching(threads=1) as fetcher:
        for chunk in range(2):
            request, digest = ChunkRequest(VERSION, chunk, 0), blake3(chunk_bytes(chunk)).digest()
            arguments = (request, [Section(CHUNK_BYTES, digest, kept.append)], 10, 5)
            fetcher.fetch(peer, 0, *arguments, keeps=True).result(10)

    assert list(map(bytes, kept)) == [chunk_bytes(0), chunk_bytes(1)]


async def test_the_response_to_a_fetch_without_a_buffer_goes_to_no_other(path, monkeypatch) -> None:
    def refuse(*_: object) -> None:
        raise OSError(errno.ENOMEM, "Cannot allocate memory")

    async with serving(lambda _: Source(path, LAYOUT)) as peer:
        with fetching(threads=1) as fetcher:
            with monkeypatch.context() as scarce, pytest.raises(OSError, match="allocate"):
                scarce.setattr(BufferPool, "lend", refuse)
                await asyncio.wrap_future(fetch(fetcher, peer, 0, pipeline=0))

            assert await asyncio.wrap_future(fetch(fetcher, peer, 1, pipeline=0)) == CHUNK_BYTES
