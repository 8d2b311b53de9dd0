"""The daemon's end of a directory's session, with the test as the client."""

import asyncio
import os
import socket
from types import SimpleNamespace

import msgspec
import pytest

from swarmcache.directories.daemon.channel import ClientChannel, Inbox
from swarmcache.engine.wire.directories import (
    HEADER,
    GetFiles,
    InboxMade,
    Open,
    ReadPack,
    Reply,
    encode_frame,
)
from swarmcache.engine.wire.snapshot import PACKS_IN_FLIGHT, Entry, Kind, Segment
from swarmcache.errors import SourceFailed


def receive(sock, kind):
    message_bytes, _ = HEADER.unpack(sock.recv(HEADER.size))
    return msgspec.msgpack.decode(sock.recv(message_bytes), type=kind)


@pytest.mark.parametrize(("is_alone", "further_threads"), [(True, 96), (False, 0)])
async def test_only_a_node_that_reads_alone_gets_further_threads(is_alone, further_threads):
    ours, theirs = socket.socketpair()
    ours.setblocking(False)
    leases = SimpleNamespace(may_read=lambda *_: True)
    channel = ClientChannel(ours, SimpleNamespace(leases=leases, reads_alone=lambda _: is_alone))
    channel.further_threads = 96

    with theirs:
        theirs.sendall(encode_frame(Open(0.0, 0.0), 0))
        await channel.open()
        serving = asyncio.create_task(channel.serve())
        reading = asyncio.create_task(channel.read_pack(Segment.of([Entry(b"a", Kind.FILE, 1)]), 1))
        await asyncio.sleep(0)
        receive(theirs, InboxMade)
        task = receive(theirs, ReadPack)

    assert task.further_threads == further_threads
    await asyncio.gather(serving, return_exceptions=True)
    with pytest.raises(SourceFailed):
        await reading
    channel.close()


async def test_a_reply_is_received_only_within_the_limit_on_receivers():
    ours, theirs = socket.socketpair()
    ours.setblocking(False)
    channel = ClientChannel(ours, SimpleNamespace(leases=SimpleNamespace(may_read=None)))
    asked = asyncio.Event()

    class Receivers(asyncio.Semaphore):
        async def acquire(self):
            asked.set()
            return await super().acquire()

    with theirs:
        theirs.sendall(encode_frame(Open(0.0, 0.0), 0) + encode_frame(Reply(0), 4) + b"data")
        await channel.open()
        receivers = Receivers(0)
        task = asyncio.create_task(channel.run(GetFiles(0, 1), b"", 4, receivers))
        serving = asyncio.create_task(channel.serve())
        await asyncio.wait_for(asked.wait(), 20)
        assert not task.done()

        receivers.release()
        _, payload = await task
        assert payload == b"data"
        assert not receivers.locked()

        serving.cancel()
        await asyncio.wait([serving])
        channel.close()


SIZE_BYTES = 1 << 16


def test_a_place_is_given_out_once_at_a_time_and_few_free_ones_keep_their_pages():
    inbox = Inbox()
    places = list(iter(inbox.take, None))
    assert len({place.offset for place in places}) == len(places) == PACKS_IN_FLIGHT

    for number in range(PACKS_IN_FLIGHT):
        os.pwrite(inbox.fd, bytes([number]) * SIZE_BYTES, places[number].offset)
    copies = [places.pop(0).copy_out(SIZE_BYTES) for _ in range(PACKS_IN_FLIGHT)]

    assert [set(copy) for copy in copies] == [{number} for number in range(PACKS_IN_FLIGHT)]
    assert 512 * os.fstat(inbox.fd).st_blocks == inbox.warm_max * SIZE_BYTES
    assert len(list(iter(inbox.take, None))) == PACKS_IN_FLIGHT
