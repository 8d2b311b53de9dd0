"""Hung nodes stop no others, and a file server that is down collects few requests."""

import pytest

from swarmcache.engine.logic.tracker.slot_ledger import HUNG_COUNTED_S
from swarmcache.engine.wire.control import (
    SLOW_READ_S,
    Heartbeat,
    HungMount,
    Join,
    RangeFailed,
    Renewed,
    WantWrite,
    WriteLease,
)
from tests.support.engine.daemon.tracker_bench import FILE, MIB, OTHER, SERVER, Bench


def report(bench, name, transfers=1, hung_s=10.0, source=SERVER):
    bench.say(name, Heartbeat(bench.now_s, hung=[HungMount(source, transfers, hung_s)]))


def hang(bench, lease):
    """What a node sends when a reader hangs."""
    name = bench.holder(lease)
    report(bench, name)
    bench.say(name, Join(lease.version_id, SERVER, "ada", 8 * MIB, MIB, can_read=False))
    bench.say(name, RangeFailed(lease.lease_id, lease.version_id, b"", "hangs", hung=True))
    return name


def server_down(slots_max):
    """Ten nodes want one file, and every read hangs. Returns the nodes that have a read pending."""
    bench, names, hung = Bench(slots_max=slots_max), list("abcdefghij"), []
    bench.connect(*names)
    bench.join(*names)
    while bench.out():
        hung.append(hang(bench, bench.out()[0]))
    return bench, hung


def slow(bench, name):
    bench.beat(name)
    return bench.messages(Renewed, name)[-1].slow or []


def test_the_slot_and_the_range_of_a_hung_node_go_to_another():
    bench = Bench(slots_max=1)
    bench.connect("a", "b")
    bench.join("a", "b")
    (first,) = bench.out()

    hang(bench, first)

    (second,) = bench.out()
    assert (bench.holder(second), second.first) == ("b", first.first)
    (server,) = bench.state.status(bench.now_s)["file_servers"]
    assert server["hung"] == [{"node": "a", "transfers": 1, "hung_s": 10.0}]


@pytest.mark.parametrize("slots_max", [1, 2, 4])
def test_a_server_that_is_down_collects_requests_from_twice_its_slots(slots_max):
    bench, hung = server_down(slots_max)

    assert len(hung) == len(set(hung)) == 2 * slots_max
    assert slow(bench, "j") == [FILE]


@pytest.mark.parametrize("end", ["recovers", "is lost", "has hung for long"])
def test_the_slot_that_a_hung_node_occupies_becomes_free(end):
    bench, hung = server_down(1)

    if end == "recovers":
        bench.beat(hung[0])
    elif end == "is lost":
        bench.lose(hung[0])
    else:
        report(bench, hung[0], hung_s=HUNG_COUNTED_S)

    assert len(bench.out()) == 1


def test_a_hung_node_reads_only_what_no_other_can():
    bench = Bench(slots_max=4)
    bench.connect("a", "b")
    report(bench, "a", source=f"{SERVER}/home/ann")

    bench.join("b", "a")
    assert not bench.leases("a")
    bench.join("a", file=OTHER)
    assert [lease.version_id for lease in bench.leases("a")] == [OTHER]


def test_a_node_with_many_hung_transfers_gets_no_lease_and_blocks_no_queue():
    bench = Bench(slots_max=2)
    bench.connect("a", "b")
    report(bench, "a", transfers=3)

    bench.join("a")
    for name in "ab":
        bench.say(name, WantWrite(name.encode() * 16, SERVER, "ada"))

    assert not bench.leases() and not bench.messages(WriteLease, "a")
    assert bench.messages(WriteLease, "b")
    report(bench, "a", transfers=3)
    assert bench.messages(Renewed, "a")[-1].slow == [FILE]


def test_members_are_told_of_a_slow_read_but_not_of_a_fast_one():
    bench = Bench(slots_max=1)
    bench.connect("a", "b")
    bench.join("a", "b")

    assert slow(bench, "b") == []
    bench.wait_until(bench.now_s + SLOW_READ_S, "a")
    assert slow(bench, "b") == [FILE]
    bench.finish(bench.out()[0])
    assert slow(bench, "b") == []


def test_mounts_that_hang_without_a_transfer_take_no_slots():
    bench = Bench(slots_max=1)
    bench.connect(*"abcd")
    for name in "abc":
        report(bench, name, transfers=0)

    bench.join("d")

    assert bench.leases("d")
    assert len(bench.state.status(bench.now_s)["file_servers"][0]["hung"]) == 3
