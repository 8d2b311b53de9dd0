"""Three nodes with ``cf`` installed, for the scenarios in ``test_cf_scenarios.py``.

    with CfCluster(directory) as it:
        file = it.file("corpus")
        it.cf(it.here, file).copied(file)
        it.cf(it.a, file).copied_from_peers(file)

``here`` and ``b`` keep files used within the last hour; ``a`` may evict any file that is not in
use. ``b`` times out after ``STALL_S`` without progress. ``cf`` is run by its installed path, with
an empty environment.
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from swarmcache.store.index.database import LOG_SIZE_MAX_BYTES
from swarmcache.store.room.space import UNCOUNTED_MAX_BYTES
from swarmcache.tools.cf.install import install
from testbed.box import Box, Host, Process, wait_until
from tests.support.swarm_helpers import MIB, PATIENCE_S, TRANSFER_S, Swarm

FILE_BYTES = MIB
SPACE_BYTES = MIB // 2  # too little space for a file
MIN_FREE_BYTES = 32 * MIB
SLOW_MBIT = 16.0
# Takes 16 s on a slow link, in which a second command can start even on a busy machine.
LONG_BYTES = 32 * MIB
STALL_S = 3
# Makes a transfer outlast both the stall timeout of ``b`` and a lease.
SLOW_BYTES = int(1.3 * STALL_S * SLOW_MBIT * 1e6 / 8)


class Call:
    """One ``cf`` process on a node, with assertions about its result."""

    def __init__(self, process: Process, node: Host) -> None:
        self.process = process
        self.node = node

    @property
    def stderr_lines(self) -> list[str]:
        """Wait for the exit and return the lines of stderr."""
        self.process.wait(TRANSFER_S)
        return self.process.stderr.splitlines()

    @property
    def printed(self) -> list[str]:
        self.process.wait(TRANSFER_S)
        return self.process.stdout.removesuffix("\n").split("\n") if self.process.stdout else []

    def logs(self, *patterns: str) -> Call:
        """Assert that each pattern fully matches a separate line of stderr, in this order."""
        lines = iter(self.stderr_lines)
        for pattern in patterns:
            assert any(re.fullmatch(pattern, line) for line in lines), (pattern, self.stderr_lines)
        return self

    def does_not_log(self, pattern: str) -> Call:
        assert not any(re.search(pattern, line) for line in self.stderr_lines), (
            pattern,
            self.stderr_lines,
        )
        return self

    def exits(self, code: int) -> Call:
        assert self.process.wait(TRANSFER_S) == code, self.stderr_lines
        return self

    def prints(self, *lines: str | Path) -> Call:
        assert self.printed == [str(line) for line in lines], self.stderr_lines
        return self

    # Common assertions about a get

    def copied(self, file: Path) -> Call:
        """Assert that at least part of the file came from the file server."""
        return self.logs(re.escape(f"LOG: copied {file}"))._has_cached(file)

    def copied_from_peers(self, file: Path) -> Call:
        return self.logs(re.escape(f"LOG: copied peers:{file}"))._has_cached(file)

    def used_existing(self, file: Path) -> Call:
        return self.logs("LOG: using existing file")._has_cached(file)

    def original(self, file: Path) -> Call:
        """Assert the fallback: nothing was cached, and the original path was printed."""
        return self.exits(0).prints(file)

    def _has_cached(self, file: Path) -> Call:
        self.exits(0)
        (line,) = self.printed
        path = Path(line)
        assert path != file, self.stderr_lines
        assert path.is_relative_to(self.node.disk)
        assert str(path).endswith(str(file))
        assert path.read_bytes() == file.read_bytes()
        assert int(path.stat().st_mtime) == int(file.stat().st_mtime)
        return self

    @property
    def copy(self) -> Path:
        """The only path that was printed."""
        (line,) = self.printed
        return Path(line)


def _settle_index_log(node: Host) -> None:
    """The daemon truncates its index's log above a limit, which frees megabytes. Pad a log that is
    near the limit, so that this happens now and not during a scenario."""
    log = node.disk / "cache/.swarmcache/index.sqlite-wal"
    with open(log, "r+b") as file:
        if os.fstat(file.fileno()).st_size > LOG_SIZE_MAX_BYTES - 3 * MIB // 2:
            os.posix_fallocate(file.fileno(), 0, LOG_SIZE_MAX_BYTES + 1)
    wait_until(lambda: log.stat().st_size <= LOG_SIZE_MAX_BYTES, PATIENCE_S, "a shorter log")


class CfCluster:
    """The cluster, its files, and the operations that scenarios use."""

    def __init__(self, directory: Path) -> None:
        self.box = Box(hosts=3, rate_mbit=None, directory=directory, disk_mib=256)
        self.program = directory / "usr/local/bin/cf"
        install(directory / "usr/local")

    def __enter__(self) -> CfCluster:
        self.box.__enter__()
        try:
            self._start()
        except BaseException:
            self.box.__exit__(None, None, None)
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self.box.__exit__(None, None, None)

    def _start(self) -> None:
        settings = {
            "file_servers.default.slots_max": 1,
            "cache.min_free": MIN_FREE_BYTES,
        }
        self.swarm = Swarm(self.box, settings)
        self.here, self.a, self.b = self.box.nodes
        self.swarm.cluster.start_tracker()
        self.swarm.cluster.start_daemons([self.here])
        self.swarm.cluster.start_daemons([self.a], {"cache.min_age": "0s"})
        self.swarm.cluster.start_daemons([self.b], {"get.stall": f"{STALL_S}s"})
        self.swarm.wait_for_tracker(self.box.nodes)

    # Files

    def file(self, name: str, size_bytes: int = FILE_BYTES) -> Path:
        """Create or replace a file of random bytes on the file server."""
        return self.box.put(name, os.urandom(size_bytes))

    def files(self, name: str, count: int, size_bytes: int = FILE_BYTES) -> list[Path]:
        return [self.file(f"{name}.{number}", size_bytes) for number in range(1, count + 1)]

    def bundle(self, name: str, members: list[Path]) -> Path:
        return self.box.put(name, "".join(f"{member}\n" for member in members).encode())

    def local(self, node: Host, name: str, size_bytes: int = FILE_BYTES) -> Path:
        """A file on a node's own disk."""
        path = node.disk / name
        path.write_bytes(os.urandom(size_bytes))
        return path

    @contextmanager
    def limit_space(self, node: Host, room_bytes: int = SPACE_BYTES) -> Iterator[None]:
        """Fill the node's disk until the cache has only this much space left."""
        # A copy that is being synced cannot be evicted, and keeps its space if it was removed.
        wait_until(lambda: not self.swarm.status(node)["node"]["syncing"], PATIENCE_S, "the sync")
        _settle_index_log(node)
        subprocess.run(["sync", "-f", node.disk], check=True)  # settles the free block count
        status = os.statvfs(node.disk)
        kept_bytes = MIN_FREE_BYTES + UNCOUNTED_MAX_BYTES + room_bytes
        size_bytes = status.f_bavail * status.f_frsize - kept_bytes
        assert size_bytes > 0
        filler = node.disk / "filler"
        with open(filler, "wb") as file:
            os.posix_fallocate(file.fileno(), 0, size_bytes)
        try:
            yield
        finally:
            filler.unlink()

    # Links

    @contextmanager
    def slow(self, host: Host) -> Iterator[None]:
        host.shape(up_mbit=SLOW_MBIT, down_mbit=SLOW_MBIT)
        self._received_bytes = {node.name: node.bytes_received_so_far() for node in self.box.nodes}
        try:
            yield
        finally:
            host.shape(up_mbit=None, down_mbit=None)

    # Commands

    def cf(self, node: Host, *words: str | Path, online: bool = True) -> Call:
        """Start ``cf`` with an empty environment, or with one in which it finds no daemon."""
        environment = [] if online else ["SWARMCACHE_SOCKET=/run/no-daemon"]
        process = node.start(["env", "-i", *environment, self.program, *words], log="cf")
        return Call(process, node)

    def get(self, node: Host, file: Path) -> Path:
        """Cache a file as test setup and return its copy."""
        return self.cf(node, file).exits(0).copy

    def wait_for_bytes(self, node: Host) -> None:
        """Wait until the node has received some data within ``slow``.

        Its status would not do: a file that travels as one run shows no byte until it is complete.
        """
        enough_bytes = self._received_bytes[node.name] + MIB // 4
        wait_until(lambda: node.bytes_received_so_far() > enough_bytes, PATIENCE_S, "some data")

    def forget(self, node: Host, *files: Path) -> None:
        """Remove copies from the node's cache."""
        removed = self.swarm.cluster.command(node, "rm", *files)
        assert removed.wait(TRANSFER_S) == 0, removed.stderr

    def forget_all(self, node: Host) -> None:
        if self.swarm.status(node)["node"]["disk"]["file_count"]:
            self.forget(node, Path("/"))

    def restart_tracker(self, *, forget: bool = False) -> None:
        """Kill and restart the tracker, optionally without its state directory."""
        tracker = self.swarm.cluster.tracker
        assert tracker is not None
        self.box.head.kill(tracker)
        if forget:
            shutil.rmtree(self.box.head.disk / "tracker")
        self.swarm.cluster.start_tracker()
        self.swarm.wait_for_tracker(self.box.nodes)
