"""The tracker's state machine, without a network."""

from __future__ import annotations

from collections import Counter
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from swarmcache.chunks import mask_from_bytes, range_mask
from swarmcache.engine.logic.tracker.events import (
    JournalGrant,
    MessageReceived,
    NodeConnected,
    NodeLost,
    SendMessage,
)
from swarmcache.engine.logic.tracker.file_servers import IDLE_SERVERS_MAX
from swarmcache.engine.logic.tracker.grants import (
    CHUNK_COUNT_MAX,
    LEASE_MARGIN_S,
    READ_AGAIN_S,
    READ_FAILURES_MAX,
)
from swarmcache.engine.logic.tracker.handover import LEASE_S
from swarmcache.engine.logic.tracker.nodes import NODE_SILENT_S, REJECTED_S
from swarmcache.engine.logic.tracker.torrents import QUERY_S
from swarmcache.engine.wire import control as messages
from swarmcache.engine.wire.control import (
    LOCATE_MAX,
    LOCATED_NODES_MAX,
    SEEDS_MAX,
    Heartbeat,
    HeldLease,
    Holders,
    Holding,
    Join,
    Joined,
    Lease,
    Leave,
    Locate,
    Located,
    Missing,
    NodeAddress,
    NodeTotals,
    Peers,
    Query,
    RangeFailed,
    RangeRead,
    Refused,
    Register,
    Registered,
    Renewed,
    Replicas,
    ReportCorrupt,
    Revoked,
    ScanRight,
    Status,
    StatusRequest,
    Suspected,
    ToTracker,
    WantScan,
    WantWrite,
    WriteLease,
)
from tests.support.engine.daemon.tracker_bench import FILE, MIB, OTHER, SERVER, WALL_OFFSET_S, Bench


def held(lease_id: int, first: int = 0, count: int = 1, file: bytes = FILE) -> HeldLease:
    return HeldLease(lease_id, file, SERVER, "ada", first, count)


# --- ranges and slots -----------------------------------------------------------------------------


@pytest.mark.parametrize("slots_max", [1, 2, 5])
@pytest.mark.parametrize("rate", [1e3, 8.0 * MIB, 1e12])
def test_ranges_are_distinct_and_cover_the_file(slots_max: int, rate: float) -> None:
    bench = Bench(slots_max=slots_max)
    bench.connect("a", "b", "c")
    bench.join("a", "b", "c", chunks=100)

    while bench.out():
        assert len(bench.out()) <= slots_max
        bench.finish(bench.out()[0], rate=rate)

    ranges = [(lease.first, lease.count) for lease in bench.leases()]
    chunks = [chunk for first, count in ranges for chunk in range(first, first + count)]
    assert sorted(chunks) == list(range(100))


def test_range_size_follows_the_rate_and_shrinks_at_the_end() -> None:
    bench = Bench(slots_max=2)
    bench.connect("a", "b")
    bench.join("a", "b", chunks=400)
    for _ in range(6):
        bench.finish(bench.out()[0], rate=20.0 * MIB)
    assert [lease.count for lease in bench.leases()[3:6]] == [10, 10, 10]

    while bench.out():
        bench.finish(bench.out()[0], rate=20.0 * MIB)

    last = [lease.count for lease in bench.leases()[-6:]]
    assert last == sorted(last, reverse=True)
    assert last[-1] == 2, "what is read in RANGE_MIN_S"


def test_first_member_does_not_lease_a_whole_small_file() -> None:
    bench = Bench(slots_max=4)
    bench.connect("a", "b")
    bench.join("a", chunks=400)
    bench.finish(bench.out()[0], rate=1000.0 * MIB)
    bench.say("a", Leave(FILE))

    bench.join("a", file=OTHER, chunks=16)
    bench.join("b", file=OTHER, chunks=16)

    assert [lease.count for lease in bench.leases() if lease.version_id == OTHER] == [2, 4]


def test_a_node_with_many_downloads_leases_whole_files():
    bench = Bench(slots_max=8)
    bench.connect("a")
    bench.join("a", chunks=400)
    bench.finish(bench.out()[0], rate=1000.0 * MIB)
    files = [bytes([number]) * 32 for number in range(100, 116)]
    for file in files:
        bench.join("a", file=file, chunks=16)
    while bench.out():
        bench.finish(bench.out()[0], rate=1000.0 * MIB)

    assert [lease.count for lease in bench.leases() if lease.version_id == files[-1]] == [16]


@pytest.mark.parametrize("elapsed_s", [1e-300, 0.0, -1.0, 1e300, float("inf"), float("nan")])
def test_absurd_rates_break_nothing(elapsed_s: float) -> None:
    bench = Bench()
    bench.connect("a", "b")
    bench.join("a", "b", chunks=50)
    lease = bench.out()[0]

    bench.say(bench.holder(lease), RangeRead(lease.lease_id, FILE, 2**62, elapsed_s))

    assert len(bench.out()) == 2


def test_fast_reader_continues_and_slow_reader_goes_to_the_back() -> None:
    bench = Bench(slots_max=1)
    bench.connect("a", "b", "c")
    bench.join("a", "b", "c", chunks=64)
    readers = []
    for rate in (10e6, 9e6, 2e6, 10e6, 10e6):
        (lease,) = bench.out()
        readers.append(bench.holder(lease))
        bench.finish(lease, rate=rate)

    # "a" is slow the third time.
    assert readers == ["a", "a", "a", "b", "b"]


def test_readers_are_spread_over_the_racks_that_are_known() -> None:
    bench = Bench(slots_max=4)
    bench.connect("a", "b", "c", "d", rack="r1")
    bench.connect("e", "f", rack="r2")
    bench.connect("g")
    bench.join(*"abcdefg", chunks=100)
    for lease in bench.out():
        bench.finish(lease)

    racks = [{"e": "r2", "f": "r2", "g": ""}.get(bench.holder(it), "r1") for it in bench.out()]
    assert sorted(racks) in (["", "r1", "r1", "r2"], ["", "r1", "r2", "r2"])


