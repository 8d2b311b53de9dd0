"""Chunk states, requests and announcements of one download."""

from __future__ import annotations

import heapq
import math
from collections import Counter

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from swarmcache.chunks import chunks_in, full_mask
from swarmcache.engine.logic.node.events import FetchChunk, SendToPeer
from swarmcache.engine.logic.node.torrenting.announcements import ANNOUNCE_INTERVAL_S, STAGGER_S
from swarmcache.engine.logic.node.torrenting.download import Download
from swarmcache.engine.logic.node.torrenting.peer_view import FAILURE_BACKOFF_MAX_S
from swarmcache.engine.logic.node.torrenting.pickers import COMING_S
from swarmcache.engine.wire.control import HAVE_CHUNKS_MAX, Have
from tests.support.engine.daemon.downloads import (
    CHUNK_BYTES,
    WINDOW,
    address,
    announce,
    fresh,
    right,
)

NODES = ["a", "b", "c", "d"]
nodes = st.sampled_from(NODES)


def wrong(chunk: int) -> bytes:
    return b"wrong %03d" % chunk + bytes(23)


def told_chunks(sent: list[SendToPeer]) -> Counter[tuple[str, int]]:
    """How often each chunk was announced to each peer."""
    return Counter((apply.node, chunk) for apply in sent for chunk in _chunks_of(apply))


def _chunks_of(apply: SendToPeer) -> list[int]:
    return list(getattr(apply.message, "chunks", []))


