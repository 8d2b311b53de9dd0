"""The tracker's torrents: members, partners and guardians."""

from __future__ import annotations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from swarmcache.chunks import full_mask, mask_to_bytes
from swarmcache.engine.logic.tracker.events import TrackerEffect
from swarmcache.engine.logic.tracker.torrents import QUERIED_MIN
from swarmcache.engine.wire.control import Missing
from swarmcache.engine.wire.control import ReportCorrupt as Corrupt
from tests.support.engine.daemon.torrent_bench import FILE, Bench


def test_lost_readers_chunks_are_searched_and_then_unread() -> None:
    bench = Bench()
    bench.connect("a", "b", "c")
    bench.join("a", "b", "c")
    bench.read("a", 0xFF)
    bench.has_read("a", 0x0F)
    assert bench.torrent.unread == 0xF0
    bench.lose("a")
    assert bench.torrent.unread == 0xF0

    (query,) = bench.queries("b")
    bench.answer("b", query, 0x03)
    assert (bench.torrent.members["b"].guarded, bench.torrent.unread) == (0x03, 0xF0)
    bench.wait()
    assert bench.torrent.unread == 0xFC
    assert bench.nodes["c"].silent and not bench.nodes["b"].silent


def test_trusted_complete_member_guards_unread_chunks() -> None:
    bench = Bench()
    bench.connect("a", "b")
    bench.holders = ["b"]
    bench.join("a")
    assert (bench.torrent.unread, bench.torrent.members["b"].guarded) == (0, 0xFF)

    effects: list[TrackerEffect] = []
    bench.torrents.distrust(Corrupt(FILE, "b"), 0.0, effects)
    bench.done(effects)
    bench.wait()
    assert bench.torrent.unread == 0xFF


def test_torrent_and_ticket_end_with_the_last_download() -> None:
    bench = Bench()
    bench.connect("a", "b")
    bench.join("a", "b")
    assert list(bench.ledger.waiting()) == [(FILE, "ada")]
    bench.lose("a")
    bench.torrents.leave(FILE, "b", 0.0, [])
    bench.done([])

    assert bench.torrents.get(FILE) is None and list(bench.ledger.waiting()) == []
    assert bench.torrents.wake_at_s() is None and not bench.torrents.of("b")


STEPS = st.lists(
    st.tuples(
        st.sampled_from(
            ["join", "lose", "read", "has read", "ran out", "complete", "missing", "lies", "wait"]
        ),
        st.sampled_from("abcd"),
        st.integers(0, 255),
    ),
    max_size=40,
)


@settings(deadline=None)
@given(STEPS, st.sampled_from([2, 40]))
def test_no_chunk_is_ever_lost(steps: list[tuple[str, str, int]], peers_max: int) -> None:
    bench = Bench(peers_max=peers_max)
    bench.connect(*"abcd")
    for step, name, mask in steps:
        torrent = bench.torrents.get(FILE)
        member = torrent.members.get(name) if torrent is not None else None
        effects: list[TrackerEffect] = []
        if step == "join":
            bench.join(name, held=mask)
        elif step == "wait":
            bench.wait()
        elif step == "complete" and torrent is not None:
            bench.torrents.completed(torrent, name, 0.0, effects)
        elif torrent is None or member is None:
            continue
        elif step == "lose":
            bench.lose(name)
            bench.connect(name)
        elif step == "read" and name not in bench.leased and torrent.unread & mask:
            bench.read(name, mask)
        elif step == "has read" and name in bench.leased:
            bench.has_read(name, mask)
        elif step == "ran out" and name in bench.leased:
            chunks = bench.leased.pop(name)
            bench.torrents.reading_ran_out(torrent, name, chunks, bench.now_s, bench.now_s, effects)
        elif step == "missing":
            bench.torrents.missing(name, Missing(FILE, mask_to_bytes(mask)), bench.now_s, effects)
        elif step == "lies":
            bench.torrents.distrust(Corrupt(FILE, name), bench.now_s, effects)
        bench.done(effects)
        if bench.torrents.get(FILE) is None:
            bench.leased.clear()


def test_another_holder_is_added_when_the_chosen_ones_are_silent() -> None:
    """Found in simulation: the file was read again, though a third node had all of it."""
    bench = Bench(peers_max=4)
    bench.holders = ["x", "y", "z"]
    bench.connect("a", *bench.holders)
    bench.join("a")
    chosen = sorted(bench.torrent.members.keys() - {"a"})
    assert len(chosen) == 2
    (other,) = set(bench.holders) - set(chosen)

    def misses_everything() -> None:
        effects: list[TrackerEffect] = []
        everything = mask_to_bytes(full_mask(bench.layout.chunk_count))
        bench.torrents.missing("a", Missing(FILE, everything), bench.now_s, effects)
        bench.done(effects)

    for _ in chosen:
        misses_everything()
        bench.wait()
    assert other in bench.torrent.members

    misses_everything()
    assert other in bench.torrent.partner_graph.of("a")
    assert not bench.torrent.unread


def test_search_includes_other_members_when_partners_are_few() -> None:
    """Found in simulation: three nodes died together, and a fourth with all chunks was not
    queried."""
    bench = Bench(peers_max=4)
    names = [f"n{number:02}" for number in range(20)]
    bench.connect(*names)
    bench.join(*names)
    bench.read("n00", 0xFF)
    bench.has_read("n00", 0xFF)
    partners = bench.torrent.partner_graph.of("n00") & set(names)
    assert len(partners) < QUERIED_MIN
    bench.lose("n00")

    asked = [name for name in names if bench.queries(name)]
    assert partners < set(asked) and len(asked) == QUERIED_MIN
    (other, *_) = set(asked) - partners
    (query,) = bench.queries(other)
    bench.answer(other, query, 0xFF)
    assert (bench.torrent.members[other].guarded, bench.torrent.unread) == (0xFF, 0)


@pytest.mark.parametrize("count", [2, 12, 60])
def test_every_new_member_gets_a_partner(count: int) -> None:
    bench = Bench(peers_max=8)
    names = [f"n{number:02}" for number in range(count)]
    bench.connect(*names)
    for name in names:
        bench.join(name)

    assert all(bench.torrent.partner_graph.of(name) for name in names)