def test_peers_messages_include_the_rack() -> None:
    bench = Bench()
    bench.connect("a", rack="r1")
    bench.connect("b", rack="r2")
    bench.join("a", "b")

    assert [each.rack for told in bench.messages(Peers, "a") for each in told.peers] == ["r2"]
    assert {each.rack for told in bench.messages(Peers, "b") for each in told.peers} == {"r1"}


def test_slot_limit_holds_across_torrents_and_users_take_turns() -> None:
    bench = Bench(slots_max=3)
    names = [f"n{number}" for number in range(8)]
    bench.connect(*names)
    for number, name in enumerate(names):
        user = "bob" if number == 7 else "ada"
        bench.join(name, file=bytes([number]) * 32, chunks=30, user=user)
    assert len(bench.out()) == 3

    served = []
    for _ in range(8):
        lease = bench.out()[0]
        bench.finish(lease)
        assert len(bench.out()) == 3
        served.append(bench.out()[-1].version_id)

    assert served.count(b"\7" * 32) >= 3


def test_shared_file_is_read_on_the_turn_of_any_of_its_users() -> None:
    bench = Bench(slots_max=1)
    bench.connect("a", "b")
    for number in range(20):
        bench.join("a", file=bytes([number]) * 32, chunks=30, user="eve")
    bench.join("a", user="eve")
    bench.join("b", user="ann")

    served = []
    for _ in range(3):
        (lease,) = bench.out()
        served.append(lease.version_id)
        bench.finish(lease)

    assert FILE in served


def test_other_file_servers_have_slots_of_their_own() -> None:
    bench = Bench(slots_max=1)
    bench.connect("a", "b")
    bench.say("a", Join(FILE, "nfs01", "ada", MIB, MIB))
    bench.say("b", Join(OTHER, "nfs02", "ada", MIB, MIB))

    assert len(bench.out()) == 2


def test_grant_is_journalled_before_it_is_sent() -> None:
    bench = Bench()
    bench.connect("a")
    effects = bench.say("a", Join(FILE, SERVER, "ada", MIB, MIB))

    kinds = [
        "told" if isinstance(effect, SendMessage) and isinstance(effect.message, Lease) else "noted"
        for effect in effects
        if isinstance(effect, JournalGrant)
        or (isinstance(effect, SendMessage) and isinstance(effect.message, Lease))
    ]
    assert kinds == ["noted", "told"]


def test_member_that_cannot_read_gets_no_lease() -> None:
    bench = Bench()
    bench.connect("a", "b")
    bench.say("a", Join(FILE, SERVER, "ada", 4 * MIB, MIB, can_read=False))
    assert bench.out() == []

    bench.join("b", chunks=4)

    assert {bench.holder(lease) for lease in bench.out()} == {"b"}


def test_lost_node_is_not_chosen_as_reader_in_its_other_torrents() -> None:
    """Found in simulation: the tracker ended with a KeyError."""
    bench = Bench(slots_max=1)
    bench.connect("a", "b")
    bench.join("a", file=OTHER, chunks=4)
    for _ in range(READ_FAILURES_MAX):
        lease = bench.leases("a")[-1]
        bench.say("a", RangeFailed(lease.lease_id, OTHER, b"", "stale file handle"))
    for name in ("a", "b"):
        bench.say(name, Join(FILE, SERVER, "ada", 4 * MIB, MIB, can_read=False))

    bench.lose("a")  # frees the slot that both torrents wait for

    assert bench.out() == []


def test_failed_reader_is_retried_later() -> None:
    """Found in simulation: with no other reader, jobs got the original path forever."""
    bench = Bench(slots_max=1)
    bench.connect("a")
    bench.join("a")
    for _ in range(READ_FAILURES_MAX):
        (lease,) = bench.out()
        bench.say("a", RangeFailed(lease.lease_id, FILE, b"", "stale file handle"))
    bench.wait_until(bench.now_s + READ_AGAIN_S / 2, "a")
    bench.say("a", Missing(FILE, b"\xff"))
    assert bench.out() == []

    bench.wait_until(bench.now_s + READ_AGAIN_S / 2, "a")
    bench.say("a", Missing(FILE, b"\xff"))

    assert [bench.holder(lease) for lease in bench.out()] == ["a"]


def test_a_skipped_reader_is_retried_without_another_message() -> None:
    """A request may time out before its next report of missing chunks."""
    bench = Bench(slots_max=1)
    bench.connect("a")
    bench.wait_until(bench.now_s + 0.37, "a")  # out of phase with the other timers
    bench.join("a")
    for _ in range(READ_FAILURES_MAX):
        (lease,) = bench.out()
        bench.say("a", RangeFailed(lease.lease_id, FILE, b"", "stale file handle"))

    bench.wait_until(bench.now_s + READ_AGAIN_S + 0.01, "a")

    assert [bench.holder(lease) for lease in bench.out()] == ["a"]


def test_a_member_that_fails_to_read_three_times_is_not_chosen_again() -> None:
    bench = Bench(slots_max=1)
    bench.connect("a")
    bench.join("a")
    for _ in range(READ_FAILURES_MAX):
        (lease,) = bench.out()
        bench.say("a", RangeFailed(lease.lease_id, FILE, b"", "stale file handle"))
    assert bench.out() == []

    bench.connect("b")
    bench.join("b")

    assert [bench.holder(lease) for lease in bench.out()] == ["b"]


def test_what_was_read_of_a_failed_range_is_not_read_again() -> None:
    bench = Bench(slots_max=1)
    bench.connect("a", "b")
    bench.join("a", chunks=4)
    (lease,) = bench.out()
    assert (lease.first, lease.count) == (0, 4)

    bench.say("a", RangeFailed(lease.lease_id, FILE, b"\x03", "stale file handle"))

    (again,) = bench.out()
    assert again.first == 2


# --- time -----------------------------------------------------------------------------------------