class AnyOrderOfEvents(RuleBasedStateMachine):
    """Peers join, send corrupt data, stall and leave; leases begin and end."""

    @initialize(
        chunk_count=st.integers(0, 7),
        seed=st.integers(0, 3),
        racks=st.lists(st.sampled_from(["", "r1", "r2"]), min_size=5, max_size=5),
        data=st.data(),
    )
    def begin(self, chunk_count: int, seed: int, racks: list[str], data: st.DataObject) -> None:
        self.racks = racks
        self.download = fresh(chunk_count, seed=seed, rack=racks[0])
        self.count = chunk_count
        self.now_s = 0.0
        self.flying: set[tuple[int, str]] = set()
        self.has_retried = False
        self.lease: tuple[int, int] | None = None
        self.announced: dict[str, dict[int, bytes]] = {}
        self.sources: set[str] = set()
        recovered = data.draw(st.sets(st.integers(0, 6)))
        self.held = {chunk for chunk in recovered if chunk < chunk_count}
        self.download.recovered({chunk: right(chunk) for chunk in self.held})

    @rule(node=nodes, source=st.booleans())
    def peer_comes(self, node: str, source: bool) -> None:
        rack = self.racks["abcd".index(node) + 1]
        sent = self.download.add_peer(address(node, rack), source=source)
        assert sent, "even who holds nothing says that it is in the torrent"
        assert {apply.node for apply in sent} == {node}
        assert {chunk for _, chunk in told_chunks(sent)} <= self.held
        if node not in self.announced:
            self.announced[node] = {}
            if source:
                self.sources.add(node)

    @rule(node=nodes)
    def peer_goes(self, node: str) -> None:
        self.download.remove_peer(node)
        self.announced.pop(node, None)
        self.sources.discard(node)

    @rule(node=nodes)
    def distrust(self, node: str) -> None:
        self.download.distrust(node)
        self.sources.discard(node)

    @rule(node=nodes, chunks=st.lists(st.integers(0, 8), max_size=8), corrupt=st.booleans())
    def peer_has(self, node: str, chunks: list[int], corrupt: bool) -> None:
        digests = [wrong(chunk) if corrupt else right(chunk) for chunk in chunks]
        self.download.peer_has(node, chunks, b"".join(digests))
        if node in self.announced:
            for chunk, digest in zip(chunks, digests, strict=True):
                self.announced[node].setdefault(chunk, digest)

    @rule(node=nodes, chunks=st.lists(st.integers(0, 8), max_size=3))
    def peer_brings(self, node: str, chunks: list[int]) -> None:
        self.download.peer_brings(node, chunks, self.now_s)

    @rule(room=st.integers(0, 8))
    def ask(self, room: int) -> None:
        requests = self.download.requests(self.now_s, room)
        assert len(requests) <= room
        for request in requests:
            self._check_request(request)
            self.flying.add((request.chunk, request.address.node))
            self.has_retried |= bool(self.download.peers[request.address.node].error)
        assert len(self.flying) <= WINDOW + self.has_retried

    def _check_request(self, request: FetchChunk) -> None:
        chunk, node = request.chunk, request.address.node
        assert (chunk, node) not in self.flying, "asked twice"
        assert chunk not in self.held
        assert node in self.sources
        assert chunk in self.announced[node]
        assert request.length_bytes == self.download.layout.length_bytes(chunk)
        assert not self._in_lease(chunk)
        if any(other == chunk for other, _ in self.flying):
            assert (
                not self.download._chunks.missing & self.download.availability.picker.available
            ), "a needless hedge"

    def _in_lease(self, chunk: int) -> bool:
        return bool(self.download._chunks.reading >> chunk & 1)

    @precondition(lambda self: self.flying)
    @rule(data=st.data(), outcome=st.sampled_from(["arrived", "absent", "busy", "failed", "wrong"]))
    def request_ends(self, data: st.DataObject, outcome: str) -> None:
        chunk, node = data.draw(st.sampled_from(sorted(self.flying)))
        self.flying.discard((chunk, node))
        match outcome:
            case "arrived":
                self.download.chunk_arrived(chunk, node, self.now_s)
                self.held.add(chunk)
            case "absent":
                self.download.chunk_absent(chunk, node, self.now_s)
                self.announced.get(node, {}).pop(chunk, None)
            case "busy":
                self.download.peer_busy(chunk, node, self.now_s)
            case "failed":
                self.download.peer_failed(chunk, node, self.now_s)
            case "wrong":
                self.download.chunk_corrupt(chunk, node, self.now_s)
                self.sources.discard(node)

    @precondition(lambda self: self.lease is None and self.count > 0)
    @rule(data=st.data())
    def lease_begins(self, data: st.DataObject) -> None:
        first = data.draw(st.integers(0, self.count - 1))
        self.lease = (first, data.draw(st.integers(1, self.count - first)))
        self.download.read_begins(*self.lease)

    @precondition(lambda self: self.lease is not None)
    @rule(data=st.data())
    def chunk_is_read(self, data: st.DataObject) -> None:
        assert self.lease is not None
        first, count = self.lease
        chunk = data.draw(st.integers(first, first + count - 1))
        self.download.chunks_read({chunk: right(chunk)})
        self.held.add(chunk)

    @precondition(lambda self: self.lease is not None)
    @rule()
    def lease_ends(self) -> None:
        assert self.lease is not None
        self.download.read_ends(*self.lease)
        self.lease = None

    @rule(passed_s=st.sampled_from([0.0, 0.01, 0.05, 0.5, 40.0]))
    def time_passes(self, passed_s: float) -> None:
        self.now_s += passed_s

    @rule()
    def announcements(self) -> None:
        sent = self.download.announcements(self.now_s)
        for (node, chunk), times in told_chunks(sent).items():
            assert times == 1
            assert chunk in self.held
            assert node in self.announced
            assert not self.download.peers[node].mask >> chunk & 1, "told to one who has it"
        if told_chunks(sent):
            assert self.download.announcements(self.now_s + ANNOUNCE_INTERVAL_S / 2) == []

    @invariant()
    def every_chunk_is_in_one_state(self) -> None:
        if not hasattr(self, "download"):
            return
        self.download.check()
        assert set(chunks_in(self.download.held)) == self.held
        assert self.download.complete == (len(self.held) == self.count)
        unreachable = self.download.availability.unreachable(self.now_s)
        reach = {chunk for node in self.sources for chunk in chunks_in(self._mask(node))}
        missing = set(chunks_in(self.download._chunks.missing))
        assert set(chunks_in(unreachable)) >= missing - reach
        wake_at_s = self.download.wake_at_s(self.now_s)
        assert wake_at_s is None or wake_at_s > self.now_s or self._announcement_is_due()

    def _announcement_is_due(self) -> bool:
        return self.download._announcements.wake_at_s() <= self.now_s

    def _mask(self, node: str) -> int:
        return self.download.peers[node].mask

    def teardown(self) -> None:
        """One correct, complete peer suffices to finish from any state."""
        if not hasattr(self, "download"):
            return
        for chunk, node in sorted(self.flying):
            self.download.peer_failed(chunk, node, self.now_s)
        if self.lease is not None:
            self.download.read_ends(*self.lease)
        for node in list(self.download.peers):
            self.download.remove_peer(node)
        self.download.add_peer(address("z"), source=True)
        announce(self.download, "z", *range(self.count))
        for _ in range(self.count):
            for request in self.download.requests(self.now_s, 100):
                self.download.chunk_arrived(request.chunk, "z", self.now_s)
        self.download.check()
        assert self.download.complete


