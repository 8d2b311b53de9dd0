"""A daemon's disk work on a real cache, with a digest that the test holds up."""

from __future__ import annotations

import asyncio
import threading
from pathlib import Path
from random import Random

import pytest

from swarmcache.disk import Cache
from swarmcache.engine.logic.node.events import NodeEvent
from swarmcache.engine.logic.node.state import NodeState
from swarmcache.engine.wire.control import NodeAddress
from swarmcache.store.downloads.partial import Partial
from swarmcache.system.service.event_loop import BackgroundTasks
from tests.support.daemon_context import a_context
from tests.support.disk_helpers import CHUNK_BYTES, a_file, open_cache, write

DEADLINE_S = 20.0


def context_of(cache: Cache, submit, spawn=asyncio.create_task):
    state = NodeState(NodeAddress("m:1", 2), Random(1))
    return a_context(submit, spawn=spawn, cache=cache, state=state)


class Digesting:
    """Partial files from an earlier run, whose hashing blocks until ``resume`` is set."""

    def __init__(self, root: Path, monkeypatch: pytest.MonkeyPatch, count: int) -> None:
        self.cache = Cache([open_cache(root)])
        self.files = [a_file(3 * CHUNK_BYTES, b"/nfs/%d" % number) for number in range(count)]
        for version, data in self.files:
            partial = self.cache.begin(version, CHUNK_BYTES)
            write(partial, data, 0)
            write(partial, data, 1)
            partial.close()
        self.began, self.resume = threading.Semaphore(0), threading.Event()
        digest = Partial._digest

        def slowly(partial: Partial, chunk: int) -> bytes | None:
            self.began.release()
            assert self.resume.wait(DEADLINE_S)
            return digest(partial, chunk)

        monkeypatch.setattr(Partial, "_digest", slowly)
        self.tasks = BackgroundTasks("test")
        self.events: asyncio.Queue[NodeEvent] = asyncio.Queue()
        self.context = context_of(self.cache, self.events.put_nowait, self.tasks.spawn)

    async def close(self) -> None:
        await self.tasks.end()
        self.context.threads.close()
        self.cache.close()