def test_dead_holders_slot_is_free_only_after_expiry() -> None:
    bench = Bench(slots_max=1)
    bench.connect("a", "b")
    bench.join("a", chunks=2)
    bench.join("b", chunks=2)
    (lease,) = bench.out()
    assert bench.holder(lease) == "a"
    bench.lose("a")

    bench.wait_until(1000.0 + LEASE_S - 0.01, "b")
    assert [bench.holder(item) for item in bench.out()] == ["a"]
    bench.wait_until(1000.0 + LEASE_S + 0.01, "b")

    assert [bench.holder(item) for item in bench.out()] == ["b"]


def test_a_heartbeat_renews_every_lease_of_the_node() -> None:
    bench = Bench(slots_max=2)
    bench.connect("a")
    bench.join("a")
    bench.join("a", file=OTHER)
    assert len(bench.out()) == 2

    bench.wait_until(1030.0, "a")

    assert len(bench.leases()) == 2
    assert bench.messages(Renewed)[-1].until_s == pytest.approx(1029.0 + LEASE_S - LEASE_MARGIN_S)


@pytest.mark.parametrize(
    ("messages", "grant"),
    [
        ([WantWrite(letter * 16, SERVER, "ada") for letter in (b"a", b"b")], WriteLease),
        ([WantScan(1, FILE, 0)] * 2, ScanRight),
    ],
)
def test_a_heartbeat_keeps_a_write_or_a_scan_from_passing_on(messages, grant) -> None:
    bench = Bench(slots_max=1)
    bench.connect("a", "b")
    for node, message in zip("ab", messages, strict=True):
        bench.say(node, message)

    bench.wait_until(bench.now_s + 2 * LEASE_S, "a", "b")

    assert len(bench.messages(grant)) == 1


def test_a_lease_between_two_heartbeats_has_its_full_length() -> None:
    bench = Bench()
    bench.connect("a")
    bench.now_s += 0.5

    bench.join("a")

    assert bench.messages(Lease)[0].until_s == pytest.approx(bench.now_s + LEASE_S - LEASE_MARGIN_S)


def test_new_node_gets_seeds_in_rotation() -> None:
    bench = Bench()
    names = [f"node-{number}" for number in range(40)]
    bench.connect(*names)
    named = Counter(seed for each in bench.messages(Registered) for seed in each.seeds)

    assert bench.messages(Registered)[0].seeds == []
    assert all(len(each.seeds) <= SEEDS_MAX for each in bench.messages(Registered))
    for number, each in enumerate(bench.messages(Registered)):
        assert len(each.seeds) == min(number, SEEDS_MAX)
        assert names[number] not in each.seeds
    assert min(named[name] for name in names[:20]) > 10


def test_nodes_get_live_seeds_every_ten_seconds() -> None:
    bench = Bench()
    bench.connect("a", "b", "c")
    bench.handle(NodeLost(bench.sessions["c"]))
    bench.told.clear()
    bench.wait_until(1030.5, "a")
    seeds = [each.seeds for each in bench.messages(Renewed)]

    assert [some for some in seeds if some] in ([["b"]] * 2, [["b"]] * 3)
    assert len(seeds) > 20


def test_replies_carry_the_trackers_wall_clock() -> None:
    bench = Bench()
    bench.connect("a")

    assert bench.messages(Registered)[-1].time_s == WALL_OFFSET_S + bench.now_s


def test_new_lease_extends_the_holders_other_leases() -> None:
    bench = Bench(slots_max=2)
    bench.connect("a")
    bench.join("a")
    bench.now_s = 1002.0
    bench.join("a", file=OTHER)
    first, second = bench.out()

    bench.wait_until(second.until_s)

    assert first.lease_id in bench.journal, "its holder still reads under it"


@pytest.mark.parametrize("offset_s", [0.0, -900.0, 1e6, 0.25])
@pytest.mark.parametrize("delay_s", [0.0, 0.4, 2.0])
def test_holder_stops_before_its_slot_is_granted_again(offset_s: float, delay_s: float) -> None:
    bench = Bench(slots_max=1)
    bench.connect("a", "b", offset_s=offset_s)
    bench.join("a", "b", chunks=2)
    bench.now_s += 0.7
    heartbeat = Heartbeat(bench.now_s + offset_s)
    bench.now_s += delay_s
    bench.say("a", heartbeat)
    (renewed,) = bench.messages(Renewed, "a")
    (lease,) = bench.out()
    bench.lose("a")

    stops_s = max(renewed.until_s, lease.until_s) - offset_s
    bench.wait_until(stops_s)
    assert lease.lease_id in bench.journal
    bench.wait_until(bench.now_s + LEASE_MARGIN_S - 0.01)
    assert lease.lease_id in bench.journal
    bench.wait_until(bench.now_s + delay_s + 0.02)
    assert lease.lease_id not in bench.journal


def test_a_silent_connection_is_closed() -> None:
    bench = Bench()
    bench.connect("a", "b")

    bench.wait_until(1000.0 + NODE_SILENT_S + 1, "b")

    assert bench.closed == [1]


def test_renewal_lists_torrents_that_wait_for_a_slot() -> None:
    bench = Bench(slots_max=1)
    bench.connect("a", "b")
    bench.join("a")
    bench.join("b", file=OTHER)
    bench.beat("a", "b")

    assert [renewed.waiting for renewed in bench.messages(Renewed, "a")] == [[]]
    assert [renewed.waiting for renewed in bench.messages(Renewed, "b")] == [[OTHER]]


# --- dead nodes -----------------------------------------------------------------------------------


def test_dead_nodes_chunks_are_reread_only_if_no_member_has_them() -> None:
    bench = Bench(slots_max=1)
    bench.connect("a", "b", "c")
    bench.join("a", chunks=4)
    bench.finish(bench.out()[0])
    bench.join("b", "c", chunks=4)
    assert bench.out() == []
    bench.lose("a")
    queries = bench.messages(Query)
    assert [mask_from_bytes(query.wanted) for query in queries] == [0b1111, 0b1111]

    bench.say("b", Holding(FILE, queries[0].query_id, b"\x03"))
    assert bench.out() == []
    bench.say("c", Holding(FILE, queries[0].query_id, b"\x06"))

    (lease,) = bench.out()
    assert (lease.first, lease.count) == (3, 1)


