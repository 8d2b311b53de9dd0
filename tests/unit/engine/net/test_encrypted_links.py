"""Encrypted chunk and control connections on loopback, through a relay that records or damages."""

from __future__ import annotations

import asyncio
import errno
import os
from functools import partial
from types import SimpleNamespace

import pytest
from blake3 import blake3

from swarmcache.chunks import ChunkLayout, chunk_digests
from swarmcache.engine.net.chunk_client import Section
from swarmcache.engine.net.data import RESPONSE_BYTES, ChunkRequest
from swarmcache.engine.net.link import client_session
from swarmcache.engine.wire import records
from swarmcache.engine.wire.auth import CHALLENGE_BYTES, HELLO_BYTES, Keyring
from swarmcache.engine.wire.noise import CipherState
from swarmcache.engine.wire.records import TAG_BYTES
from swarmcache.errors import AuthenticationFailed, EncryptionMismatch, PeerUnavailable
from swarmcache.store.files.chunk_sources import MemorySource
from swarmcache.values.units import HostPort
from tests.support.engine.wire import links
from tests.support.engine.wire.data_plane import (
    CHUNK_BYTES,
    DATA,
    LAYOUT,
    VERSION,
    Source,
    chunk_bytes,
    fetch,
    fetching,
    serving,
)
from tests.support.engine.wire.keys import NEW, OLD, keys
from tests.support.relay import DAMAGES, Relay

FIRST_RECORD = CHALLENGE_BYTES + 57 + RESPONSE_BYTES  # in the server's stream


def served(tmp_path):
    (tmp_path / "source").write_bytes(DATA)
    return lambda _: Source(tmp_path / "source", LAYOUT)


async def fetched(fetcher, peer, chunk=0):
    written = []
    await asyncio.wrap_future(fetch(fetcher, peer, chunk, into=written, pipeline=0))
    return b"".join(written)


class Scattered(Source):
    """Its extents are short, like those of a group of files."""

    def extent(self, offset_bytes):
        return self.fd, offset_bytes, 10_000 - offset_bytes % 10_000


@pytest.mark.parametrize("kind", [Source, Scattered, MemorySource])
async def test_data_of_every_size_arrives_from_every_kind_of_source(kind, tmp_path, monkeypatch):
    served(tmp_path)
    monkeypatch.setattr(records, "RECORD_MAX_BYTES", 300_000)
    sizes = [1, 299_999, 300_000, 300_001, 600_000]

    def open_source(version_id):
        size = int.from_bytes(version_id)
        layout = ChunkLayout(size, 1 << 20)
        if kind is MemorySource:
            return MemorySource(memoryview(DATA)[:size], layout)
        return kind(tmp_path / "source", layout)

    written = []
    async with serving(open_source, keyring=keys()) as peer:
        with fetching(keys()) as fetcher:
            for size in sizes:
                request, digest = (
                    ChunkRequest(size.to_bytes(32), 0, 0),
                    blake3(DATA[:size]).digest(),
                )
                section = Section(size, digest, lambda it: written.append(bytes(it)))
                future = fetcher.fetch(peer, 0, request, [section], 30, 30)
                await asyncio.wrap_future(future)

    assert written == [DATA[:size] for size in sizes]


@pytest.mark.parametrize("mode", ["off", "require"])
async def test_chunks_and_their_ids_are_readable_only_with_off(mode, tmp_path):
    async with serving(served(tmp_path), keyring=keys(mode), rate=1e9) as to:
        with Relay(to) as relay, fetching(keys(mode), rate=1e9) as fetcher:
            assert await fetched(fetcher, relay.address, 1) == chunk_bytes(1)

    markers = [chunk_bytes(1)[:32], VERSION]
    assert [relay.saw(marker) for marker in markers] == [mode == "off"] * len(markers)


def fetch_all(fetcher, peer, section_chunks, written):
    """Fetch the file as one span. ``written`` gets each section by its offset."""

    def write(start, data):
        written[start] = bytes(data)

    step, digests_of = section_chunks * CHUNK_BYTES, partial(chunk_digests, CHUNK_BYTES)
    parts = {start: DATA[start : start + step] for start in range(0, len(DATA), step)}
    sections = [Section(len(it), digests_of(it), partial(write, at)) for at, it in parts.items()]
    request = ChunkRequest(VERSION, 0, 0, LAYOUT.chunk_count)
    future = fetcher.fetch(peer, 0, request, sections, 30, 30, digest_of=digests_of)
    return asyncio.wrap_future(future)


@pytest.mark.parametrize("section_chunks", [1, 2, 3])
async def test_each_section_is_one_record(section_chunks, tmp_path, monkeypatch):
    decrypt_into, sizes, written = CipherState.decrypt_into, [], {}

    def counted(state, ciphertext, into):
        sizes.append(len(into))
        decrypt_into(state, ciphertext, into)

    monkeypatch.setattr(CipherState, "decrypt_into", counted)
    async with serving(served(tmp_path), keyring=keys()) as peer:
        with fetching(keys()) as fetcher:
            await fetch_all(fetcher, peer, section_chunks, written)

    sections = [written[start] for start in sorted(written)]
    assert b"".join(sections) == DATA
    assert sizes == list(map(len, sections))


