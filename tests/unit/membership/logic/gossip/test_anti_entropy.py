"""Anti-entropy in isolation: the schedule of its requests, and its replies."""

from __future__ import annotations

from collections.abc import Iterable
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from swarmcache.engine.wire.control import NodeAddress
from swarmcache.membership.logic.gossip.anti_entropy import (
    FAST_SYNC_ROUNDS,
    FAST_SYNC_S,
    MARKED_MAX,
    NEWS_WORTH_ASKING,
    PROFILES_SAVED,
    QUIET_S,
    SOON_S,
    UNANSWERED_MAX,
    AntiEntropy,
)
from swarmcache.membership.logic.gossip.broadcast import STATUSES_SAVED
from swarmcache.membership.logic.gossip.payloads import (
    PAYLOAD_MAX_BYTES,
    Digests,
    IntroductionsWanted,
    decode_payload,
)
from swarmcache.membership.logic.gossip.records import (
    RING,
    NodeProfile,
    NodeStatus,
    StatusRecord,
    pack_status,
    profile_tag,
    read_status,
    ring_id,
    status_body,
)
from swarmcache.membership.logic.gossip.sender import Budget
from swarmcache.membership.logic.gossip.state import BUDGET_BYTES_PER_S
from swarmcache.membership.logic.gossip.view import Newcomer, View


def newcomer(number: int) -> Newcomer:
    profile = NodeProfile(NodeAddress(f"host{number}:1", 2), "", "", 0)
    subject = ring_id(profile.address.node)
    record = StatusRecord(subject, 1, 1, 0, status_body(NodeStatus(), profile_tag(profile)))
    return record, pack_status(record), 0.0, profile


def view_of(numbers: Iterable[int]) -> View:
    view = View(ring_id("self:1"), 1)
    view.insert_all(sorted(newcomer(number) for number in numbers))
    view.check()
    return view


def members_of(view: View) -> list[Newcomer]:
    return [_member(view, view.find(subject)) for subject in view.ring]


def _member(view: View, index: int) -> Newcomer:
    packed, profile = bytes(view.packed(index, 0.0)), view.profiles[index]
    assert profile is not None
    return read_status(packed), packed, view.made_s[index], profile


def asked(repair: AntiEntropy) -> IntroductionsWanted:
    [section] = decode_payload(repair.members_request())
    assert isinstance(section, IntroductionsWanted)
    return section


@given(st.sets(st.integers(0, 99)), st.sets(st.integers(100, 199)))
def test_batch_insert_equals_single_inserts(first: set[int], others: set[int]) -> None:
    together = view_of(first)
    together.insert_all(sorted(newcomer(number) for number in others))
    one_by_one = view_of(())
    for record, _, made_s, profile in map(newcomer, first | others):
        one_by_one.insert(record, made_s, profile)

    together.check()
    assert members_of(together) == members_of(one_by_one) == sorted(map(newcomer, first | others))
    assert together.sums == one_by_one.sums


@given(st.sets(st.integers(0, 30)), st.data())
def test_removing_a_member_keeps_the_others(numbers: set[int], data: st.DataObject) -> None:
    view = view_of(numbers)
    gone = data.draw(st.lists(st.sampled_from(sorted(numbers)), unique=True)) if numbers else []
    for number in gone:
        view.remove(view.find(ring_id(f"host{number}:1")))
        view.check()

    assert members_of(view) == sorted(map(newcomer, numbers - set(gone)))
    assert view.sums == view_of(numbers - set(gone)).sums


@given(st.sets(st.integers(0, 30)), st.integers(0, 30), st.integers(0, 40))
def test_ids_follow_each_other_around_the_ring_once_at_most(
    numbers: set[int], first: int, count: int
) -> None:
    view, start = view_of(numbers), ring_id(f"host{first}:1")

    around = sorted(view.ring, key=lambda subject: (subject < start, subject))
    assert view.ids_from(start, count) == around[:count]


def test_a_member_is_asked_for_until_its_profile_is_known() -> None:
    record, packed, made_s, profile = newcomer(1)
    theirs, view = AntiEntropy(view_of([1]), Random(1)), view_of(())
    ours = AntiEntropy(view, Random(2))

    index = view.insert(record, made_s, None)
    assert theirs.unknown_to(asked(ours), 0.0) == [(packed, profile)]
    view.set_profile(index, profile)
    assert theirs.unknown_to(asked(ours), 0.0) == []


def test_replies_hold_only_missing_members_and_converge() -> None:
    theirs = AntiEntropy(view_of(range(250)), Random(1))
    view = view_of(range(100, 200))
    ours = AntiEntropy(view, Random(2))

    requests = 0
    while len(view) < 250:
        requests += 1
        found = theirs.unknown_to(asked(ours), 0.0)
        view.insert_all(sorted((read_status(each), each, 0.0, profile) for each, profile in found))
        view.check()  # A duplicate id would mean that a known member was sent.

    assert requests <= 5


