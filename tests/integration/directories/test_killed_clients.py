"""What a daemon keeps of a client that was killed in the middle of a directory."""

import os
import subprocess
import sys
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from testbed.box import wait_until
from tests.support.local_daemons import PATIENCE_S, LocalDaemons

pytestmark = pytest.mark.slow

# It has no garbage collector, and keeps no recent packs. It leaves the packs of a group in their
# queue, as a busy daemon does for a moment.
DAEMON = """
import asyncio, gc, sys
gc.disable()
gc.enable = gc.collect = lambda: None

from swarmcache.directories.daemon import pack_memory
from swarmcache.directories.daemon.packs import Delivery
pack_memory.RECENT_S = 0
take = asyncio.Queue.get

async def take_no_delivery(queue):
    item = await take(queue)
    if not isinstance(item, Delivery):
        return item
    queue.put_nowait(item)
    print("a delivery waits", file=sys.stderr, flush=True)
    await asyncio.Future()

asyncio.Queue.get = take_no_delivery
from swarmcache.cli import main
sys.exit(main())
"""
# It never finishes the pack with a given number. Without an inbox, it sends just its header.
CLIENT = """
import itertools, sys
from swarmcache import Client
from swarmcache.directories.client import agent, session
from swarmcache.engine.wire.directories import encode_frame

socket, directory, unfinished, route = sys.argv[1:]
packs, send = itertools.count(1), session.Session._send

def send_or_withhold(self, message, payload=b""):
    is_pack = getattr(message, "in_inbox", False) or len(payload) >= 1 << 20
    if not is_pack or next(packs) != int(unfinished):
        return send(self, message, payload)
    if payload:
        self._sending.acquire()
        self._socket.sendall(encode_frame(message, len(payload)))
    print("withheld", flush=True)

session.Session._send = send_or_withhold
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


@pytest.fixture
def daemon(tmp_path):
    settings = f'[file_servers.nfs]\npaths = ["{tmp_path}/source"]\n'
    with LocalDaemons(tmp_path) as daemons:
        daemons.start_tracker(settings)
        daemon = daemons.start_daemon("a", settings, command=[sys.executable, "-c", DAEMON])
        daemon.wait_for_tracker()
        yield daemon


@contextmanager
def stuck_client(daemon, source, *, files, unfinished, route):
    """A client in the middle of a new directory. It is killed at the end of the block."""
    source.mkdir()
    for number in range(files):
        (source / str(number)).write_bytes(bytes([number]) * (1 << 20))

    words = [sys.executable, "-c", CLIENT, daemon.socket, source, str(unfinished), route]
    with subprocess.Popen(words, stdout=subprocess.PIPE) as client:
        try:
            assert client.stdout.readline() == b"withheld\n"
            yield
        finally:
            client.kill()


def test_its_inbox_and_packs_are_closed_without_the_garbage_collector(daemon, tmp_path):
    with stuck_client(daemon, tmp_path / "source", files=100, unfinished=6, route="inbox"):
        wait_until(lambda: "a delivery waits" in daemon.said(), PATIENCE_S, "queued packs")

    wait_until(lambda: not shared_memory_of(daemon.process), PATIENCE_S, "closed buffers")


def test_a_half_sent_pack_is_closed_without_the_garbage_collector(daemon, tmp_path):
    with stuck_client(daemon, tmp_path / "source", files=1, unfinished=1, route="socket"):
        wait_until(lambda: len(shared_memory_of(daemon.process)) > 1, PATIENCE_S, "a buffer")

    wait_until(lambda: not shared_memory_of(daemon.process), PATIENCE_S, "closed buffers")
