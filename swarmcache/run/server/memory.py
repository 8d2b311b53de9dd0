"""Frees the memory that the job's daemon has used for transfers: it counts against the job."""

from __future__ import annotations

import asyncio
import os
from contextlib import suppress
from pathlib import Path

from swarmcache.peer import Daemon
from swarmcache.run.workspace.command_notice import open_notices

_IDLE_S = 2.0


async def free_memory_when_due(daemon: Daemon, own_directory: Path) -> None:
    """Free it when the command is about to start, and when later transfers have ended."""
    command_is_due = asyncio.Event()

    def on_notice() -> None:
        os.read(notices, 1)
        command_is_due.set()

    with suppress(OSError):  # the pause after the transfers frees it too
        notices = open_notices(own_directory)
        asyncio.get_running_loop().add_reader(notices, on_notice)

    freed_at_bytes = 0
    while True:
        former_bytes = daemon.transferred_bytes
        with suppress(TimeoutError):
            await asyncio.wait_for(command_is_due.wait(), _IDLE_S)

        # Nothing was transferred during the wait, but something since memory was last freed.
        has_become_idle = daemon.transferred_bytes == former_bytes != freed_at_bytes
        if command_is_due.is_set() or has_become_idle:
            command_is_due.clear()
            freed_at_bytes = daemon.transferred_bytes
            daemon.free_memory()