TestAnyOrderOfEvents = pytest.mark.slow(AnyOrderOfEvents.TestCase)
TestAnyOrderOfEvents.settings = settings(max_examples=150, stateful_step_count=40, deadline=None)


def asked(download: Download, now_s: float = 0.0, room: int = 100) -> list[tuple[int, str]]:
    return [(request.chunk, request.address.node) for request in download.requests(now_s, room)]


def test_an_empty_file_is_complete_immediately() -> None:
    download = fresh(0, peers="a")

    assert download.complete
    assert download.digests == ()
    assert asked(download) == []
    download.check()


def test_the_rarest_chunk_of_a_peer_is_requested_first() -> None:
    download = fresh(3, peers="abc")
    announce(download, "a", 0, 1, 2)
    announce(download, "b", 0, 1)
    announce(download, "c", 0)

    first: dict[str, int] = {}
    for chunk, node in asked(download):
        first.setdefault(node, chunk)

    assert first["a"] == 2


def test_the_last_chunk_is_requested_with_its_own_length() -> None:
    download = fresh(2, peers="a")
    announce(download, "a", 0, 1)

    lengths = {request.chunk: request.length_bytes for request in download.requests(0.0, 10)}

    assert lengths == {0: CHUNK_BYTES, 1: 1}


def test_requests_are_spread_over_the_peers() -> None:
    download = fresh(40, peers="abcd")
    for node in "abcd":
        announce(download, node, *range(40))

    per_peer = Counter(node for _, node in asked(download))

    assert per_peer == dict.fromkeys("abcd", 1)


def test_fewer_peers_get_more_concurrent_requests_each() -> None:
    download = fresh(40, peers="ab")
    for node in "ab":
        announce(download, node, *range(40))

    assert Counter(node for _, node in asked(download)) == {"a": 2, "b": 2}


def test_the_peer_that_has_just_delivered_is_preferred() -> None:
    """It has a free upload slot, whereas all other peers may be busy."""
    for seed in range(20):
        download = fresh(40, seed=seed, peers="abcdefgh")
        for node in "abcdefgh":
            announce(download, node, *range(40))
        asked_at = {node: chunk for chunk, node in asked(download)}
        now_s = 0.0
        for node in list(asked_at) * 5:
            now_s += 0.1
            download.chunk_arrived(asked_at[node], node, now_s)
            [(chunk, again)] = asked(download, now_s)
            asked_at[again] = chunk

            assert again == node


def test_a_slow_peer_is_not_preferred() -> None:
    slow_again = 0
    for seed in range(50):
        download = fresh(40, seed=seed, peers="abcdefgh")
        for node in "abcdefgh":
            announce(download, node, *range(40))
        (slow_chunk, slow), *others = asked(download)
        for chunk, node in others:
            download.chunk_arrived(chunk, node, 0.1)
        asked(download, 0.1)
        download.chunk_arrived(slow_chunk, slow, 10.0)
        slow_again += [node for _, node in asked(download, 10.0)] == [slow]

    assert slow_again < 25  # only at random, as one of five idle peers