def test_joining_member_satisfies_a_running_search() -> None:
    bench = Bench(slots_max=1)
    bench.connect("a", "b", "c")
    bench.join("a", chunks=4)
    bench.finish(bench.out()[0])
    bench.join("b", chunks=4)
    bench.lose("a")
    bench.join("c", chunks=4, held=0b0111)

    bench.wait_until(1000.0 + QUERY_S + 0.1, "b", "c")

    (lease,) = bench.out()
    assert (lease.first, lease.count) == (3, 1)


def test_search_times_out() -> None:
    bench = Bench(slots_max=1)
    bench.connect("a", "b", "c")
    bench.join("a", chunks=4)
    bench.finish(bench.out()[0])
    bench.join("b", "c", chunks=4)
    bench.lose("a")
    bench.say("c", Holding(FILE, bench.messages(Query)[0].query_id, b""))
    bench.wait_until(1000.0 + QUERY_S - 0.1)
    assert bench.out() == []

    bench.wait_until(1000.0 + QUERY_S + 0.1)

    (lease,) = bench.out()
    assert range_mask(lease.first, lease.count) == 0b1111
    assert bench.holder(lease) == "c", "who did not answer may be stopped"


def test_complete_member_guards_orphaned_chunks() -> None:
    bench = Bench(slots_max=1)
    bench.connect("a", "b", "c")
    bench.join("a", chunks=4)
    bench.finish(bench.out()[0])
    bench.join("b", "c", chunks=4)
    bench.lose("a")
    bench.say("c", Replicas([FILE]))
    for name in ("b", "c"):
        (query,) = bench.messages(Query, name)
        bench.say(name, Holding(FILE, query.query_id, b""))

    bench.wait_until(1010.0, "b", "c")

    assert len(bench.leases()) == 1


def test_node_that_registers_again_keeps_its_announced_leases() -> None:
    bench = Bench(slots_max=2)
    bench.connect("a")
    bench.join("a", chunks=1)
    (lease,) = bench.out()
    bench.connect("a", leases=[held(lease.lease_id, lease.first, lease.count)])

    assert bench.messages(Registered)[-1].adopted == [lease.lease_id]
    assert bench.closed == [1]
    bench.join("a", chunks=1)
    bench.wait_until(1010.0, "a")
    assert bench.leases() == [lease]
    bench.finish(lease)
    assert bench.out() == []


def test_lease_not_announced_after_a_restart_expires() -> None:
    bench = Bench(slots_max=2)
    bench.connect("a")
    bench.join("a", chunks=2)
    (first,) = bench.out()
    bench.connect("a")
    bench.join("a", chunks=2)

    bench.wait_until(1000.0 + LEASE_S + 0.1, "a")

    assert first.lease_id not in bench.journal
    assert len(bench.out()) == 1


# --- restart --------------------------------------------------------------------------------------


def test_journalled_leases_block_grants_until_they_expire() -> None:
    bench = Bench(earlier={7: "dead"})
    bench.connect("a")
    bench.join("a")
    bench.wait_until(1000.0 + LEASE_S - 0.01, "a")
    assert bench.out() == []

    bench.wait_until(1000.0 + LEASE_S + 0.01, "a")

    assert len(bench.out()) == 1


def test_grants_resume_when_all_journalled_leases_are_announced() -> None:
    bench = Bench(slots_max=2, earlier={7: "a", 8: "b"})
    bench.connect("c")
    bench.join("c", chunks=9)
    bench.connect("a", leases=[held(7, 0, 3)])
    assert bench.out() == []

    bench.connect("b", leases=[])

    (lease,) = bench.out()
    assert lease.first == 3
    assert [registered.adopted for registered in bench.messages(Registered, "a")] == [[7]]


def test_an_announced_lease_takes_a_slot() -> None:
    bench = Bench(slots_max=1, earlier={7: "a"})
    bench.connect("a", leases=[held(7, 0, 3)])
    bench.connect("c")
    bench.join("c", chunks=9)
    assert bench.out() == []

    bench.say("a", RangeRead(7, FILE, 3 * MIB, 0.1))

    assert len(bench.out()) == 1


def test_node_cannot_announce_another_nodes_lease() -> None:
    bench = Bench(slots_max=1, earlier={7: "a"})
    bench.connect("thief", leases=[held(7), held(8), held(99)])
    bench.connect("a", leases=[held(7)])

    assert [registered.adopted for registered in bench.messages(Registered)] == [[], [7]]


def test_lease_ids_continue_above_earlier_ones() -> None:
    bench = Bench()
    bench.connect("a")
    bench.join("a")

    assert bench.out()[0].lease_id == 100


@pytest.mark.parametrize("joined_first", [True, False])
def test_an_announced_range_that_does_not_fit_the_file_only_takes_a_slot(
    joined_first: bool,
) -> None:
    bench = Bench(slots_max=2, earlier={7: "a"})
    if joined_first:
        bench.connect("b")
        bench.join("b", chunks=4)
    bench.connect("a", leases=[held(7, 1, 100)])
    if not joined_first:
        bench.connect("b")
        bench.join("b", chunks=4)

    assert len(bench.out()) == 1
    bench.say("a", RangeRead(7, FILE, 1, 0.1))
    bench.wait_until(1010.0, "a", "b")


def test_a_range_of_absurd_size_is_not_adopted() -> None:
    bench = Bench(earlier={7: "a", 8: "a"})

    bench.connect("a", leases=[held(7, 2**62, 2**62), held(8, 0, CHUNK_COUNT_MAX)])

    assert bench.messages(Registered)[0].adopted == [8]


# --- replicas, members ----------------------------------------------------------------------------


