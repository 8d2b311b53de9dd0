"""An announcement of many chunks counts like one announcement for each."""

from random import Random

import pytest

from swarmcache.engine.logic.node.torrenting.availability import Availability, ChunkStates
from swarmcache.engine.logic.node.torrenting.peer_view import PeerView
from swarmcache.engine.wire.control import NodeAddress

CHUNKS = 12


def with_partners():
    peers = {node: PeerView(NodeAddress(node, 1), source=node != "c") for node in "abc"}
    return Availability(CHUNKS, ChunkStates(CHUNKS, None), peers, Random(1)), peers


@pytest.mark.parametrize("seed", range(40))
def test_a_run_of_chunks_counts_like_its_single_chunks(seed):
    rng = Random(seed)
    (together, peers), (singly, same_peers) = with_partners(), with_partners()
    for _ in range(10):
        node, first = rng.choice("abc"), rng.randrange(CHUNKS)
        chunks = [chunk for chunk in range(first, first + rng.randrange(6)) if rng.random() < 0.9]
        digests = [bytes([chunk, rng.random() < 0.1]) * 16 for chunk in chunks]

        new = together.add(peers[node], chunks, b"".join(digests))

        pairs = zip(chunks, digests, strict=True)
        assert new == sum(singly.add(same_peers[node], [chunk], it) for chunk, it in pairs)
        assert (together.digests, together.conflicts) == (singly.digests, singly.conflicts)
        together.check()
