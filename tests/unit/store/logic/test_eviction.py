"""The choice of eviction victims: enough, no more than needed, under any policy."""

from __future__ import annotations

from collections import Counter

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from simulations.model.settings import least_recently_used
from swarmcache.store.logic.eviction import (
    AGE_MIN_S,
    WANTED_S,
    Candidate,
    Policy,
    Shares,
    Worth,
    choose_victims,
    eviction_order,
    replicas_elsewhere_first,
)

NOW_S = 100_000.0

candidates = st.lists(
    st.builds(
        Candidate,
        st.binary(min_size=2, max_size=2),
        st.integers(1, 100),
        st.integers(0, 20).map(float),
        st.none() | st.integers(0, 2),
    ),
    max_size=12,
    unique_by=lambda candidate: candidate.copy_id,
)


def biggest_first(candidate: Candidate, now_s: float) -> Worth:
    return (-candidate.freed_bytes,)


policies = st.sampled_from([least_recently_used, replicas_elsewhere_first, biggest_first])
ages_s = st.floats(0, 90_000)


def freed(victims: list[Candidate]) -> int:
    return sum(victim.freed_bytes for victim in victims)


@given(candidates, st.integers(1, 400), policies)
def test_the_victims_are_enough_and_none_is_redundant(
    candidates: list[Candidate], wanted_bytes: int, policy: Policy
) -> None:
    victims = choose_victims(candidates, wanted_bytes, 100.0, policy)

    assert len(set(victims)) == len(victims)
    assert set(victims) <= set(candidates)
    if freed(candidates) < wanted_bytes:
        assert victims == []
    else:
        assert freed(victims) >= wanted_bytes
        assert all(freed(victims) - v.freed_bytes < wanted_bytes for v in victims)


@given(candidates, st.integers(1, 400), policies)
def test_a_spared_candidate_is_worth_more_or_not_needed(
    candidates: list[Candidate], wanted_bytes: int, policy: Policy
) -> None:
    victims = choose_victims(candidates, wanted_bytes, 100.0, policy)
    worth = {each: (policy(each, 100.0), each.copy_id) for each in candidates}

    assert [worth[victim] for victim in victims] == sorted(worth[victim] for victim in victims)
    if victims:  # the last victim was needed even with all lower-ranked ones
        less = [each for each in candidates if worth[each] < worth[victims[-1]]]
        assert freed(less) < wanted_bytes


@given(candidates, st.integers(1, 400))
def test_the_choice_does_not_depend_on_the_order_of_the_candidates(
    candidates: list[Candidate], wanted_bytes: int
) -> None:
    expected = choose_victims(candidates, wanted_bytes, 100.0)

    assert choose_victims(candidates[::-1], wanted_bytes, 100.0) == expected


def test_lru_goes_first_unless_the_policy_says_otherwise() -> None:
    old, middle, new = (Candidate(bytes([i]), 10 * i, float(i)) for i in (1, 2, 3))

    assert choose_victims([new, old, middle], 25, 9.0) == [old, middle]
    assert choose_victims([new, old, middle], 25, 9.0, biggest_first) == [new]


def test_small_files_are_spared_if_a_larger_one_must_go_anyway() -> None:
    sizes = enumerate((1, 5, 8))
    old, middle, new = (Candidate(bytes([i]), size, float(i)) for i, size in sizes)

    assert choose_victims([old, middle, new], 9, 9.0) == [old, new]


# --- replicas_elsewhere_first ---------------------------------------------------------------------


def aged(age_s: float, replicas_elsewhere: int, name: bytes = b"") -> Candidate:
    return Candidate(name, 1, NOW_S - age_s, replicas_elsewhere)


def goes_before(first: Candidate, second: Candidate) -> bool:
    return replicas_elsewhere_first(first, NOW_S) < replicas_elsewhere_first(second, NOW_S)


