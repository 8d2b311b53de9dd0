"""The daemon through which a command reaches a kept cache outside a job.

It runs in a thread of that command. It joins no swarm, and neither evicts nor expires: the limits
of the cache are those of the next job, which are not known here.
"""

from __future__ import annotations

import asyncio
import os
import secrets
import threading
from collections.abc import Coroutine, Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Any

import uvloop

from swarmcache.engine.config import load
from swarmcache.engine.wire.auth import ClusterKey, Keyring
from swarmcache.peer import Daemon, JobOptions
from swarmcache.run.workspace.kept_cache import FILES_NAME, inspecting

_SOCKET_NAME = "inspection.sock"


@contextmanager
def serving_kept_cache(cache: Path) -> Iterator[Path]:
    """Serve a kept cache during the block, and yield the socket. Raises SwarmcacheError."""
    with ExitStack() as stack:
        # The cache's own path may be too long for a socket.
        socket = Path(f"/proc/self/fd/{stack.enter_context(inspecting(cache))}/{_SOCKET_NAME}")
        options = {
            "cache.dir": cache / FILES_NAME,
            "cluster.encryption": "off",
            "daemon.advertise": "none",
            "daemon.listen": "127.0.0.1:0",
            "daemon.socket": socket,
            "gossip.rate_max": "off",
        }
        config = load(options, {}, Path(os.devnull))
        keyring = Keyring([ClusterKey.from_secret(secrets.token_bytes(32))])
        job = JobOptions(is_kept=True, only_inspects=True)

        loop = stack.enter_context(closing(uvloop.new_event_loop()))
        thread = threading.Thread(target=loop.run_forever, name="daemon", daemon=True)
        thread.start()
        stack.callback(thread.join)
        stack.callback(loop.call_soon_threadsafe, loop.stop)

        def run(step: Coroutine[Any, Any, object]) -> None:
            asyncio.run_coroutine_threadsafe(step, loop).result()

        daemon = Daemon(config, keyring, job=job)
        run(daemon.start())
        stack.callback(lambda: run(daemon.stop()))
        yield socket