@pytest.mark.parametrize("turnaround_s", [0.0, 0.5], ids=["plain", "pipelined"])
@pytest.mark.parametrize("seed", range(3))
def test_most_chunks_come_from_the_faster_holder_even_if_it_announces_last(seed, turnaround_s):
    chunk_s = {"a": 1.0, "b": 0.1}
    download = fresh(200, seed=seed, peers="ab")
    announce(download, "a", *range(200))
    arrivals, free_s, delivered = [], Counter(), Counter()

    def ask(now_s):
        for request in download.requests(now_s, WINDOW):
            node, pipeline = request.address.node, request.pipeline
            free_s[pipeline] = max(free_s[pipeline], now_s) + chunk_s[node]
            heapq.heappush(arrivals, (free_s[pipeline], request.chunk, node))

    ask(0.0)
    announce(download, "b", *range(200))
    while not download.complete:
        now_s, chunk, node = heapq.heappop(arrivals)
        download.chunk_arrived(chunk, node, now_s, turnaround_s)
        delivered[node] += 1
        ask(now_s)

    assert delivered["b"] > 2 * delivered["a"]


def test_a_removed_or_distrusted_peer_gets_no_requests() -> None:
    for end in (Download.remove_peer, Download.distrust):
        download = fresh(9, peers="ab")
        announce(download, "a", *range(9))
        announce(download, "b", *range(9))
        chunk = next(chunk for chunk, node in asked(download) if node == "a")
        download.chunk_arrived(chunk, "a", 0.1)
        end(download, "a")

        assert {node for _, node in asked(download, 0.1)} == {"b"}


def test_requests_stay_within_the_given_limit() -> None:
    download = fresh(10, peers="a")
    announce(download, "a", *range(10))

    assert len(asked(download, room=3)) == 3
    assert asked(download, room=0) == []


def test_a_busy_peer_ranks_last_until_it_has_delivered() -> None:
    first = set()
    for seed in range(20):
        download = fresh(8, seed=seed)
        download.add_peer(address("a"), source=True, busy=True)
        announce(download, "a", *range(8))
        delivered = seed % 2
        if delivered:
            (request,) = download.requests(0.0, 1)
            download.chunk_arrived(request.chunk, "a", 0.1)
            (request,) = download.requests(0.1, 1)  # to the same peer, which has a free slot
            download.chunk_absent(request.chunk, "a", 0.1)
        for node in "bc":
            download.add_peer(address(node), source=True)
            announce(download, node, *range(8))
        (request,) = download.requests(0.2, 1)
        first.add((delivered, request.address.node))

    assert first == {(0, "b"), (0, "c"), (1, "a"), (1, "b"), (1, "c")}


def test_a_peer_with_another_digest_is_no_holder() -> None:
    download = fresh(1, peers="ab")
    announce(download, "a", 0)
    download.peer_has("b", [0], wrong(0))
    download.remove_peer("a")

    assert asked(download) == []
    assert download.availability.conflicts == 1


def test_a_digest_is_forgotten_with_its_last_announcer() -> None:
    download = fresh(1, peers="a")
    download.peer_has("a", [0], wrong(0))
    download.remove_peer("a")
    download.add_peer(address("b"), source=True)
    announce(download, "b", 0)

    assert [request.digest for request in download.requests(0.0, 1)] == [right(0)]


def test_a_digest_is_forgotten_if_its_peer_leaves_during_a_lease() -> None:
    download = fresh(1, peers="a")
    download.peer_has("a", [0], wrong(0))
    download.read_begins(0, 1)
    download.remove_peer("a")
    download.read_ends(0, 1)
    download.add_peer(address("b"), source=True)
    announce(download, "b", 0)

    assert [request.digest for request in download.requests(0.0, 1)] == [right(0)]


def test_a_digest_is_forgotten_if_its_peer_leaves_during_a_request() -> None:
    download = fresh(1, peers="a")
    download.peer_has("a", [0], wrong(0))
    download.requests(0.0, 1)
    download.remove_peer("a")
    download.peer_failed(0, "a", 1.0)
    download.add_peer(address("b"), source=True)
    announce(download, "b", 0)

    assert [request.digest for request in download.requests(1.0, 1)] == [right(0)]


def test_a_local_read_overrides_an_announced_digest() -> None:
    download = fresh(1, peers="a")
    download.peer_has("a", [0], wrong(0))
    download.read_begins(0, 1)

    download.chunks_read({0: right(0)})

    assert download.digests == (right(0),)
    assert not download.availability.is_complete("a")
    assert told_chunks(download.announcements(1.0)) == Counter({("a", 0): 1})


