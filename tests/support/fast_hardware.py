"""Daemons with real bytes whose hardware looks fast enough for long spans, until it is slowed.

    hardware = FastHardware(directory)
    node = local.start_daemon(command=hardware.command, forked=True)
    with hardware.slowed(DISK, 1e6): ...

The daemon takes each measured rate for ``FAST_BYTES_PER_S``, so it asks for long spans on a loaded
machine too. Its pipelines have the threads of a node with 32 cores, and its sections have
``SPAN_MAX_BYTES`` on any machine. All else is real.
"""

from __future__ import annotations

import json
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from swarmcache.engine.daemon.transfers import chunk_io
from swarmcache.engine.logic.node import downloads, events
from swarmcache.engine.logic.node.state import NodeState
from swarmcache.engine.logic.node.torrenting.pipelines import FetchEnded
from swarmcache.engine.logic.node.torrenting.spans import SPAN_MAX_BYTES, PeerRates, RateMeter
from swarmcache.engine.net import chunk_client, chunk_server
from swarmcache.store.downloads.partial import Partial
from tests.support.local_daemons import NO_SWARMS, PACKAGE_PARENT

FAST_BYTES_PER_S = 10e9
CORES = 32
DISK, UPLOADS = "disk", "uploads"
SEND_MAX_BYTES = 256 << 10  # of a slowed upload, so that it never seems to stall
POLL_S = 0.02


class FastHardware:
    """The hardware of one daemon, which shares ``directory`` with the test."""

    def __init__(self, directory: Path) -> None:
        directory.mkdir()
        self._directory = directory
        self._log = directory / "log"
        self._log.touch()
        self.command = [
            sys.executable,
            "-c",
            f"import sys; sys.path.insert(0, {str(PACKAGE_PARENT)!r})\n{NO_SWARMS}"
            f"from {__name__} import install; install({str(directory)!r})\n"
            "from swarmcache.cli import main; sys.exit(main())",
        ]

    @contextmanager
    def slowed(self, device: str, bytes_per_s: float, after_bytes: int = 0) -> Iterator[None]:
        """Give each write or upload this rate in the block, once ``after_bytes`` have passed."""
        limit = self._directory / "new limit"
        limit.write_text(json.dumps([bytes_per_s, after_bytes]))
        limit = limit.rename(self._directory / device)
        try:
            yield
        finally:
            limit.unlink()

    def logged(self, *kinds: str) -> list[dict[str, Any]]:
        """The daemon's requests, their final events and its cuts, by the names of their classes."""
        *lines, _ = self._log.read_text().split("\n")
        return [entry for entry in map(json.loads, lines) if entry["kind"] in kinds]

    def clear_log(self) -> None:
        self._log.write_text("")


class _Device:
    """In the daemon: a device that is slow while its ``limit`` exists."""

    def __init__(self, limit: Path) -> None:
        self.limit = limit
        self._passed: list[int] = []  # the sizes since it has had a limit

    def wait_for(self, size_bytes: int) -> None:
        try:
            bytes_per_s, after_bytes = json.loads(self.limit.read_text())
        except FileNotFoundError:
            self._passed.clear()
            return

        self._passed.append(size_bytes)
        if sum(self._passed) > after_bytes:
            end_s = time.monotonic() + size_bytes / bytes_per_s
            while time.monotonic() < end_s and self.limit.exists():
                time.sleep(POLL_S)


def install(directory: str) -> None:
    """Make this process the daemon of a ``FastHardware``."""
    _look_fast()
    _obey_limits(Path(directory))
    _keep_log(Path(directory, "log"))


def _look_fast() -> None:
    measure = PeerRates.measure

    def measure_fast(rates, node, size_bytes, _request_s, _receive_s, now_s):
        measure(rates, node, size_bytes, size_bytes / FAST_BYTES_PER_S, 0.0, now_s)

    PeerRates.measure = measure_fast
    RateMeter.bytes_per_s = FAST_BYTES_PER_S
    downloads.buffer_max_bytes = lambda *_, **__: SPAN_MAX_BYTES
    chunk_io.threads_per_pipeline = lambda _, pipelines: chunk_client.threads_per_pipeline(
        CORES, pipelines
    )


def _obey_limits(directory: Path) -> None:
    disk, uploads = _Device(directory / DISK), _Device(directory / UPLOADS)
    write_piece, send = Partial.write_piece, chunk_server.ChunkServer._send_paced

    def write_slowly(partial, offset_bytes, data):
        disk.wait_for(len(data))
        write_piece(partial, offset_bytes, data)

    def send_slowly(server, sock, data):
        while data:
            piece_bytes = SEND_MAX_BYTES if uploads.limit.exists() else len(data)
            piece, data = data[:piece_bytes], data[piece_bytes:]
            uploads.wait_for(len(piece))
            send(server, sock, piece)

    Partial.write_piece = write_slowly
    chunk_server.ChunkServer._send_paced = send_slowly


def _keep_log(log: Path) -> None:
    handle, cut = NodeState.handle, chunk_io.ChunkIO.cut
    requests = {}

    def add(what, request=None):
        entry = {"kind": type(what).__name__}
        if request is not None:
            size_bytes = getattr(what, "size_bytes", request.length_bytes)
            entry |= {"is_long": request.is_long, "size_bytes": size_bytes}
        with log.open("a") as file:
            file.write(json.dumps(entry) + "\n")

    def handle_and_log(state, event, now_s):
        effects = handle(state, event, now_s)
        if isinstance(event, FetchEnded):
            add(event, requests.pop((event.version_id, event.chunk)))
        elif isinstance(event, events.RequestCancelled):
            add(event)

        for effect in effects:
            if isinstance(effect, events.FetchChunk):
                requests[effect.version_id, effect.chunk] = effect
                add(effect, effect)
        return effects

    def cut_and_log(io, effect):
        cut(io, effect)
        add(effect)

    NodeState.handle = handle_and_log
    chunk_io.ChunkIO.cut = cut_and_log
