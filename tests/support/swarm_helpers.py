"""Helpers for tests of a whole swarm: files with known content, gets on many nodes, and status.

with Box(hosts=4, directory=tmp_path) as box:
    swarm = Swarm(box, {"file_servers.default.slots_max": 2})
    swarm.start()
    file = swarm.put("corpus", 16 * MIB)
    gets = swarm.get_everywhere(file)
    holder = swarm.wait_for_reader()
"""

from __future__ import annotations

import hashlib
import os
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from blake3 import blake3

from swarmcache.engine.client.daemon_client import BaseClient
from swarmcache.errors import DaemonUnavailable
from testbed.box import Box, Cluster, Host, Process, wait_until

MIB = 1024 * 1024
# Size of the chunks of all files up to 128 MiB.
CHUNK_BYTES = 256 * 1024
# The timeout for events that take seconds, with a margin for a busy machine.
PATIENCE_S = 30.0
# The timeout for a whole transfer, which takes a few seconds in all tests.
TRANSFER_S = 90.0

# A daemon with intact copies that flips one bit in every piece that it sends.
FLIPPING_DAEMON = (
    "-c",
    """
import sys
from swarmcache.engine.net.source_bytes import SpanSource

def read_flipped(span, sent_bytes, into, read=SpanSource.read):
    data = bytearray(read(span, sent_bytes, into))
    if data:
        data[len(data) // 2] ^= 1
    return memoryview(data)

SpanSource.read = read_flipped
from swarmcache.cli import main
sys.exit(main())
""",
)


@dataclass(frozen=True)
class Reader:
    """A node in the middle of a leased range, and the id of its lease."""

    node: Host
    lease_id: int


def random_bytes(size_bytes: int) -> bytes:
    """Several times as fast as ``os.urandom``."""
    return blake3(os.urandom(16)).digest(size_bytes)


def digest_of(path: Path) -> str:
    """The BLAKE3 of a file, which may be on a node's disk."""
    with open(path, "rb") as file:
        return hashlib.file_digest(file, blake3).hexdigest()