@pytest.mark.parametrize("damage", DAMAGES)
async def test_a_damaged_record_ends_the_connection_and_the_next_one_works(damage, tmp_path):
    written, client = {}, keys()
    async with serving(served(tmp_path), keyring=keys()) as peer:
        with Relay(peer) as relay, fetching(client) as fetcher:
            relay.damage(damage, FIRST_RECORD, CHUNK_BYTES + TAG_BYTES)
            with pytest.raises(PeerUnavailable, match=r"cannot be decrypted|closed"):
                await fetch_all(fetcher, relay.address, 1, written)
            assert await fetched(fetcher, relay.address) == chunk_bytes(0)

    assert written == ({0: chunk_bytes(0)} if damage == "repeated" else {})
    assert client.connections == {"encrypted": 2, "plain": 0, "refused": 0}


async def test_a_slow_link_shows_its_progress_within_a_record(tmp_path):
    progress, request = [], ChunkRequest(VERSION, 0, 0)
    section = Section(
        CHUNK_BYTES, blake3(chunk_bytes(0)).digest(), lambda _: progress.append("all")
    )
    async with serving(served(tmp_path), keyring=keys(), rate=CHUNK_BYTES / 1.5) as peer:
        with fetching(keys()) as fetcher:
            some = partial(progress.append, "some")
            future = fetcher.fetch(peer, 0, request, [section], 30, 4, on_progress=some)
            await asyncio.wrap_future(future)

    assert progress[0] == "some"
    assert "all" in progress


async def test_a_failed_attempt_is_not_repeated_in_plain(tmp_path):
    client, server = keys("prefer"), keys("prefer")
    async with serving(served(tmp_path), keyring=server) as peer:
        with Relay(peer) as relay, fetching(client) as fetcher:
            for offset in (0, HELLO_BYTES):  # the challenge, and the last frame
                for damage in ("closed", "flipped"):
                    relay.damage(damage, offset, 20)
                    with pytest.raises(PeerUnavailable):
                        await fetched(fetcher, relay.address)
            assert await fetched(fetcher, relay.address) == chunk_bytes(0)

    assert client.connections["plain"] == server.connections["plain"] == 0
    assert not relay.saw(DATA[:32])


@pytest.mark.parametrize("modes", [("off", "require"), ("require", "off")])
async def test_both_ends_of_a_refused_connection_name_the_cause(modes, tmp_path, caplog):
    client, server = map(keys, modes)
    async with serving(served(tmp_path), keyring=server) as peer:
        with (
            fetching(client) as fetcher,
            pytest.raises(PeerUnavailable, match=r"cluster\.encryption"),
        ):
            await fetched(fetcher, peer)
        while not server.connections["refused"]:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
    async with links.serving(server) as control, client_session() as session:
        with pytest.raises(EncryptionMismatch, match=r"cluster\.encryption"):
            await links.dial(session, control.address, client)
        async with control.changed:
            await control.changed.wait_for(lambda: control.finished)

    assert not control.links
    assert caplog.text.count("cluster.encryption") == 2
    assert client.connections == server.connections == {"encrypted": 0, "plain": 0, "refused": 2}


async def test_a_withdrawn_secret_ends_its_encrypted_connections(tmp_path):
    server = keys()
    async with serving(served(tmp_path), keyring=server) as peer:
        with fetching(keys()) as old, fetching(Keyring([NEW, OLD], "require")) as new:
            await fetched(old, peer)
            server.replace([NEW])
            with pytest.raises(PeerUnavailable, match="secret"):
                await fetched(old, peer)
            assert await fetched(new, peer) == chunk_bytes(0)


@pytest.mark.parametrize("fault", ["truncated", "unreadable"])
async def test_a_bad_copy_ends_the_connection_and_is_reported(fault, tmp_path, monkeypatch, caplog):
    def fail(*_):
        raise OSError(errno.EIO, "Input/output error")

    open_source, unreadable = served(tmp_path), []
    if fault == "truncated":
        os.truncate(tmp_path / "source", 1000)
    else:
        monkeypatch.setattr(os, "preadv", fail)
    async with serving(open_source, keyring=keys(), unreadable=unreadable) as peer:
        with fetching(keys()) as fetcher, pytest.raises(PeerUnavailable):
            await fetched(fetcher, peer)

    assert unreadable == ([VERSION] if fault == "unreadable" else [])
    assert ("is truncated" in caplog.text) == (fault == "truncated")


async def control_messages(mode, messages, damage=None):
    """What a client gets of a server's messages, each in a frame of its own."""
    result = SimpleNamespace(received=[], error=None)
    async with links.serving(keys(mode)) as server, client_session() as session:
        with Relay(("127.0.0.1", server.port)) as result.relay:
            link = await links.dial(session, HostPort(*result.relay.address), keys(mode))
            async with server.changed:
                await server.changed.wait_for(lambda: server.links)
            if damage:  # the frame's header, the batch's, and the tag
                result.relay.damage(damage, 0, 2 + 3 + len(messages[0]) + 16)
            for message in messages:
                server.links[0].send(message)
                await server.links[0].drained()
            server.links[0].finish()
            try:
                await link.receive(result.received.append)
            except AuthenticationFailed as error:
                result.error = error
            await link.wait_closed()
    return result


@pytest.mark.parametrize("mode", ["off", "require"])
async def test_control_messages_of_any_size_are_readable_only_with_off(mode):
    messages = [b"a short marker", b"a long marker" * 50_000]
    result = await control_messages(mode, messages)
    assert (result.received, result.error) == (messages, None)
    assert [result.relay.saw(each[:26]) for each in messages] == [mode == "off"] * 2


@pytest.mark.parametrize("damage", ["flipped", "repeated", "reordered", "dropped", "cut"])
async def test_a_damaged_control_frame_ends_the_connection(damage):
    messages = [b"message %d" % number for number in range(4)]
    result = await control_messages("require", messages, damage)
    assert result.error is not None
    assert result.received == (messages[:1] if damage == "repeated" else [])