def test_latecomers_get_everything_from_replicas() -> None:
    bench = Bench()
    bench.connect("a", "b")
    bench.say("a", Replicas([FILE]))

    bench.join("b")

    assert bench.leases() == []
    assert [peer.node for peers in bench.messages(Peers, "b") for peer in peers.peers] == ["a"]
    assert [peer.node for peers in bench.messages(Peers, "a") for peer in peers.peers] == ["b"]


def test_a_lost_replica_makes_the_file_read_again() -> None:
    bench = Bench()
    bench.connect("a", "b")
    bench.say("a", Replicas([FILE]))
    bench.join("b", chunks=4)
    bench.say("a", Leave(FILE))
    (query,) = bench.messages(Query, "b")

    bench.say("b", Holding(FILE, query.query_id, b"\x01"))

    assert [lease.first for lease in bench.out()] == [1]


def replica_counts(bench: Bench) -> dict[str, int]:
    nodes: Any = bench.state.status(bench.now_s)["nodes"]
    return {node["node"]: node["replicas"] for node in nodes}


def test_full_announcement_drops_unrepeated_replicas() -> None:
    bench = Bench()
    bench.connect("a", "b", "c")
    third = b"t" * 32
    bench.say("a", Replicas([FILE]), Replicas([OTHER]))
    bench.join("b", chunks=4)
    assert bench.leases() == []

    bench.say("a", Replicas([], more=True), Replicas([third]))  # a replica that was just added
    bench.say("a", Replicas([OTHER], more=True))
    assert bench.messages(Query, "b") == []
    bench.say("a", Replicas([], more=False))

    assert replica_counts(bench) == {"a": 2, "b": 0, "c": 0}
    (query,) = bench.messages(Query, "b")
    bench.say("b", Holding(FILE, query.query_id, b""))
    assert bench.out() != []
    bench.join("c", file=OTHER)
    assert [peer.node for peers in bench.messages(Peers, "c") for peer in peers.peers] == ["a"]


def test_holder_that_joins_again_stays_in_the_torrent() -> None:
    bench = Bench()
    bench.connect("a")
    bench.say("a", Replicas([FILE]), Replicas([], more=True))
    bench.join("a", chunks=4)

    bench.say("a", Replicas([], more=False))

    torrents: Any = bench.state.status(bench.now_s)["swarms"]
    assert [torrent["members"] for torrent in torrents] == [1]
    assert replica_counts(bench) == {"a": 0}


def test_changed_source_revokes_downloads_and_keeps_replicas() -> None:
    bench = Bench()
    bench.connect("a", "b", "c", "d")
    bench.join("a", "b")
    bench.say("c", Replicas([FILE, OTHER]))
    lease = bench.leases()[0]

    bench.say(
        bench.holder(lease), RangeFailed(lease.lease_id, FILE, b"", "mtime", source_changed=True)
    )

    revoked = sorted(name for name, message in bench.told if isinstance(message, Revoked))
    assert revoked == ["a", "b"]
    assert replica_counts(bench) == {"a": 0, "b": 0, "c": 2, "d": 0}
    bench.wait_until(1010.0, "a", "b", "c", "d")
    bench.join("d")
    assert {peer.node for peers in bench.messages(Peers, "d") for peer in peers.peers} == {"c"}


def test_waiting_nodes_are_told_that_a_file_is_unreadable() -> None:
    bench = Bench()
    bench.connect("a", "b")
    bench.join("a", "b")
    lease = bench.leases()[0]

    bench.say(
        bench.holder(lease), RangeFailed(lease.lease_id, FILE, b"", "", True, unreadable=True)
    )

    assert [each.unreadable for each in bench.messages(Revoked, "b")] == [True]


def test_missing_chunks_reintroduce_the_partner() -> None:
    """The partner gave up when it could not reach the node, which still waits to be dialled."""
    bench = Bench()
    bench.connect("a", "b")
    bench.say("a", Replicas([FILE]))
    bench.join("b", chunks=4)
    before = len(bench.messages(Peers, "a")), len(bench.messages(Peers, "b"))

    bench.say("b", Missing(FILE, b"\x0f"))

    after = len(bench.messages(Peers, "a")), len(bench.messages(Peers, "b"))
    assert after == (before[0] + 1, before[1] + 1)


def test_all_members_missing_a_chunk_are_introduced_to_its_guardian() -> None:
    """Found in simulation: while the first member's query was pending, the others got no reply, on
    every retry."""
    bench = Bench()
    bench.connect("a", "b", "c")
    bench.say("a", Replicas([FILE]))
    bench.join("b", "c", chunks=4)
    before = {name: len(bench.messages(Peers, name)) for name in ("a", "b", "c")}

    for name in ("b", "c"):
        bench.say(name, Missing(FILE, b"\x0f"))

    after = {name: len(bench.messages(Peers, name)) - before[name] for name in ("a", "b", "c")}
    assert after == {"a": 2, "b": 1, "c": 1}


def test_stalled_member_gets_one_more_partner() -> None:
    """Found in simulation: with a low degree limit, some members had only one busy partner."""
    bench = Bench(peers_max=4)
    names = [f"n{number:02}" for number in range(12)]
    bench.connect("holder", *names)
    bench.say("holder", Replicas([FILE]))
    bench.join(*names, chunks=4)

    def met(name: str) -> set[str]:
        return {peer.node for peers in bench.messages(Peers, name) for peer in peers.peers}

    starved = next(name for name in names if "holder" in met(name) and len(met(name)) < 4)
    before = met(starved)
    bench.say(starved, Missing(FILE, b"\x0f"))

    (added,) = met(starved) - before
    assert starved in met(added)
    for _ in range(8):
        bench.say(starved, Missing(FILE, b"\x0f"))
    assert len(met(starved)) == 4, "and no more than it may have"


def test_leaving_member_loses_its_partners_and_leases() -> None:
    bench = Bench(slots_max=1)
    bench.connect("a", "b")
    bench.join("a", "b", chunks=4)
    (lease,) = bench.out()
    bench.say("a", Leave(FILE), RangeFailed(lease.lease_id, FILE, b"", "given up"))

    (lease,) = bench.out()
    assert bench.holder(lease) == "b"
    bench.say("a", Leave(FILE), Leave(OTHER))
    bench.say("b", Leave(FILE), RangeFailed(lease.lease_id, FILE, b"", "given up"))
    bench.wait_until(1010.0, "a", "b")
    assert bench.out() == []