@given(candidates, st.integers(1, 400))
def test_without_information_on_other_nodes_the_policy_is_lru(
    candidates: list[Candidate], wanted_bytes: int
) -> None:
    unknown = [replace(each, replicas_elsewhere=0) for each in candidates]
    expected = choose_victims(unknown, wanted_bytes, NOW_S, least_recently_used)

    assert choose_victims(unknown, wanted_bytes, NOW_S, replicas_elsewhere_first) == expected


@given(ages_s, ages_s, st.integers(1, 9))
def test_at_equal_age_files_that_other_nodes_have_go_first(
    exponent_s: float, other_s: float, count: int
) -> None:
    lower_s = 2.0 ** (int(exponent_s) % 17)
    equally_old = [lower_s * (1 + each / 90_001) for each in (exponent_s, other_s)]

    assert goes_before(aged(equally_old[0], count), aged(equally_old[1], 0))


@given(ages_s, ages_s, st.integers(1, 9), st.integers(1, 9))
def test_a_file_twice_as_old_goes_first_regardless_of_replicas(
    age_s: float, more_s: float, older_count: int, younger_count: int
) -> None:
    younger_s = max(age_s, AGE_MIN_S)

    assert goes_before(aged(2 * younger_s + more_s, older_count), aged(younger_s, younger_count))


@given(st.floats(0, WANTED_S - 1), ages_s, st.integers(1, 9))
def test_the_last_replica_of_a_file_used_within_the_hour_goes_last(
    age_s: float, other_s: float, other_count: int
) -> None:
    assert goes_before(aged(other_s, other_count), aged(age_s, 0))


def test_the_last_replica_of_a_long_unused_file_is_not_protected() -> None:
    assert goes_before(aged(70_000, 0), aged(20_000, 3))
    assert goes_before(aged(70_000, 0), aged(20_000, 0))


# The policy of fair shares, on generated caches.

MIN_AGE_S = 3600.0
USERS = ("ann", "ben", "cy", "di")


def copy(number: int, size_bytes: int, age_s: float, *users: str) -> Candidate:
    return Candidate(b"%04d" % number, size_bytes, NOW_S - age_s, 0, users, age_s < MIN_AGE_S)


caches = st.lists(
    st.tuples(
        st.integers(1, 100),
        st.sampled_from([400.0, 1000.0, 3000.0, 5000.0, 90_000.0]),
        st.lists(st.sampled_from(USERS + ("ann",) * 4), max_size=2, unique=True),
    ),
    max_size=30,
).map(lambda rows: [copy(n, size, age_s, *users) for n, (size, age_s, users) in enumerate(rows)])


def charges(copies: list[Candidate]) -> Counter[str]:
    return sum((Counter(dict.fromkeys(c.users, c.freed_bytes)) for c in copies), Counter())


def request(copies: list[Candidate], user: str, size_bytes: int) -> tuple[list[Candidate], Shares]:
    """The victims for a new file in a cache that is exactly full."""
    capacity_bytes = sum(each.freed_bytes for each in copies)
    shares = Shares.of(charges(copies), user, size_bytes, capacity_bytes)
    return choose_victims(copies, size_bytes, NOW_S, shares=shares), shares


@pytest.mark.slow
@settings(max_examples=150)
@example([copy(number, 10, 1000.0, "ann") for number in range(10)], "ben", 70)
@given(caches, st.sampled_from(USERS), st.integers(1, 300))
def test_young_copies_go_only_from_users_who_have_more(copies, requester, size_bytes) -> None:
    victims, shares = request(copies, requester, size_bytes)

    before, young = charges(copies), [each for each in victims if each.young]
    assert shares.share_bytes >= before[requester] + size_bytes
    assert all(each.users and requester not in each.users for each in young)
    for user, lost_bytes in charges(young).items():
        largest_bytes = max(each.freed_bytes for each in young if user in each.users)
        assert before[user] - lost_bytes + largest_bytes > shares.share_bytes
    assert not victims or sum(each.freed_bytes for each in victims) >= size_bytes