def test_a_distrusted_peer_gets_announcements_but_no_requests() -> None:
    download = fresh(2, peers="ab")
    announce(download, "a", 0, 1)
    announce(download, "b", 0)
    (request,) = (request for request in download.requests(0.0, 9) if request.chunk == 1)
    download.chunk_corrupt(1, request.address.node, 0.5)
    announce(download, "a", 0, 1)
    download.read_begins(1, 1)
    download.chunks_read({1: right(1)})

    assert "a" not in [node for _, node in asked(download, 1.0)]
    assert ("b", 1) in told_chunks(download.announcements(1.0))


def test_pending_requests_still_count_after_a_peer_reconnects() -> None:
    for seed in range(10):
        download = fresh(2, seed=seed, peers="a")
        announce(download, "a", 0)
        assert asked(download) == [(0, "a")]
        download.remove_peer("a")
        for node in "ab":
            download.add_peer(address(node), source=True)
            announce(download, node, 1)

        assert asked(download) == [(1, "b")]
        download.check()


def test_a_distrusted_peer_is_no_source_after_it_reconnects() -> None:
    download = fresh(1)
    download.add_peer(address("a"), source=False)
    announce(download, "a", 0)

    assert asked(download) == []
    assert download.availability.unreachable(0.0) == 0b1


def test_a_slow_request_is_hedged_only_when_nothing_else_is_left() -> None:
    download = fresh(2, peers="ab")
    announce(download, "a", 0)
    announce(download, "b", 0)
    assert len(asked(download)) == 1
    download.add_peer(address("c"), source=True)
    announce(download, "c", 1)

    assert [chunk for chunk, _ in asked(download, 9.0, room=1)] == [1]
    assert [chunk for chunk, _ in asked(download, 9.0, room=1)] == [0]
    assert asked(download, 99.0) == [], "the third one"


def retrying(peers: str) -> Download:
    """At 9 s all pipelines hold retries to peer a. No peer has announced the last two chunks."""
    download = fresh(WINDOW + 2, peers=peers)
    announce(download, "a", *range(WINDOW))
    for chunk, node in asked(download):
        download.peer_failed(chunk, node, 2.0)
    assert len(asked(download, 9.0)) == WINDOW
    return download


@pytest.mark.parametrize("chunk", [0, WINDOW], ids=["the same chunk", "another chunk"])
def test_retries_do_not_delay_a_request_to_another_peer(chunk: int) -> None:
    download = retrying("ab")

    assert download.peer_has("b", [chunk], right(chunk))
    assert asked(download, 9.0) == [(chunk, "b")]
    download.check()


def test_retries_add_one_pipeline_which_no_failing_peer_gets() -> None:
    download = retrying("abc")
    announce(download, "b", WINDOW, WINDOW + 1)
    ((chunk, _),) = asked(download, 9.0)
    download.peer_failed(chunk, "b", 9.0)

    assert asked(download, 10.5) == []
    announce(download, "c", chunk)
    assert asked(download, 10.5) == [(chunk, "c")]


def test_a_hedge_is_due_at_the_wake_up_time() -> None:
    for step in range(50):
        download = fresh(1, peers="ab")
        now_s = 1000.0 + step / 7
        announce(download, "a", 0)
        announce(download, "b", 0)
        assert len(asked(download, now_s)) == 1

        wake_at_s = download.wake_at_s(now_s)

        assert wake_at_s is not None
        assert len(asked(download, wake_at_s)) == 1


def test_the_loser_of_a_hedge_changes_nothing() -> None:
    download = fresh(1, peers="ab")
    announce(download, "a", 0)
    announce(download, "b", 0)
    asked(download)
    asked(download, 9.0)

    download.chunk_arrived(0, "a", 9.1)
    download.peer_failed(0, "b", 9.2)

    assert download.complete
    download.check()


def test_a_held_chunk_is_not_hedged_while_its_other_request_is_pending() -> None:
    download = fresh(2, peers="abc")
    for peer in "abc":
        announce(download, peer, 0)
    ((_, first),) = asked(download)
    ((_, second),) = asked(download, 9.0)
    download.chunk_arrived(0, second, 9.1)

    assert asked(download, 99.0) == []
    download.peer_failed(0, first, 99.0)
    download.check()


