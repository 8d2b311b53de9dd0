"""The slot ledger: the limit holds, and no ticket starves."""

from __future__ import annotations

from collections import Counter

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule

from swarmcache.engine.logic.tracker.file_servers import FileServers
from swarmcache.engine.logic.tracker.slot_ledger import SlotLedger
from swarmcache.engine.logic.tracker.statistics import TrackerStatistics
from swarmcache.engine.logic.tracker.user_queue import Work
from swarmcache.engine.wire.control import HungMount

SLOTS = 3
tickets = st.sampled_from([b"a", b"b", b"c", b"d", b"e"])
users = st.sampled_from(["ada", "bob", "eve"])


class Ledger(RuleBasedStateMachine):
    """After any operations, a slot has one lease until it is released or expires."""

    def __init__(self) -> None:
        super().__init__()
        self.ledger = SlotLedger(SLOTS)
        self.now_s = 0.0
        self.next_id = 1
        self.out: dict[int, float] = {}
        self.standing: dict[tuple[bytes, str], None] = {}

    @rule(ticket=tickets, user=users, work=st.sampled_from(Work), left_bytes=st.integers(0, 3))
    def enqueue(self, ticket: bytes, user: str, work: Work, left_bytes: int) -> None:
        self.ledger.enqueue(ticket, user, work, left_bytes)
        self.standing.setdefault((ticket, user))

    @rule(ticket=tickets, user=users)
    def withdraw(self, ticket: bytes, user: str) -> None:
        self.ledger.withdraw(ticket, user)
        self.standing.pop((ticket, user), None)

    @precondition(lambda self: self.ledger.free and self.standing)
    @rule(lease_s=st.integers(1, 5))
    def grant(self, lease_s: int) -> None:
        ticket, user = next(self.ledger.waiting())
        self.ledger.grant(self.next_id, ticket, "node", user, self.now_s + lease_s)
        self.out[self.next_id] = self.now_s + lease_s
        self.next_id += 1

    @precondition(lambda self: not self.ledger.free)
    @rule()
    def grant_without_a_free_slot(self) -> None:
        with pytest.raises(AssertionError, match="no slot is free"):
            self.ledger.grant(self.next_id, b"a", "node", "ada", self.now_s + 1)

    @precondition(lambda self: self.out)
    @rule(data=st.data())
    def release(self, data: st.DataObject) -> None:
        lease_id = data.draw(st.sampled_from(sorted(self.out)))
        released = self.ledger.release(lease_id)
        assert released is not None
        assert released.lease_id == lease_id
        assert self.ledger.release(lease_id) is None
        del self.out[lease_id]

    @precondition(lambda self: self.out)
    @rule(data=st.data(), until_s=st.integers(0, 60))
    def renew(self, data: st.DataObject, until_s: int) -> None:
        lease_id = data.draw(st.sampled_from(sorted(self.out)))
        self.ledger.renew(lease_id, float(until_s))
        self.out[lease_id] = max(self.out[lease_id], float(until_s))

    @rule(passed_s=st.integers(0, 3))
    def time_passes(self, passed_s: int) -> None:
        self.now_s += passed_s
        expired = {lease.lease_id for lease in self.ledger.expired(self.now_s)}
        assert expired == {key for key, until_s in self.out.items() if until_s <= self.now_s}
        for lease_id in expired:
            self.ledger.release(lease_id)
            del self.out[lease_id]

    @invariant()
    def it_agrees_with_the_model(self) -> None:
        self.ledger.check()
        assert self.ledger.leases.keys() == self.out.keys()
        assert len(self.out) <= SLOTS
        assert self.ledger.free == SLOTS - len(self.out)
        assert self.ledger.next_expiry_s() == min(self.out.values(), default=None)
        assert Counter(self.ledger.waiting()) == Counter(self.standing.keys())


TestLedger = pytest.mark.slow(Ledger.TestCase)
TestLedger.settings = settings(max_examples=40, stateful_step_count=30, deadline=None)


def served(ledger: SlotLedger, count: int) -> list[tuple[bytes, str]]:
    """The order of the next grants if each is released immediately."""
    turns = []
    for lease_id in range(count):
        ticket, user = next(ledger.waiting())
        turns.append((ticket, user))
        ledger.grant(lease_id, ticket, "node", user, 1.0)
        ledger.release(lease_id)
    return turns


def test_users_take_turns_whatever_the_number_of_their_tickets() -> None:
    ledger = SlotLedger(1)
    for number in range(50):
        ledger.enqueue(b"ada %d" % number, "ada")
    ledger.enqueue(b"bob", "bob")
    ledger.enqueue(b"eve", "eve")

    users_served = [user for _, user in served(ledger, 9)]

    assert users_served == ["ada", "bob", "eve"] * 3


def test_tickets_of_one_user_are_fifo() -> None:
    ledger = SlotLedger(1)
    for ticket in (b"second", b"first", b"third"):
        ledger.enqueue(ticket, "ada")
    ledger.enqueue(b"second", "ada")

    assert [ticket for ticket, _ in ledger.waiting()] == [b"second", b"first", b"third"]
    ledger.withdraw(b"second", "ada")
    assert next(ledger.waiting()) == (b"first", "ada")


def test_a_users_turns_alternate_between_the_oldest_ticket_and_the_smallest() -> None:
    ledger = SlotLedger(1)
    for ticket, left_bytes in [(b"old", 9), (b"large", 8), (b"small", 2), (b"as small", 2)]:
        ledger.enqueue(ticket, "ada", left_bytes=left_bytes)
    assert [ticket for ticket, _ in served(ledger, 4)] == [b"old", b"small"] * 2

    ledger.enqueue(b"old", "ada", left_bytes=7)
    ledger.enqueue(b"large", "ada", left_bytes=1)
    assert [ticket for ticket, _ in served(ledger, 2)] == [b"old", b"large"]