class Swarm:
    """swarmcache on all nodes of a box, observed from outside.

    ``digests``: by path, the digest of every version put on the file server, the current one last.
    """

    def __init__(self, box: Box, settings: Mapping[str, object] | None = None) -> None:
        self.box = box
        self.cluster = Cluster(box, settings)
        self.digests: dict[Path, list[str]] = {}

    def start(self, nodes: Iterable[Host] | None = None) -> None:
        """Start the tracker and daemons on ``nodes`` (default: all), and wait for them to
        connect."""
        nodes = self.box.nodes if nodes is None else list(nodes)
        self.cluster.start(nodes)
        self.wait_for_tracker(nodes)

    def wait_for_tracker(self, nodes: Iterable[Host]) -> None:
        for node in nodes:
            self.wait_for(
                node, lambda status: status["node"]["tracker_connected"], "a connected tracker"
            )

    def put(self, name: str, size_bytes: int) -> Path:
        """Create or replace a file of random bytes on the file server."""
        data = random_bytes(size_bytes)
        path = self.box.put(name, data)
        self.digests.setdefault(path, []).append(blake3(data).hexdigest())
        return path

    def append(self, path: Path, size_bytes: int) -> None:
        """Append random bytes to a file."""
        with open(path, "ab") as file:
            file.write(os.urandom(size_bytes))
        self.digests[path].append(digest_of(path))

    # Gets

    def get_everywhere(self, path: Path, nodes: Iterable[Host] | None = None) -> list[Process]:
        """Start a ``get`` on each of ``nodes`` (default: all)."""
        nodes = self.box.nodes if nodes is None else nodes
        return [self.cluster.get(node, path) for node in nodes]

    def paths(self, gets: Iterable[Process]) -> list[Path]:
        """The path that each of these single-file ``get``s printed. They must exit with 0."""
        return [path for get in gets for path in self.cluster.paths(get, TRANSFER_S)]

    def assert_all_cached(self, gets: Iterable[Process], path: Path) -> None:
        """Assert that every ``get`` printed a copy on its own node, with the current content."""
        gets = list(gets)
        found = self.paths(gets)
        reasons = [get.stderr for get in gets]
        assert path not in found, f"the original path was printed: {reasons}"
        assert len(set(found)) == len(found), "two nodes printed the same path"
        assert {digest_of(copy) for copy in found} == {self.digests[path][-1]}

    def assert_right(self, gets: Iterable[Process], path: Path) -> None:
        """Assert that every ``get`` printed the original path or a copy with the current
        content."""
        for found in self.paths(gets):
            assert digest_of(found) == self.digests[path][-1], f"wrong bytes in {found}"

    # Status

    def status(self, node: Host) -> dict[str, Any]:
        """The node's ``swarmcache status --json``, without starting a process."""
        socket = f"/proc/{node.keeper.pid}/root{Cluster.SOCKET}"
        with BaseClient(socket) as client:
            return client.status()

    def wait_for(
        self,
        node: Host,
        condition: Callable[[dict[str, Any]], object],
        what: str,
        timeout_s: float = PATIENCE_S,
    ) -> None:
        """Wait until the node's status meets the condition. The node may be unreachable at
        first."""

        def fulfilled() -> bool:
            try:
                status = self.status(node)
            except DaemonUnavailable:
                return False
            return bool(condition(status))

        wait_until(fulfilled, timeout_s, f"{what}, seen from {node.name}")

    def node_id(self, node: Host) -> str:
        """The node's name in messages and in the status."""
        return f"{node.address}:{Cluster.DAEMON_PORT}"

    def wait_until_idle(self, node: Host) -> None:
        """Wait for syncs and uploads, which can outlast a ``get`` and keep its copy open."""

        def idle() -> bool:
            status = self.status(node)["node"]
            return not status["syncing"] and not status["uploads"]

        wait_until(idle, PATIENCE_S, f"durable copies and no uploads on {node.name}")

    def wait_for_reader(self) -> Reader:
        """Wait until all nodes are in one torrent and one has read part of its leased range.

        The file server must be slow, so that the node is still reading when this returns.
        """
        seen_from = self.box.nodes[0]
        self.wait_for(
            seen_from,
            lambda status: (
                [len(self.box.nodes)]
                == [torrent["members"] for torrent in (status["cluster"] or {}).get("swarms", [])]
            ),
            "one torrent with all nodes in it",
        )
        hosts = {self.node_id(node): node for node in self.box.nodes}

        def reading() -> Reader | None:
            for server in (self.status(seen_from)["cluster"] or {}).get("file_servers", []):
                for lease in server["leases"]:
                    node = hosts.get(lease["node"])
                    if node is not None and self._has_read_from(node, lease["first"] * CHUNK_BYTES):
                        return Reader(node, lease["lease_id"])
            return None

        found = wait_until(reading, PATIENCE_S, "a node in the middle of a leased range")
        assert found is not None
        return found

    def _has_read_from(self, node: Host, offset: int) -> bool:
        return any(
            access.host == node.name and offset <= access.offset < offset + CHUNK_BYTES
            for access in self.box.file_server.reads()
        )

    def wait_for_done(self, node: Host, done_bytes: int) -> int:
        """Wait until the node's only download has ``done_bytes`` on disk; return the actual
        count."""
        found = 0

        def enough(status: dict[str, Any]) -> bool:
            nonlocal found
            found = sum(each["done_bytes"] for each in status["node"]["downloads"])
            return found >= done_bytes

        self.wait_for(node, enough, f"{done_bytes} bytes")
        return found


def leases_in(status: Mapping[str, Any]) -> dict[str, int]:
    """The lease id of each node in a status; empty if the tracker was unreachable."""
    servers = (status["cluster"] or {}).get("file_servers", [])
    return {lease["node"]: lease["lease_id"] for server in servers for lease in server["leases"]}
