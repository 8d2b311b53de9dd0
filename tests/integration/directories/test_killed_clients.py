"""What a daemon keeps of a client that was killed in the middle of a directory."""

import os
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import pytest

from testbed.box import wait_until
from tests.support.local_daemons import PATIENCE_S, LocalDaemons

pytestmark = pytest.mark.slow

# It has no garbage collector, and keeps no recent packs. It takes one delivery of a group of packs
# and leaves the others queued, as a busy daemon does for a moment.
DAEMON = """
import asyncio, gc, sys
gc.disable()
gc.enable = gc.collect = lambda: None

from swarmcache.daemon import pack_memory
from swarmcache.daemon.transfers.pack_groups import Delivery
pack_memory.RECENT_S = 0
take = asyncio.Queue.get

async def take_one_delivery(queue):
    if hasattr(queue, "has_delivered"):
        await asyncio.Future()
    item = await take(queue)
    if isinstance(item, Delivery):
        queue.has_delivered = True
    return item

asyncio.Queue.get = take_one_delivery
from swarmcache.cli import main
sys.exit(main())
"""
# It kills itself at the pack with a given number: before its reply, or without an inbox, between
# the reply and the pack's bytes.
CLIENT = """
import itertools, os, signal, sys
from swarmcache import Client
from swarmcache.client.directories import agent, session
from swarmcache.protocol.directories import encode_frame

socket, directory, fatal_pack, route = sys.argv[1:]
packs, send = itertools.count(1), session.Session._send

def send_or_die(self, message, payload=b""):
    is_pack = getattr(message, "in_inbox", False) or len(payload) >= 1 << 20
    if is_pack and next(packs) == int(fatal_pack):
        self._sending.acquire()
        if payload:
            self._socket.sendall(encode_frame(message, len(payload)))
        os.kill(os.getpid(), signal.SIGKILL)
    send(self, message, payload)

session.Session._send = send_or_die
if route == "socket":
    agent.Agent.use_inbox = lambda *_: None
Client(socket).get(directory, strict=True)
"""


def shared_memory_of(process):
    targets = []
    for descriptor in Path(f"/proc/{process.pid}/fd").iterdir():
        with suppress(FileNotFoundError):
            targets.append(os.readlink(descriptor))
    return [target for target in targets if target.startswith("/memfd:")]


@pytest.mark.parametrize(("files", "fatal_pack", "route"), [(1, 1, "socket"), (100, 6, "inbox")])
def test_its_buffers_are_closed_without_the_garbage_collector(tmp_path, files, fatal_pack, route):
    (source := tmp_path / "source").mkdir()
    for number in range(files):
        (source / str(number)).write_bytes(bytes([number]) * (1 << 20))

    with LocalDaemons(tmp_path) as daemons:
        daemons.start_tracker()
        daemon = daemons.start_daemon(command=[sys.executable, "-c", DAEMON])
        daemon.wait_for_tracker()
        words = [sys.executable, "-c", CLIENT, daemon.socket, source, str(fatal_pack), route]

        assert subprocess.run(words, check=False).returncode == -signal.SIGKILL
        wait_until(lambda: not shared_memory_of(daemon.process), PATIENCE_S, "closed buffers")
