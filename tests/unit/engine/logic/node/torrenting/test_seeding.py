"""Announcing replicas, and leaving torrents with another chunk size."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from swarmcache.engine.logic.node.events import LoadManifest, NodeEffect, SendToPeer
from swarmcache.engine.logic.node.torrenting.seeding import Seeds
from swarmcache.engine.wire.control import HAVE_CHUNKS_MAX, Gone, Have

FILE = b"a" * 32
CUT = 1000
NODES = ["a:1", "b:1", "c:1"]


def sent(effects: list[NodeEffect]) -> list[tuple[str, int, bool]]:
    """How many chunks were announced to each partner, and whether as complete."""
    return [
        (effect.node, len(effect.message.chunks), effect.message.complete)
        for effect in effects
        if isinstance(effect, SendToPeer) and isinstance(effect.message, Have)
    ]


STEPS = st.lists(
    st.tuples(
        st.sampled_from(("greet", "load", "gone", "part", "drop")),
        st.sampled_from(NODES),
        st.sampled_from((0, CUT, CUT, 2 * CUT)),
    ),
    max_size=20,
)


@given(STEPS)
def test_all_chunks_are_announced_to_every_partner_once_the_digests_are_loaded(
    steps: list[tuple[str, str, int]],
) -> None:
    seeds = Seeds()
    digests = [bytes([chunk]) * 32 for chunk in range(3)]
    loading = loaded = False
    told_of: set[str] = set()
    for action, node, chunk_size_bytes in steps:
        effects: list[NodeEffect] = []
        stays = True
        match action:
            case "greet":
                stays = seeds.greet(FILE, node, chunk_size_bytes, effects)
                loading = loading or LoadManifest(FILE) in effects
            case "load" if loading:
                loaded = True
                stays = seeds.loaded(FILE, digests, CUT, effects)
            case "gone" if loading:
                stays = seeds.loaded(FILE, [], 0, effects)
            case "part":
                seeds.part(FILE, node)
            case "drop":
                stays = False
        told_of |= {each for each, _, complete in sent(effects) if complete}
        if not stays:
            for each in seeds.nodes(FILE):
                seeds.part(FILE, each)
        told_of &= set(seeds.nodes(FILE))
        if not seeds.nodes(FILE):
            loading = loaded = False
        seeds.check()
        assert not loaded or told_of == set(seeds.nodes(FILE))
        assert seeds.held(FILE) == (0b111 if loaded else 0)


def test_a_large_replica_takes_several_messages_and_the_last_is_marked_complete() -> None:
    seeds = Seeds()
    effects: list[NodeEffect] = []
    seeds.greet(FILE, NODES[0], CUT, effects)
    assert effects == [LoadManifest(FILE)]

    effects.clear()
    assert seeds.loaded(FILE, [b"d" * 32] * (HAVE_CHUNKS_MAX + 1), CUT, effects)
    assert sent(effects) == [(NODES[0], HAVE_CHUNKS_MAX, False), (NODES[0], 1, True)]


def test_a_chunk_size_mismatch_sends_gone_to_all_partners() -> None:
    seeds = Seeds()
    effects: list[NodeEffect] = []
    for node in NODES[:2]:
        assert seeds.greet(FILE, node, CUT, effects)
    assert seeds.loaded(FILE, [b"d" * 32], CUT, effects)

    effects.clear()
    assert not seeds.greet(FILE, NODES[2], 2 * CUT, effects)
    assert effects == [SendToPeer(node, Gone(FILE)) for node in NODES]


def test_a_finished_download_keeps_serving_incomplete_partners() -> None:
    seeds = Seeds()
    effects: list[NodeEffect] = []
    for node in NODES[:2]:
        seeds.serve(FILE, node, [b"d" * 32], CUT, effects)

    assert sent(effects) == [(node, 0, True) for node in NODES[:2]]
    assert seeds.nodes(FILE) == NODES[:2]
    assert seeds.held(FILE) == 1
