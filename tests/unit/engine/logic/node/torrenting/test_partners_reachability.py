"""A download's reports of unreachable peers, and what the tracker makes of them."""

import pytest

from swarmcache.chunks import mask_of
from swarmcache.engine.logic.node.events import ChunkArrived, FetchChunk, PeerUnreachable
from swarmcache.engine.logic.node.fetching import UNREACHABLE_AFTER_MAX_S
from swarmcache.engine.wire.control import Missing
from tests.support.engine.daemon import torrent_bench
from tests.support.engine.daemon.node_bench import HIGHER, LOWER, ME, Bench, have, of, sent, version

FILE = version(chunks=4)
CHUNKS = {LOWER: (0, 1), HIGHER: (2, 3)}


def chunks_of(peers):
    return mask_of(chunk for peer in peers for chunk in CHUNKS[peer])


def stalled(peers):
    """A node whose requests to these peers have long failed, and its next one to ``LOWER``."""
    node = Bench()
    node.begin(FILE)
    for peer in peers:
        node.meet(peer, FILE)
        node.from_peer(peer, have(FILE, *CHUNKS[peer]))
    fetches, end_s = of(FetchChunk, node.seen), node.now_s + UNREACHABLE_AFTER_MAX_S
    while node.now_s <= end_s or not fetches:
        for fetch in fetches:
            node.apply(PeerUnreachable(FILE.version_id, fetch.chunk, fetch.address.node, "reset"))
        fetches = of(FetchChunk, node.wait_until(node.now_s + 0.25))
    return node, next(fetch for fetch in fetches if fetch.address == LOWER)


def chunks_to_read_again(node, peers):
    """What a tracker would lease to the node after all its reports, although peers hold it."""
    tracker = torrent_bench.Bench(chunks=4)
    names = [each.node for each in (ME, *peers)]
    tracker.connect(*names)
    tracker.join(*names)
    for peer in peers:
        tracker.read(peer.node, chunks_of([peer]))
        tracker.has_read(peer.node, chunks_of([peer]))
    for report in sent(Missing, node.seen):
        message = Missing(torrent_bench.FILE, report.wanted, report.unreachable)
        tracker.torrents.missing(ME.node, message, tracker.now_s, [])
    stranded = tracker.torrent.stranded.get(ME.node)
    return stranded.chunks if stranded else 0


@pytest.mark.parametrize("others", [[], [HIGHER]], ids=["the only peer", "one of two"])
def test_the_chunks_of_a_reported_peer_are_not_read_again_once_it_delivers(others):
    peers = [LOWER, *others]
    node, fetch = stalled(peers)
    assert chunks_to_read_again(node, peers) == chunks_of(peers)

    node.apply(ChunkArrived(FILE.version_id, fetch.chunk, LOWER.node))

    assert chunks_to_read_again(node, peers) == chunks_of(others)
