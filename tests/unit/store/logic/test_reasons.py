"""Why a copy stays: each fact by itself, and which reason is reported for several."""

import pytest

from swarmcache.engine.logic.claims import Job
from swarmcache.store.logic.reasons import REASONS, Stay, why_it_stays
from swarmcache.values.usage import Use

JOB = Job(1, "7")
# The rows of the function's table.
TABLE = [
    ({"pinned_by": {1}}, Use.PINNED),
    ({"claimed_by": {JOB}}, Use.CLAIMED),
    ({"holders": [JOB]}, Use.HELD),
    ({"is_in_use": True}, Use.IN_USE),
    ({"is_young": True}, Use.YOUNG),
    ({"is_part": True}, Use.IN_USE),
    ({}, Use.IDLE),
]


@pytest.mark.parametrize("row", range(len(TABLE)))
def test_the_first_row_that_applies_is_reported(row):
    facts, reason = TABLE[row]
    with_later_rows = {name: value for later, _ in TABLE[row:] for name, value in later.items()}

    for stay in (why_it_stays(**facts), why_it_stays(**with_later_rows)):
        assert (stay.reason, stay.rank) == (reason, len(TABLE) - 1 - row)
        assert stay.is_kept is (reason is not Use.IDLE)


@pytest.mark.parametrize(("facts", "reason"), TABLE)
def test_force_overrides_only_pins_and_claims(facts, reason):
    stay = why_it_stays(**facts)

    assert stay.allows_removal() == (reason is Use.IDLE)
    assert stay.allows_removal(force=True) == (reason in (Use.PINNED, Use.CLAIMED, Use.IDLE))


def test_a_stay_names_the_known_keepers():
    other = Job(2, "8")

    stay = why_it_stays(pinned_by={3}, claimed_by={JOB}, holders=[other, None])

    assert stay == Stay({Use.PINNED, Use.CLAIMED, Use.HELD}, {3}, {other}, {JOB})


def test_a_claim_or_hold_counts_without_a_known_job():
    assert why_it_stays(is_marked=True) == Stay({Use.CLAIMED})
    assert why_it_stays(holders=[None]) == Stay({Use.HELD})


def test_a_request_holds_the_directory_that_it_works_on():
    assert why_it_stays(is_directory=True, is_part=True).reasons == {Use.HELD}
    assert why_it_stays(is_directory=True) == Stay()


def test_a_users_stay_has_all_own_reasons_and_those_of_the_file():
    own, others = {Job(1, "a"), Job(1, "b")}, {Job(2, "c")}
    stay = Stay(set(REASONS), {1, 2}, own | others, own | others, is_part=True)

    assert stay.of(1) == Stay(stay.reasons, {1}, own, own)
    assert stay.of(3) == Stay({Use.YOUNG, Use.IN_USE})
    assert Stay({Use.HELD}).of(1).reasons == {Use.HELD}