@pytest.mark.slow
def test_successive_requests_cover_different_ring_segments() -> None:
    known = 2 * MARKED_MAX
    theirs = AntiEntropy(view_of(range(known + 50)), Random(1))
    view = view_of(range(known))
    ours = AntiEntropy(view, Random(2))

    around, found = [], []
    for _ in range(3):
        request = asked(ours)
        around.append((request.start, request.limit))
        answer = theirs.unknown_to(request, 0.0)
        ours.answered(len(answer))
        found.append([read_status(record).subject for record, _ in answer])

    assert [limit for _, limit in around[:2]] == [start for start, _ in around[1:]]
    for (start, limit), subjects in zip(around, found, strict=True):
        length = (limit - start) % RING
        assert subjects
        assert all((subject - start) % RING < length for subject in subjects)
        assert all(view.find(subject) < 0 for subject in subjects)


def requests_of(
    repair: AntiEntropy, answers: Iterable[int | None]
) -> tuple[list[type], list[float]]:
    """The kinds of its requests and the pauses, given the number of new members in each reply; None
    for no reply."""
    kinds: list[type] = []
    pauses_s = []
    for newcomers in answers:
        kinds += [type(section) for section in decode_payload(repair.next_request())]
        pauses_s.append(repair.pause_s(saved=1.0))
        repair.check()
        if newcomers is not None:
            repair.answered(newcomers)
    return kinds, pauses_s


def test_requests_continue_during_a_mass_join_and_then_back_off() -> None:
    repair = AntiEntropy(view_of(range(9)), Random(1))

    kinds, pauses_s = requests_of(repair, [NEWS_WORTH_ASKING, 1, *6 * [0], NEWS_WORTH_ASKING, 0])

    assert kinds == [IntroductionsWanted] * 4 + [Digests] * 5 + [IntroductionsWanted]
    assert pauses_s == [*4 * [SOON_S], 1.0, 2.0, 4.0, 8.0, QUIET_S, SOON_S]


def test_an_unanswered_request_is_repeated_for_a_while() -> None:
    view = view_of(range(2 * MARKED_MAX))
    repair = AntiEntropy(view, Random(1))
    first, again = asked(repair), asked(repair)
    repair.answered(0)

    assert (again.start, again.limit) == (first.start, first.limit)
    assert asked(repair).start == first.limit
    kinds, _ = requests_of(repair, [None] * (UNANSWERED_MAX + 9))
    assert UNANSWERED_MAX - 2 <= kinds.count(IntroductionsWanted) <= UNANSWERED_MAX
    assert kinds[-1] is Digests


def in_fast_sync() -> AntiEntropy:
    """A node in fast sync that needs two requests to cover the ring."""
    repair = AntiEntropy(view_of(range(2 * MARKED_MAX)), Random(1))
    requests_of(repair, [NEWS_WORTH_ASKING])
    return repair


def test_fast_sync_ends_after_several_empty_rounds() -> None:
    kinds, pauses_s = requests_of(in_fast_sync(), [0, 0, 1, *(2 * FAST_SYNC_ROUNDS + 1) * [0]])

    assert kinds == [IntroductionsWanted] * (3 + 2 * FAST_SYNC_ROUNDS) + [Digests]
    assert set(pauses_s[:-1]) == {FAST_SYNC_S}
    assert pauses_s[-1] > SOON_S


def test_fast_sync_yields_to_replies_but_not_to_statuses() -> None:
    repair = in_fast_sync()
    request = PAYLOAD_MAX_BYTES / Budget(BUDGET_BYTES_PER_S).saved_max

    assert repair.pause_s(saved=PROFILES_SAVED + request) == SOON_S
    assert repair.pause_s(saved=STATUSES_SAVED - request) == FAST_SYNC_S


def test_fast_sync_survives_a_lost_reply_but_not_silence() -> None:
    repair = in_fast_sync()

    requests_of(repair, [None, None])
    assert repair.flooded
    kinds, pauses_s = requests_of(repair, [None] * UNANSWERED_MAX)
    assert (kinds[-1], repair.flooded) == (Digests, False)
    assert pauses_s[-1] > SOON_S


def test_single_joins_do_not_start_fast_sync() -> None:
    """Single joins go on for hours during a rolling upgrade of a large cluster."""
    repair = AntiEntropy(view_of(range(2 * MARKED_MAX)), Random(1))
    repair.news = 100

    _, pauses_s = requests_of(repair, [1, 0, 0])

    assert pauses_s == 3 * [SOON_S]


def test_no_member_is_always_last_in_replies() -> None:
    """The responder may have no budget for the last ones."""
    view = view_of(range(50))
    repair = AntiEntropy(view, Random(1))
    other = Digests([each + 1 for each in view.sums], answered=False)

    assert len({repair.unequal(other)[-1] for _ in range(200)}) > 25