def test_a_chunk_stays_in_flight_if_one_of_two_requests_fails() -> None:
    download = fresh(1, peers="ab")
    announce(download, "a", 0)
    announce(download, "b", 0)
    ((_, first),) = asked(download)
    asked(download, 9.0)

    download.peer_failed(0, first, 9.1)

    assert asked(download, 9.1) == []
    download.check()


def test_a_busy_peer_is_retried_soon_and_a_failing_one_with_backoff() -> None:
    download = fresh(1, peers="a")
    announce(download, "a", 0)
    now_s = 0.0
    waits_s = []
    for _ in range(8):
        assert asked(download, now_s) == [(0, "a")]
        download.peer_failed(0, "a", now_s)
        assert asked(download, now_s) == []
        wake_at_s = download.wake_at_s(now_s)
        assert wake_at_s is not None
        waits_s.append(wake_at_s - now_s)
        now_s = wake_at_s
    assert asked(download, now_s) == [(0, "a")]
    download.peer_busy(0, "a", now_s)
    wake_at_s = download.wake_at_s(now_s)
    assert wake_at_s is not None

    assert waits_s == [1.0, 2.0, 4.0, 8.0, 16.0, 30.0, 30.0, 30.0]
    assert wake_at_s - now_s < 0.1


def test_a_peer_that_fails_for_hours_is_still_retried() -> None:
    download = fresh(1, peers="a")
    announce(download, "a", 0)

    for attempt in range(1100):  # 2 ** 1024 is too large for a float
        now_s = attempt * FAILURE_BACKOFF_MAX_S
        assert asked(download, now_s) == [(0, "a")]
        download.peer_failed(0, "a", now_s)

    assert download.wake_at_s(now_s) == now_s + FAILURE_BACKOFF_MAX_S


@pytest.mark.parametrize(
    ("took_s", "wait_s"), [(0.0001, 0.002), (0.01, 0.015), (0.06, 0.09), (2.0, 0.15)]
)
def test_the_busy_backoff_shrinks_with_the_chunk_time(took_s: float, wait_s: float) -> None:
    download = fresh(2, peers="a")
    announce(download, "a", 0)
    assert asked(download, 0.0) == [(0, "a")]
    download.chunk_arrived(0, "a", took_s)
    announce(download, "a", 1)
    assert asked(download, took_s) == [(1, "a")]

    download.peer_busy(1, "a", took_s)

    assert asked(download, took_s + 0.99 * wait_s) == []
    assert asked(download, took_s + 1.01 * wait_s) == [(1, "a")]


def refused_by_one_of_four() -> tuple[Download, dict[str, int]]:
    """Each peer has one chunk, and "a" refuses. Also returns the chunk of each peer."""
    download = fresh(8, peers="abcd")
    for chunk, node in enumerate("abcd"):
        announce(download, node, chunk)
    chunks = {node: chunk for chunk, node in asked(download)}
    download.peer_busy(chunks["a"], "a", 0.0)
    return download, chunks


def test_a_busy_peer_is_not_asked_again_until_it_unchokes() -> None:
    download, chunks = refused_by_one_of_four()
    assert asked(download, 60.0) == []

    download.peer_unchoked("a")

    assert asked(download, 60.0) == [(chunks["a"], "a")]


def test_a_download_that_falls_behind_a_busy_peer_asks_it_again() -> None:
    download, _ = refused_by_one_of_four()
    announce(download, "a", 4, 5)
    assert asked(download, 0.1) == []

    announce(download, "a", 6)

    assert [node for _, node in asked(download, 0.1)] == ["a"]


def test_a_download_that_runs_out_of_sources_asks_a_busy_peer_again() -> None:
    download, chunks = refused_by_one_of_four()

    download.chunk_arrived(chunks["b"], "b", 0.1)

    assert asked(download, 0.1) == [(chunks["a"], "a")]


@pytest.mark.parametrize(
    ("other_pipelines", "other_downloads", "pipelines"),
    [(0, 0, 4), (1, 1, 3), (4, 1, 2), (15, 15, 1)],
)
def test_the_downloads_of_a_node_share_one_window(other_pipelines, other_downloads, pipelines):
    download = fresh(8, peers="abcd")
    for node in "abcd":
        announce(download, node, *range(8))

    download.share_window(other_pipelines, other_downloads)

    assert len(asked(download)) == pipelines


