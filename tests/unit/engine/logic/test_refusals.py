"""When the answer of a failed search for victims is reused."""

import pytest

from swarmcache.engine.logic.refusals import KEPT_MIN, REUSE_S, Refusal, Refusals

REFUSAL = Refusal(wanted=100, reason="all is in use", keepers=frozenset(), ended_s=50.0)


@pytest.mark.parametrize(
    ("question", "wanted", "later_s", "is_reused"),
    [
        ("ann", 100, 0, True),
        ("ann", 101, REUSE_S / 2, True),
        ("ann", 99, 0, False),
        ("ann", 100, REUSE_S, False),
        ("bob", 100, 0, False),
    ],
)
def test_a_refusal_answers_its_question_for_a_moment_and_for_no_less(
    question, wanted, later_s, is_reused
):
    refusals = Refusals()
    refusals.add("ann", REFUSAL, KEPT_MIN)

    found = refusals.find(question, wanted, REFUSAL.ended_s + later_s)

    assert found == (REFUSAL if is_reused else None)


def test_a_search_among_few_kept_copies_is_repeated():
    refusals = Refusals()
    refusals.add("ann", REFUSAL, KEPT_MIN - 1)

    assert refusals.find("ann", 100, REFUSAL.ended_s) is None


@pytest.mark.parametrize(("later_s", "stays"), [(REUSE_S / 2, True), (REUSE_S, False)])
def test_a_new_refusal_displaces_only_the_expired_ones(later_s, stays):
    refusals = Refusals()
    earlier = ["ann", "cem", "dee"]
    for question in earlier:
        refusals.add(question, REFUSAL, KEPT_MIN)
    refusals.add("bob", Refusal(1, "", frozenset(), REFUSAL.ended_s + later_s), KEPT_MIN)

    for question in earlier:
        assert refusals.find(question, 100, REFUSAL.ended_s) == (REFUSAL if stays else None)
