"""The state machine of one download, and peers that announce chunks to it."""

from __future__ import annotations

from random import Random

from swarmcache.chunks import ChunkLayout, FileVersion
from swarmcache.engine.logic.node.torrenting.download import Download
from swarmcache.engine.logic.node.torrenting.spans import PeerRates
from swarmcache.engine.wire.control import NodeAddress

CHUNK_BYTES = 100
WINDOW = 4


def right(chunk: int) -> bytes:
    return b"right %03d" % chunk + bytes(23)


def address(node: str, rack: str = "") -> NodeAddress:
    return NodeAddress(node, 7382, rack=rack)


def fresh(chunk_count: int, *, seed: int = 1, peers: str = "", rack: str = "") -> Download:
    """A download whose last chunk is one byte long, with these peers."""
    size_bytes = max((chunk_count - 1) * CHUNK_BYTES + 1, 0)
    layout = ChunkLayout(size_bytes, CHUNK_BYTES)
    assert layout.chunk_count == chunk_count
    version = FileVersion(b"/nfs/file", size_bytes, 1)
    download = Download(version, layout, Random(seed), WINDOW, rack, PeerRates())
    for node in peers:
        download.add_peer(address(node), source=True)
    return download


def announce(download: Download, node: str, *chunks: int) -> None:
    download.peer_has(node, chunks, b"".join(right(chunk) for chunk in chunks))