def test_after_a_failure_a_download_tries_its_other_peers_at_once() -> None:
    download = fresh(8, peers="abcd")
    for node in "abcd":
        announce(download, node, *range(8))
    download.share_window(15, 15)
    [(chunk, failing)] = asked(download)

    download.peer_failed(chunk, failing, 2.0)
    download.share_window(15, 15)

    assert {node for _, node in asked(download, 2.0)} == set("abcd") - {failing}


def test_the_busy_backoff_grows_while_the_peer_stays_busy() -> None:
    download = fresh(1, peers="a")
    announce(download, "a", 0)
    now_s = 0.0
    waits_s = []
    for _ in range(2000):
        assert asked(download, now_s) == [(0, "a")]
        download.peer_busy(0, "a", now_s)
        wake_at_s = download.wake_at_s(now_s)
        assert wake_at_s is not None
        waits_s.append(wake_at_s - now_s)
        now_s = wake_at_s

    assert waits_s[:5] == pytest.approx([0.01, 0.02, 0.04, 0.08, 0.15])
    assert waits_s[-1] == pytest.approx(0.15)


def test_announcements_are_batched_and_skip_peers_that_have_the_chunk() -> None:
    peers = "abcdefghi"
    download = fresh(4, peers=peers)
    announce(download, "b", 1)
    download.read_begins(0, 4)
    download.chunks_read({0: right(0)})
    assert told_chunks(download.announcements(1.0)) == Counter((peer, 0) for peer in peers)
    download.chunks_read({1: right(1)})
    download.chunks_read({2: right(2)})

    assert download.announcements(1.0 + ANNOUNCE_INTERVAL_S / 2) == []
    wake_at_s = download.wake_at_s(1.001)
    assert wake_at_s is not None
    sent = download.announcements(wake_at_s)

    lacking = {(peer, chunk) for peer in peers for chunk in (1, 2)} - {("b", 1)}
    assert told_chunks(sent) == Counter(lacking)
    assert len(sent) == len(peers)


def test_each_chunk_is_announced_to_a_new_peer_exactly_once() -> None:
    download = fresh(3, peers="a")
    download.read_begins(0, 3)
    download.chunks_read({0: right(0)})
    download.announcements(1.0)
    download.chunks_read({1: right(1)})

    sent = told_chunks(download.add_peer(address("b"), source=True))
    sent += told_chunks(download.announcements(2.0))

    assert {chunk: times for (node, chunk), times in sent.items() if node == "b"} == {0: 1, 1: 1}


def test_a_download_without_peers_has_no_announcements_or_timers() -> None:
    download = fresh(3)
    download.read_begins(0, 3)
    download.chunks_read({0: right(0)})
    assert download.announcements(1.0) == []
    assert download.wake_at_s(1.0) is None

    sent = told_chunks(download.add_peer(address("a"), source=True))
    sent += told_chunks(download.announcements(2.0))

    assert sent == Counter({("a", 0): 1})


def test_a_large_announcement_is_split_into_messages() -> None:
    count = HAVE_CHUNKS_MAX + 5
    download = fresh(count)
    download.recovered({chunk: right(chunk) for chunk in range(count)})
    download.announcements(1.0)

    sent = download.add_peer(address("a"), source=True)

    assert [len(_chunks_of(apply)) for apply in sent] == [HAVE_CHUNKS_MAX, 5]


def test_chunks_beyond_the_end_of_the_file_are_ignored() -> None:
    download = fresh(2, peers="a")
    announce(download, "a", 1, 2, 1 << 60)

    assert asked(download) == [(1, "a")]
    download.check()


def test_recovered_chunks_are_not_requested() -> None:
    download = fresh(3, peers="a")
    download.recovered({1: right(1)})
    announce(download, "a", 0, 1, 2)

    assert sorted(asked(download)) == [(0, "a"), (2, "a")]
    assert download.recovered_bytes == CHUNK_BYTES
    assert download.held == 0b010
    assert download.held != full_mask(3)


# --- racks ----------------------------------------------------------------------------------------