@settings(max_examples=100)
@given(caches, st.sampled_from(USERS), st.integers(1, 300))
def test_shares_refuse_nothing_that_old_copies_make_room_for(copies, requester, size_bytes) -> None:
    plain = choose_victims([each for each in copies if not each.young], size_bytes, NOW_S)

    victims, shares = request(copies, requester, size_bytes)

    assert victims or not plain
    if not shares.above and all(each.users for each in copies):
        assert victims == plain


@settings(max_examples=15)
@given(st.lists(st.sampled_from(USERS), min_size=24, max_size=24), st.permutations(USERS))
def test_users_who_keep_asking_end_with_equal_parts(owners, order) -> None:
    copies = [copy(number, 10, 1000.0, user) for number, user in enumerate(owners)]

    for number, user in enumerate(order * 24, start=100):
        if victims := request(copies, user, 10)[0]:
            copies = [each for each in copies if each not in victims]
            copies.append(copy(number, 10, 1000.0, user))

    assert charges(copies) == dict.fromkeys(USERS, 60)


def test_the_user_with_most_loses_first_and_old_copies_before_young_ones() -> None:
    anns = [copy(number, 10, 1000.0 - number, "ann") for number in range(8)]
    bens = [copy(number, 10, 3000.0, "ben") for number in range(10, 16)]
    old_of_ben, old_of_cy = copy(20, 10, 5000.0, "ben"), copy(21, 10, 90_000.0, "cy")

    victims, _ = request([*anns, *bens, old_of_ben, old_of_cy], "di", 50)

    assert victims == [old_of_ben, anns[0], anns[1], bens[0], anns[2]]


def test_a_shared_copy_brings_each_of_its_users_down_to_the_share() -> None:
    shared, of_ben = copy(0, 1, 3000.0, "ann", "ben"), copy(1, 1, 1000.0, "ben")
    shares = Shares(10, {"ann": 11, "ben": 11})

    assert eviction_order([of_ben, shared], NOW_S, shares) == [shared]


def test_a_copy_without_a_user_goes_first_while_someone_is_above_the_share() -> None:
    uncharged, older = copy(0, 1, 5000.0), copy(1, 1, 90_000.0, "cy")

    assert eviction_order([older, uncharged], NOW_S, Shares(10, {"ann": 20})) == [uncharged, older]


def test_without_a_user_above_the_share_the_oldest_goes_whoever_is_charged():
    charged = Candidate(b"charged", 1, last_used_s=0.0, users=("ann",))
    uncharged = Candidate(b"uncharged", 1, last_used_s=90_000.0)

    assert choose_victims([uncharged, charged], 1, 100_000.0, shares=Shares(0, {})) == [charged]


@pytest.mark.parametrize(("age_s", "goes"), [(1.0, False), (90_000.0, True)])
def test_a_partial_file_above_the_share_goes_by_its_last_use(age_s, goes) -> None:
    partial = replace(copy(0, 90, age_s, "ann"), young=False, unfinished=True)
    old = copy(1, 10, 5000.0, "cy")

    victims, _ = request([partial, old], "ben", 10)

    assert victims == [partial if goes else old]


@pytest.mark.parametrize(("age_s", "goes"), [(1.0, False), (2000.0, True), (90_000.0, True)])
def test_a_partial_file_goes_before_the_copies_that_its_user_got_later(age_s, goes) -> None:
    partial = replace(copy(0, 30, age_s, "ann"), young=False, unfinished=True)
    young = [copy(number, 10, 1000.0, "ann") for number in range(1, 8)]

    victims, _ = request([partial, *young], "ben", 10)

    assert victims == [partial if goes else young[0]]


def test_each_partial_file_goes_first_if_any_copy_of_its_user_is_later() -> None:
    partials = [replace(copy(n, 15, 2000.0, "ann"), young=False, unfinished=True) for n in (8, 9)]
    earlier = copy(1, 10, 3000.0, "ann")
    later = [copy(number, 10, 1000.0, "ann") for number in range(2, 8)]

    victims, _ = request([*partials, *later, earlier], "ben", 30)

    assert victims == partials
