"""The daemon's end of a directory's session, with the test as the client."""

import asyncio
import socket
from types import SimpleNamespace

from swarmcache.daemon.directories.channel import Channel
from swarmcache.protocol.directories import GetFiles, Open, Reply, encode_frame


async def test_a_reply_is_received_only_within_the_limit_on_receivers():
    ours, theirs = socket.socketpair()
    ours.setblocking(False)
    channel = Channel(ours, SimpleNamespace(leases=SimpleNamespace(may_read=None)))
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