def test_rejoining_member_guards_only_what_it_still_holds() -> None:
    bench = Bench(slots_max=1)
    bench.connect("a")
    bench.join("a", chunks=4)
    bench.finish(bench.out()[0])
    assert bench.out() == []

    bench.join("a", chunks=4, held=0b0001)

    assert [(lease.first, lease.count) for lease in bench.out()] == [(1, 3)]


def test_what_a_joining_node_holds_is_not_read() -> None:
    bench = Bench(slots_max=1)
    bench.connect("a")

    bench.join("a", chunks=4, held=0b0111)

    assert [(lease.first, lease.count) for lease in bench.out()] == [(3, 1)]


def test_the_first_to_join_decides_the_chunk_size() -> None:
    bench = Bench()
    bench.connect("a", "b")
    bench.join("a", chunks=4)
    bench.say("b", Join(FILE, SERVER, "ada", 4 * MIB, 2 * MIB, b"\xff"))

    assert [joined.chunk_size_bytes for joined in bench.messages(Joined)] == [MIB, MIB]


def test_a_file_of_too_many_chunks_is_refused() -> None:
    bench = Bench()
    bench.connect("a")
    bench.say("a", Join(FILE, SERVER, "ada", 2**60, 1))

    assert [refused.version_id for refused in bench.messages(Refused)] == [FILE]


def test_sender_of_a_corrupt_chunk_guards_nothing() -> None:
    bench = Bench(slots_max=1)
    bench.connect("a", "b")
    bench.say("a", Replicas([FILE]))
    bench.join("b", chunks=4)
    assert bench.out() == []

    bench.say("b", ReportCorrupt(FILE, "a"), ReportCorrupt(FILE, "unknown"))
    for query in bench.messages(Query, "b"):
        bench.say("b", Holding(FILE, query.query_id, b""))

    assert [bench.holder(lease) for lease in bench.out()] == ["b"]
    assert bench.messages(Suspected, "a") == [Suspected(FILE)]


def read_all(bench: Bench) -> dict[str, int]:
    """Read the whole file, and return the number of chunks leased to each node."""
    while bench.out():
        for lease in bench.out():
            bench.finish(lease)
    return {name: sum(lease.count for lease in bench.leases(name)) for name in bench.sessions}


def report(bench: Bench, name: str, other: str) -> None:
    """One node got a corrupt chunk from the other, which is the only holder of its chunks."""
    bench.say(name, ReportCorrupt(FILE, other))
    for node in list(bench.sessions):
        for query in bench.messages(Query, node):
            bench.say(node, Holding(FILE, query.query_id, b""))


@pytest.mark.parametrize("slots_max", [1, 2])
def test_mutually_distrusting_members_each_read_the_file(slots_max: int) -> None:
    bench = Bench(slots_max=slots_max)
    bench.connect("a", "b")
    bench.join("a", "b", chunks=8)
    bench.finish(bench.out()[0])
    report(bench, "a", "b")
    report(bench, "b", "a")

    assert read_all(bench) == {"a": 8, "b": 8}


def test_distrusted_member_reads_nothing_while_another_can() -> None:
    bench = Bench(slots_max=1)
    bench.connect("a", "b", "c")
    bench.join("a", "b", "c")
    report(bench, "c", "b")

    read = read_all(bench)

    assert read["b"] == 0
    assert read["a"] + read["c"] == 8


# --- partners -------------------------------------------------------------------------------------


def graph(bench: Bench, file: bytes = FILE) -> dict[str, set[str]]:
    torrent = bench.state._torrents[file]
    return {name: set(torrent.partner_graph.of(name)) for name in torrent.members}


def connected(edges: dict[str, set[str]]) -> int:
    """How many nodes can be reached from the first one."""
    reached: set[str] = set()
    waiting = [next(iter(edges))]
    while waiting:
        name = waiting.pop()
        if name not in reached:
            reached.add(name)
            waiting += edges[name]
    return len(reached)


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize(("count", "peers_max"), [(2, 40), (12, 40), (41, 40), (60, 8)])
def test_partners_are_symmetric_limited_and_connected(
    seed: int, count: int, peers_max: int
) -> None:
    bench = Bench(peers_max=peers_max, seed=seed)
    names = [f"n{number:03}" for number in range(count)]
    bench.connect(*names)
    bench.join(*names)

    edges = graph(bench)

    assert connected(edges) == count
    for name, others in edges.items():
        assert len(others) <= peers_max
        assert name not in others
        assert all(name in edges[other] for other in others)


@pytest.mark.slow
def test_every_member_of_a_big_torrent_is_connected_and_has_many_partners() -> None:
    bench = Bench()
    names = [f"n{number:03}" for number in range(300)]
    for name in names:
        bench.connect(name)
        bench.join(name)
    for name in names[100:220]:
        bench.lose(name)

    edges = graph(bench)

    assert connected(edges) == 180
    assert min(len(others) for others in edges.values()) >= 6
    assert max(len(others) for others in edges.values()) <= 40


def test_both_sides_of_every_pair_are_notified() -> None:
    bench = Bench()
    names = [f"n{number}" for number in range(6)]
    bench.connect(*names)
    bench.join(*names)

    pairs = {
        (name, peer.node)
        for name, message in bench.told
        if isinstance(message, Peers)
        for peer in message.peers
    }
    assert pairs == {(one, other) for one in names for other in names if one != other}


# --- protocol violations and fuzzing --------------------------------------------------------------


def test_the_first_message_must_be_a_register() -> None:
    bench = Bench()
    bench.names[1] = "a"
    bench.handle(NodeConnected(1))
    bench.handle(MessageReceived(1, Leave(FILE)))

    assert bench.closed == [1]


