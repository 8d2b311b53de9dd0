"""The daemon's periodic work covers every disk that is in use."""

import asyncio
from concurrent.futures import Future
from contextlib import AsyncExitStack
from random import Random

from swarmcache.disk import Cache
from swarmcache.engine.client.files.link_names import replace_link
from swarmcache.engine.daemon.transfers.files import FileTransfers
from swarmcache.engine.daemon.upkeep.maintenance import Maintenance
from swarmcache.engine.logic.node.state import NodeState
from swarmcache.engine.wire.control import NodeAddress
from swarmcache.system.service.event_loop import BackgroundTasks
from tests.support.daemon_context import a_context
from tests.support.disk_helpers import ME, a_file, open_cache, publish

DEADLINE_S = 20.0


def disk_with_a_dangling_alias(root):
    disk = open_cache(root)
    publish(disk, *a_file(10))
    alias = root / ME.name / "nfs/alias"
    replace_link(bytes(alias), bytes(alias.with_name("evicted")))
    return disk, alias


async def until_removed(alias):
    async with asyncio.timeout(DEADLINE_S):
        while True:
            if not alias.is_symlink():
                return
            await asyncio.sleep(0.01)


async def test_a_disk_that_opens_late_loses_its_dangling_aliases_at_once(root):
    early, early_alias = disk_with_a_dangling_alias(root)
    late, late_alias = disk_with_a_dangling_alias(root.with_name("late"))
    opening = Future()
    cache = Cache([early], {late.path: "its disk hangs"}, {late.path: opening})
    tasks = BackgroundTasks("test")
    state = NodeState(NodeAddress("m:1", 2), Random(1))
    context = a_context(lambda _: None, spawn=tasks.spawn, cache=cache, state=state)
    maintenance = Maintenance(context, FileTransfers(context, io=None))

    async with AsyncExitStack() as stack:
        stack.callback(cache.close)
        stack.callback(context.threads.close)
        stack.callback(maintenance.stop)
        stack.push_async_callback(tasks.end)
        maintenance.start()
        await until_removed(early_alias)

        opening.set_result(late)

        await until_removed(late_alias)