def in_racks(chunk_count: int, *, near: str = "", far: str = "", seed: int = 1) -> Download:
    """A download with peers in its own rack and in another."""
    download = fresh(chunk_count, seed=seed, rack="here")
    for node in near:
        download.add_peer(address(node, "here"), source=True)
    for node in far:
        download.add_peer(address(node, "there"), source=True)
    return download


def coming(sent: list[SendToPeer]) -> dict[str, list[int]]:
    """The chunks that it announces to its rack as incoming."""
    return {
        apply.node: apply.message.coming
        for apply in sent
        if isinstance(apply.message, Have) and apply.message.coming is not None
    }


def test_other_racks_are_asked_only_for_chunks_that_this_rack_lacks() -> None:
    for seed in range(10):
        download = in_racks(4, near="a", far="xyz", seed=seed)
        announce(download, "a", 0, 1)
        for node in "xyz":
            announce(download, node, 0, 1, 2)

        requests = dict(asked(download))
        assert requests.pop(2) in "xyz"
        assert requests in ({0: "a"}, {1: "a"})


def test_requests_to_other_racks_and_their_failures_are_announced_in_the_rack() -> None:
    download = in_racks(2, near="ab", far="x")
    announce(download, "x", 0)
    assert asked(download) == [(0, "x")]
    assert coming(download.announcements(0.0)) == {"a": [0], "b": [0]}
    assert download.announcements(0.0) == []

    download.peer_busy(0, "x", 0.1)
    assert coming(download.announcements(0.1)) == {"a": [], "b": []}
    assert asked(download, 1.0) == [(0, "x")]
    download.announcements(1.0)
    download.chunk_arrived(0, "x", 2.0)
    sent = download.announcements(2.0)
    assert coming(sent) == {}
    assert told_chunks(sent) == Counter({("a", 0): 1, ("b", 0): 1})


def test_an_incoming_chunk_is_left_to_its_partner_until_that_fails_or_leaves() -> None:
    download = in_racks(3, near="ab", far="x")
    announce(download, "x", 0, 1, 2)
    download.peer_brings("a", [0, 1], 0.0)
    download.peer_brings("b", [2], 0.0)
    assert asked(download, 0.0) == []

    download.peer_brings("a", [0], 0.1)
    assert asked(download, 0.1) == [(1, "x")]
    download.remove_peer("b")
    assert asked(download, 0.2) == [(2, "x")]
    wake_at_s = download.wake_at_s(0.2)
    assert wake_at_s == COMING_S + 0.1
    assert asked(download, wake_at_s) == [(0, "x")]


def test_chunks_of_a_failing_rack_partner_are_requested_from_other_racks() -> None:
    download = in_racks(2, near="a", far="x")
    announce(download, "a", 0)
    announce(download, "x", 0)
    assert asked(download) == [(0, "a")]
    download.peer_failed(0, "a", 0.1)

    assert asked(download, 0.1) == [(0, "x")]


def test_one_node_of_another_rack_gets_an_announcement_before_the_others() -> None:
    download = in_racks(12, near="a", far="xyz")
    download.add_peer(address("o"), source=True)
    download.read_begins(0, 12)
    for chunk in range(12):
        download.chunks_read({chunk: right(chunk)})

    at_once = told_chunks(download.announcements(0.0))
    assert Counter(node for node, _ in at_once) == dict(a=12, o=12, x=4, y=4, z=4)
    assert len({chunk for node, chunk in at_once if node in "xyz"}) == 12
    wake_at_s = download.wake_at_s(0.0)
    assert wake_at_s == STAGGER_S
    later = told_chunks(download.announcements(wake_at_s))
    assert {(node, chunk) for node in "xyz" for chunk in range(12)} <= at_once.keys() | later.keys()
    assert not any(node == "a" for node, _ in later)


def test_a_finished_download_flushes_its_announcements_to_all_peers() -> None:
    download = in_racks(12, far="xyz")
    download.read_begins(0, 12)
    for chunk in range(12):
        download.chunks_read({chunk: right(chunk)})

    sent = told_chunks(download.announcements(math.inf))
    assert sent.keys() == {(node, chunk) for node in "xyz" for chunk in range(12)}