def test_a_command_gets_the_status_without_becoming_a_node() -> None:
    bench = Bench()
    bench.connect("a")
    bench.names[9] = "command"
    bench.handle(NodeConnected(9))
    bench.handle(MessageReceived(9, StatusRequest(1)))

    (status,) = bench.messages(Status)
    assert [each["node"] for each in status.cluster["nodes"]] == ["a"]
    assert bench.closed == []


class Clones:
    """Incarnations of daemons that all register as ``n``."""

    def __init__(self) -> None:
        self.bench = Bench()
        self.bench.connect("other")
        self.open: dict[int, int] = {}  # sessions, by incarnation

    def register(self, life: int) -> None:
        """Register on a new connection."""
        session = self.open[life] = len(self.bench.names) + 1
        self.bench.names[session] = str(life)
        self.bench.handle(NodeConnected(session, f"10.0.0.{life}"))
        register = Register(NodeAddress("n:1", 2, "vm"), 0.0, totals=NodeTotals(life))
        self.bench.handle(MessageReceived(session, register))

    def end_closed(self) -> list[int]:
        """The incarnations whose connections the tracker has closed."""
        ended = [life for life, session in self.open.items() if session in self.bench.closed]
        for life in ended:
            self.bench.handle(NodeLost(self.open.pop(life)))
        return ended

    def refused(self) -> list[str]:
        return [each["reason"] for each in self.status()["turned_away"]]

    def status(self) -> dict[str, Any]:
        return self.bench.state.status(self.bench.now_s)


def test_restarted_daemon_replaces_its_old_session() -> None:
    clones = Clones()
    for life in range(1, 9):  # the old connections are still open
        clones.register(life)
        assert len(clones.bench.messages(Registered, str(life))) == 1
        clones.bench.now_s += 0.1
    assert clones.end_closed() == [1, 2, 3, 4, 5, 6, 7]
    assert clones.refused() == []


def test_first_of_two_daemons_with_one_address_stays() -> None:
    clones = Clones()
    for life in (1, 2, 3):
        clones.register(life)
        clones.bench.now_s += 0.1
    clones.end_closed()
    clones.register(1)  # so it runs concurrently with the others
    assert clones.end_closed() == [3]
    for _ in range(5):
        clones.bench.now_s += 0.1
        for life in (2, 3):
            clones.register(life)
        assert clones.end_closed() == [2, 3]

    [reason] = clones.refused()
    assert "n:1, on vm (10.0.0.1) and on vm (10.0.0.3): give each node its own" in reason
    refusal = clones.bench.messages(Refused, "3")[-1]
    assert f"{refusal.reason}: {refusal.remedy}" == reason
    assert not clones.bench.messages(Refused, "1")

    clones.bench.now_s += REJECTED_S
    assert clones.refused() == []


def test_rejected_daemon_is_accepted_after_the_other_leaves() -> None:
    clones = Clones()
    for life in (1, 2, 1, 2):
        clones.register(life)
        clones.bench.now_s += 0.1
        clones.end_closed()
    clones.bench.handle(NodeLost(clones.open.pop(1)))
    clones.register(2)
    assert clones.end_closed() == []
    assert len(clones.status()["nodes"]) == 2


def test_one_connection_is_one_node() -> None:
    bench = Bench()
    bench.connect("a")
    bench.say("a", Register(NodeAddress("b", 1), 0.0))
    assert bench.closed == [1]

    bench.lose("a")

    assert bench.state.status(bench.now_s)["nodes"] == []


def test_messages_of_a_connection_that_is_gone_are_ignored() -> None:
    bench = Bench()
    bench.connect("a")
    session = bench.sessions["a"]
    bench.lose("a")

    assert bench.handle(MessageReceived(session, Leave(FILE))) == []
    assert bench.handle(NodeLost(session)) == []


def test_the_status_can_be_sent() -> None:
    bench = Bench()
    bench.connect("a", "b")
    bench.join("a", "b")
    bench.say("a", StatusRequest(5))

    (status,) = bench.messages(Status)
    again = messages.decode_from_tracker(messages.encode(status))
    assert isinstance(again, Status)
    assert again.request_id == 5
    assert {node["node"] for node in again.cluster["nodes"]} == {"a", "b"}
    assert again.cluster["file_servers"][0]["slots_used"] == 2


def test_statistics_count_reads_waits_and_failed_leases() -> None:
    bench = Bench(slots_max=1, statistics_interval_s=60.0)
    bench.connect("a", "b", "c")
    bench.join("a")
    bench.join("b", file=OTHER, user="bob")  # waits until the lease of "a" has run out
    bench.lose("a")
    began_s = bench.now_s
    bench.wait_until(began_s + LEASE_S + 1.0, "b", "c")
    bench.say("c", Replicas([FILE, OTHER]))
    bench.wait_until(began_s + 61.0, "b", "c")

    (report,) = bench.reports
    (server,) = report["file_servers"]
    assert (server["reads"], server["ran_out"], server["waits"]) == (2, 1, 1)
    assert server["wait_max_s"] == server["wait_mean_s"] == pytest.approx(LEASE_S)
    assert (report["nodes"], report["files"], report["replicas"]) == (2, 2, 2)
    assert report["replicas_per_file_max"] == 1
    bench.say("b", StatusRequest(1))
    (status,) = bench.messages(Status)
    assert status.cluster["statistics"]["file_servers"][0]["reads"] == 2


def test_waiting_for_a_reader_is_not_a_wait_for_a_slot() -> None:
    bench = Bench(slots_max=2)
    bench.connect("a", "b")
    bench.say("a", Join(FILE, SERVER, "ada", 8 * MIB, MIB, can_read=False))
    bench.now_s += 100.0
    bench.say("b", Join(FILE, SERVER, "ada", 8 * MIB, MIB))

    bench.say("b", StatusRequest(1))
    (status,) = bench.messages(Status)
    (server,) = status.cluster["statistics"]["file_servers"]
    assert (server["reads"], server["waits"]) == (1, 0)


