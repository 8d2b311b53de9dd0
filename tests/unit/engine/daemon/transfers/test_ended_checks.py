"""The check of a partial file ends with its download."""

import asyncio

from swarmcache.engine.daemon.transfers import files
from swarmcache.engine.logic.node import events as ev
from swarmcache.system.clock import now_s
from tests.support.disk_helpers import CHUNK_BYTES
from tests.support.engine.daemon.disk_work import DEADLINE_S, Digesting
from tests.support.engine.daemon.node_bench import of


async def test_no_further_chunk_is_hashed_once_the_download_has_ended(root, monkeypatch):
    monkeypatch.setattr(files, "CHECK_SLICE_S", 0.0)  # one chunk in each
    digesting = Digesting(root, monkeypatch, 1)
    state, (version, _) = digesting.context.state, digesting.files[0]
    effects = state.handle(ev.FileWanted(1, version, "nfs", "ada", CHUNK_BYTES), now_s())
    files.FileTransfers(digesting.context, io=None).reserve(*of(ev.ReserveSpace, effects))
    assert await asyncio.to_thread(digesting.began.acquire, timeout=DEADLINE_S)

    state.handle(digesting.events.get_nowait(), now_s())
    state.handle(ev.RequestCancelled(1, "ada"), now_s())
    state.handle(ev.DownloadRemoved(version.version_id, None), now_s())
    digesting.resume.set()
    async with asyncio.timeout(DEADLINE_S):
        while not isinstance(await digesting.events.get(), ev.ChunksRecovered):
            pass
    await digesting.close()

    assert not digesting.began.acquire(blocking=False), "another chunk was hashed"
