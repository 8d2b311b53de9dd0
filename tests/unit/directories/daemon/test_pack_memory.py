"""Which packs stay in memory, and what the tracker is told."""

import asyncio
from types import SimpleNamespace

from swarmcache.directories.daemon import pack_memory
from swarmcache.directories.daemon.pack_memory import RECENT_MAX_BYTES, PackMemory
from swarmcache.engine.logic.node.events import ReplicaDropped
from swarmcache.store.directories.packs import Pack

HALF = Pack(memoryview(bytes(RECENT_MAX_BYTES // 2)), b"digest")


def memory_with_copy_of(version_id, events):
    disk = SimpleNamespace(packs=SimpleNamespace(serves=lambda each: each == version_id))
    return PackMemory(SimpleNamespace(trees=SimpleNamespace(disks=lambda: [disk])), events.append)


def test_a_held_pack_stays_and_the_others_are_bounded_in_size_and_time(monkeypatch):
    monkeypatch.setattr(pack_memory, "RECENT_S", 0.05)
    events = []
    memory = memory_with_copy_of(b"unpacked", events)

    async def run():
        memory.hold(b"held")
        for version_id in (b"held", b"unpacked", b"1", b"2", b"3"):
            memory.add(version_id, HALF)
        memory.dropped(b"held")
        assert memory.ids() == [b"held", b"3"]
        assert events == [ReplicaDropped(b"1"), ReplicaDropped(b"2")]
        memory.release(b"held")
        async with asyncio.timeout(10):
            while memory.ids():  # noqa: ASYNC110 (it has no event to wait for)
                await asyncio.sleep(0.01)

    asyncio.run(run())
    assert [each.version_id for each in events] == [b"1", b"2", b"3", b"held"]