def test_idle_file_servers_are_eventually_forgotten() -> None:
    bench = Bench()
    bench.connect("a")
    bench.join("a")
    for number in range(IDLE_SERVERS_MAX + 1):
        join = Join(OTHER, f"image {number:03}", "ada", MIB, MIB, can_read=False)
        for message in (join, Leave(OTHER)):  # checking the invariants after each would be slow
            bench.state.handle(MessageReceived(bench.sessions["a"], message), bench.now_s)
    bench.wait_until(bench.now_s + 1.0)

    bench.say("a", StatusRequest(1))
    (status,) = bench.messages(Status)
    expected = [*(f"image {number + 1:03}" for number in range(IDLE_SERVERS_MAX)), SERVER]
    for part in (status.cluster, status.cluster["statistics"]):
        assert [server["name"] for server in part["file_servers"]] == expected


def test_locate_counts_holders_and_lists_the_earliest() -> None:
    bench = Bench()
    bench.connect("c", "a", "b")
    bench.say("c", Replicas([FILE]))
    bench.say("a", Replicas([FILE, OTHER]))
    bench.say("b", Replicas([FILE]))

    bench.say("a", Locate(7, [FILE, OTHER, b"n" * 32], nodes_max=1))
    bench.say("b", Leave(FILE))
    bench.lose("c")
    bench.say("a", Locate(8, [FILE]))

    assert bench.messages(Located, "a") == [
        Located(7, [Holders(2, [NodeAddress("c", 7382)]), Holders(0), Holders(0)]),
        Located(8, [Holders(0)]),
    ]


@pytest.mark.slow
def test_locate_reply_fits_in_a_message() -> None:
    """Even with the longest addresses and the largest request."""
    bench = Bench()
    longest = "\U0001f4be"
    files = [b"%032d" % number for number in range(LOCATE_MAX)]
    names = [str(number).rjust(255, longest) for number in range(LOCATED_NODES_MAX + 1)]
    for number, name in enumerate(names):
        bench.sessions[name] = number + 1
        bench.names[number + 1] = name
        bench.handle(NodeConnected(number + 1))
        address = NodeAddress(name, 7382, longest * 1024)
        bench.say(name, Register(address, 0.0))
    for session in bench.names:  # bypass the bench, which checks all replicas after each event
        bench.state.handle(MessageReceived(session, Replicas(files)), bench.now_s)
    last = names[-1]

    bench.say(last, Locate(1, files[:1], nodes_max=LOCATED_NODES_MAX))
    bench.say(last, Locate(2, files[:4], nodes_max=LOCATED_NODES_MAX))
    bench.say(last, Locate(3, files))

    one, four, all_of_them = bench.messages(Located, last)
    assert [len(holders.nodes) for holders in one.holders] == [LOCATED_NODES_MAX]
    assert [len(holders.nodes) for holders in four.holders] == [LOCATED_NODES_MAX // 4] * 4
    assert [holders.count for holders in all_of_them.holders] == [LOCATED_NODES_MAX] * LOCATE_MAX
    for answer in (one, four, all_of_them):
        data = messages.encode(answer)
        assert len(data) < messages.MESSAGE_MAX_BYTES
        assert messages.decode_from_tracker(data) == answer


names = st.sampled_from(["a", "b", "c"])
files = st.sampled_from([FILE, OTHER])
masks = st.sampled_from([b"", b"\x01", b"\x0e", b"\xff" * 3, b"\xff" * 5000])
small = st.integers(0, 12)
ids = st.integers(98, 112) | st.sampled_from([0, 7, 8, 2**62])
held_leases = st.builds(
    HeldLease,
    ids,
    files,
    st.just(SERVER),
    st.just("ada"),
    small | st.just(2**62),
    st.integers(1, 9),
)
anything: st.SearchStrategy[ToTracker] = st.one_of(
    st.builds(
        Register,
        st.builds(NodeAddress, names, st.just(1)),
        st.floats(),
        st.lists(held_leases, max_size=3),
    ),
    st.builds(
        Join,
        files,
        st.sampled_from([SERVER, "nfs02"]),
        st.sampled_from(["ada", "bob"]),
        st.sampled_from([1, 4 * MIB, 4 * MIB + 1, 2**62]),
        st.sampled_from([1, MIB, 2 * MIB]),
        masks,
        st.booleans(),
    ),
    st.builds(Leave, files),
    st.builds(Replicas, st.lists(files, max_size=3)),
    st.builds(RangeRead, ids, files, st.integers(0, 2**62), st.floats()),
    st.builds(RangeFailed, ids, files, masks, st.just("no"), st.booleans()),
    st.builds(Heartbeat, st.floats()),
    st.builds(Holding, files, st.integers(0, 6), masks),
    st.builds(ReportCorrupt, files, names | st.just("unknown")),
    st.builds(StatusRequest, small),
    st.builds(Locate, small, st.lists(files, max_size=3), small),
    st.builds(Missing, files, masks),
)
steps = st.one_of(
    st.tuples(names, anything),
    st.tuples(names, st.just("lose")),
    st.tuples(names, st.just("connect")),
    st.tuples(names, st.sampled_from([0.1, 1.0, 3.1])),
)


@pytest.mark.slow
@settings(max_examples=300)
@given(st.lists(steps, max_size=30), st.booleans())
def test_no_message_raises_or_breaks_an_invariant(
    script: list[tuple[str, ToTracker | str | float]], restarted: bool
) -> None:
    bench = Bench(slots_max=2, earlier={7: "a", 8: "b"} if restarted else None)
    bench.connect("a", "b", "c")
    for name, step in script:
        if isinstance(step, float):
            bench.wait_until(bench.now_s + step)
        elif step == "lose":
            if name in bench.sessions:
                bench.lose(name)
        elif step == "connect":
            bench.connect(name)
        elif name in bench.sessions and not isinstance(step, str):
            bench.say(name, step)
        adopted = sum(lease_id < 100 for lease_id in bench.journal)
        assert len(bench.journal) <= 2 + adopted
