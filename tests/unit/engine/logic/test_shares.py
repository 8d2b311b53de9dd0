"""The policy of fair shares, on generated caches."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from swarmcache.engine.logic.eviction import Candidate, choose_victims
from swarmcache.engine.logic.shares import Shares, choose_fairly

NOW_S = 100_000.0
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
    return choose_fairly(copies, size_bytes, NOW_S, shares), shares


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


def test_without_a_user_above_the_share_the_oldest_goes_whoever_is_charged():
    charged = Candidate(b"charged", 1, last_used_s=0.0, users=("ann",))
    uncharged = Candidate(b"uncharged", 1, last_used_s=90_000.0)

    assert choose_fairly([uncharged, charged], 1, 100_000.0, Shares(0, {})) == [charged]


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


def test_a_partial_file_goes_first_if_any_copy_of_its_user_is_later() -> None:
    partial = replace(copy(0, 30, 2000.0, "ann"), young=False, unfinished=True)
    earlier = copy(1, 10, 3000.0, "ann")
    later = [copy(number, 10, 1000.0, "ann") for number in range(2, 8)]

    victims, _ = request([partial, *later, earlier], "ben", 10)

    assert victims == [partial]
