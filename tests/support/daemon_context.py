"""A daemon's ``Context`` for unit tests, in which the test plays the state machine."""

import asyncio
from pathlib import Path
from types import SimpleNamespace

from swarmcache.engine.config import load
from swarmcache.engine.daemon.context import Context, Threads
from swarmcache.engine.daemon.pending import PendingRequests
from swarmcache.engine.net.rpc import Rpc
from swarmcache.engine.wire.control import NodeAddress


def a_context(submit=None, *, spawn=asyncio.create_task, session=None, **parts) -> Context:
    """``parts`` are further fields. The cache and state are None unless given."""
    address = NodeAddress("127.0.0.1:1", 2, "here")
    defaults = {
        **dict.fromkeys(["keyring", "cache", "state"]),
        "examiner": SimpleNamespace(volume_of=lambda _: ""),
        "config": load({}, {}, Path("/dev/null")),
        "address": address,
        "threads": Threads(),
        "rpc": Rpc(session, parts.get("keyring"), address, spawn),
        "submit": submit,
        "submit_from_thread": submit,
        "pending": PendingRequests(submit),
        "spawn": spawn,
    }
    return Context(**defaults | parts)