def kinds_served(slots: int, queued: list[Work], turns: int, *, lasting: bool) -> list[Work]:
    """The work that one user's turns go to. ``lasting``: scans and writes keep their slots."""
    ledger, kinds = SlotLedger(slots), []
    for number, work in enumerate(queued):
        ledger.enqueue(b"%d" % number, "ada", work, 100 * (work is Work.READ))

    for lease_id in range(turns):
        ticket, user = next(ledger.waiting())
        work = queued[int(ticket)]
        ledger.grant(lease_id, ticket, "node", user, 1.0, work)
        kinds.append(work)
        if work is not Work.READ:
            ledger.withdraw(ticket, user)
        if work is Work.READ or not lasting:
            ledger.release(lease_id)
    return kinds


@pytest.mark.parametrize("work", [Work.SCAN, Work.WRITE])
def test_a_storm_behind_a_read_takes_half_of_the_slots(work: Work) -> None:
    kinds = kinds_served(8, [Work.READ] + [work] * 50, turns=40, lasting=True)

    assert kinds[1] is work
    assert kinds.count(work) == 4


def test_a_scan_and_a_read_overtake_a_storm_of_writes() -> None:
    kinds = kinds_served(1, [Work.WRITE] * 50 + [Work.READ, Work.SCAN], turns=6, lasting=False)

    assert set(kinds) == set(Work)


@pytest.mark.parametrize(
    ("user", "work", "yielding"),
    [
        ("bob", Work.WRITE, [0, 1, 2]),
        ("ada", Work.READ, [0, 1, 2]),
        ("ada", Work.SCAN, [0, 1, 2]),
        ("ada", Work.WRITE, [2]),
    ],
)
def test_only_the_newest_write_yields_to_its_users_other_writes(user, work, yielding) -> None:
    ledger = SlotLedger(SLOTS)
    for lease_id in range(SLOTS):
        ledger.grant(lease_id, b"%d" % lease_id, "node", "ada", 1.0, Work.WRITE)
    assert not any(map(ledger.must_yield, ledger.leases))

    ledger.enqueue(b"waits", user, work)

    assert list(filter(ledger.must_yield, ledger.leases)) == yielding


def test_no_ticket_starves_under_churn() -> None:
    ledger = SlotLedger(1)
    ledger.enqueue(b"patient", "bob")
    waited = 0
    for number in range(20):
        ticket = b"%d" % number
        ledger.enqueue(ticket, f"user {number}")
        first, user = next(ledger.waiting())
        ledger.grant(number, first, "node", user, 1.0)
        ledger.release(number)
        ledger.withdraw(first, user)
        if first == b"patient":
            break
        waited += 1

    assert waited <= 1


def test_waiting_lists_all_tickets_round_robin() -> None:
    ledger = SlotLedger(1)
    for ticket, user in [(b"a1", "ada"), (b"a2", "ada"), (b"a3", "ada"), (b"b1", "bob")]:
        ledger.enqueue(ticket, user)

    assert [ticket for ticket, _ in ledger.waiting()] == [b"a1", b"b1", b"a2", b"a3"]


def test_adopted_leases_may_exceed_the_limit() -> None:
    ledger = SlotLedger(1)
    ledger.adopt(1, b"a", "node1", "ada", 5.0)
    ledger.adopt(2, b"a", "node2", "ada", 6.0)

    assert ledger.free == 0
    ledger.release(1)
    assert ledger.free == 0
    ledger.release(2)
    assert ledger.free == 1


def test_a_lease_id_is_used_once() -> None:
    ledger = SlotLedger(2)
    ledger.adopt(1, b"a", "node", "ada", 5.0)

    with pytest.raises(AssertionError, match="used twice"):
        ledger.adopt(1, b"b", "node", "ada", 5.0)


def test_renewing_never_shortens() -> None:
    ledger = SlotLedger(1)
    ledger.adopt(1, b"a", "node", "ada", 5.0)

    ledger.renew(1, 4.0)

    assert ledger.next_expiry_s() == 5.0


def test_a_nodes_own_leases_count_with_its_hung_transfers() -> None:
    ledger, admitted = SlotLedger(SLOTS), []
    ledger.set_hung("hung", HungMount("nfs", transfers=SLOTS - 1, hung_s=20.0))

    for lease_id, node in enumerate(["other", "hung", "hung"]):
        ledger.adopt(lease_id, b"a", node, "ada", 10.0)
        admitted.append(ledger.admits("hung"))

    assert admitted == [True, True, False]


@pytest.mark.parametrize(("name", "is_usable"), [("nfs", False), ("s3://host", True)])
def test_hung_reads_of_a_bucket_stop_no_other_read(name, is_usable) -> None:
    ledger = FileServers(lambda _: SLOTS, TrackerStatistics(None, 0.0)).ledger(name)

    for node in map(str, range(2 * SLOTS)):
        ledger.set_hung(node, HungMount(name, transfers=SLOTS + 1, hung_s=20.0))

    assert (ledger.admits("0"), ledger.free > 0) == (is_usable, is_usable)


def test_a_lease_expires_behind_an_older_one_that_lasts() -> None:
    ledger = SlotLedger(SLOTS)
    ledger.grant(1, b"a", "one", "ada", 20.0)
    short = ledger.grant(2, b"a", "other", "ada", 10.0)

    assert ledger.expired(10.0) == [short]
