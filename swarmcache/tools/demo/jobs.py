"""The jobs of ``demo --stay``, which keep the nodes busy so that the dashboard has activity."""

from __future__ import annotations

import hashlib
import os
import random
import threading
import time
from collections.abc import Sequence
from contextlib import suppress
from itertools import count
from pathlib import Path
from typing import NoReturn

from swarmcache.engine.client.connection import cache_client
from swarmcache.engine.client.daemon_client import Client
from swarmcache.engine.wire.local import Rm
from swarmcache.errors import SwarmcacheError

FILES_PER_ROUND = 2
# The files of two rounds exist at a time, and are together at most as large as the first file.
SIZE_DIVISOR = 2 * FILES_PER_ROUND
START_SPREAD_S = 4.0
PAUSE_S = 2.0
PIECE_BYTES = 4 << 20


def run_jobs(directory: Path, sockets: Sequence[Path], size_bytes: int) -> NoReturn:
    """Fetch new files in rounds, until a signal interrupts. ``size_bytes``: of the first file."""
    size_max_bytes = size_bytes // SIZE_DIVISOR
    previous: list[Path] = []
    numbers = count(1)
    while True:
        files = [directory / f"job{next(numbers)}.bin" for _ in range(FILES_PER_ROUND)]
        jobs = []
        for file in files:
            write_random(file, random.randint(size_max_bytes // 2, size_max_bytes))
            chosen = random.sample(sockets, len(sockets) - random.randint(0, 1))
            jobs += [(socket, file) for socket in chosen]
        jobs += [(random.choice(sockets), file) for file in previous]  # mostly cache hits
        # Daemon threads, so that an interrupted demo does not wait for them.
        threads = [threading.Thread(target=_job, args=job, daemon=True) for job in jobs]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        time.sleep(PAUSE_S)
        _remove(previous, sockets)
        previous = files


def write_random(file: Path, size_bytes: int) -> str:
    """Write a file of random bytes and return its SHA-256."""
    digest = hashlib.sha256()
    with open(file, "wb") as output:
        for start in range(0, size_bytes, PIECE_BYTES):
            piece = os.urandom(min(PIECE_BYTES, size_bytes - start))
            digest.update(piece)
            output.write(piece)
    return digest.hexdigest()


def _job(socket: Path, file: Path) -> None:
    time.sleep(random.uniform(0, START_SPREAD_S))
    with Client(socket) as client:
        client.get(file)


def _remove(files: Sequence[Path], sockets: Sequence[Path]) -> None:
    """Remove the files and their copies. A node that the user has killed is skipped."""
    for file in files:
        for socket in sockets:
            with suppress(SwarmcacheError), Client(socket) as client:
                list(cache_client.ask(client.connections, Rm(paths=[bytes(file)])))
        file.unlink()
