"""When ``cp -r`` makes a further pass, and what it reports."""

import pytest

from swarmcache.writeback.logic.copy_passes import PASSES_MAX, Fate, Passes
from swarmcache.writeback.logic.late_entries import Change, File, Verdict

A, B, LATE = b"/a", b"/b", b"/late"


def run(passes, *, listed=(A, B), published=(), has_failed=False, **verdict):
    passes.begin(set(listed))
    passes.judge(Verdict(**verdict))
    passes.end(set(published), has_failed=has_failed)
    return passes


def test_an_undisturbed_or_failed_pass_is_the_last():
    assert not run(Passes()).goes_on
    assert not run(Passes(), unfinished={A}, has_failed=True).goes_on


@pytest.mark.parametrize("kind", ["removed", "unfinished", "waiting", "saves"])
def test_what_the_job_saves_later_prolongs_nothing(kind):
    passes = run(Passes(), **{kind: {A}})
    assert passes.goes_on

    run(passes, listed=(A, B, LATE), unfinished={LATE}, saves={LATE})

    assert not passes.goes_on
    assert passes.fates() == ({A: Fate.REMOVED} if kind == "removed" else {})
    assert (passes.from_start, passes.saves) == ({A, B}, {LATE})


def test_what_stays_unfinished_is_an_error_after_the_last_pass():
    passes = Passes()

    goes_on = [run(passes, unfinished={A}, waiting={B}).goes_on for _ in range(PASSES_MAX)]

    assert goes_on == [True] * (PASSES_MAX - 1) + [False]
    assert passes.errors() == {A, B}


@pytest.mark.parametrize("second", [{"listed": [B]}, {"removed": {A}}])
def test_an_owed_entry_that_is_removed_is_no_error(second):
    passes = run(run(Passes(), unfinished={A}, waiting={B}), waiting={B}, **second)

    assert (passes.fates(), passes.errors()) == ({A: Fate.REMOVED, B: Fate.WAITING}, set())


ROTATED = File(5, Change.REMOVED, suggests_checkpoint=True, is_missed=True)
OLDER, NEWER = (File(mtime_ns, suggests_checkpoint=True) for mtime_ns in (4, 5))


@pytest.mark.parametrize(
    ("second", "fate"),
    [
        ({}, Fate.REMOVED),
        ({"data": {B: OLDER, LATE: NEWER}, "published": {LATE}}, Fate.REMOVED),
        ({"data": {LATE: File(6)}, "removed": {LATE}}, Fate.REMOVED),
        ({"data": {B: OLDER, LATE: NEWER}, "removed": {LATE}}, Fate.UNREPLACED),
        ({"has_failed": True}, Fate.UNREPLACED),
    ],
)
def test_a_rotated_checkpoint_is_an_error_if_its_successor_stays_behind(second, fate):
    passes = run(Passes(), removed={A}, data={B: OLDER, A: ROTATED}, published={B})

    run(passes, listed=(B, LATE), **second)

    assert passes.fates() == {A: fate}
    assert passes.errors() == ({A} if fate is Fate.UNREPLACED else set())


@pytest.mark.parametrize(
    "data", [{A: ROTATED, B: NEWER}, {A: ROTATED._replace(is_fresh=True), B: OLDER}]
)
def test_after_the_newest_finished_checkpoint_a_further_pass_may_fail(data):
    passes = run(Passes(), removed={A}, data=data, published={B})

    assert not run(passes, has_failed=True).errors()


def test_a_failed_pass_settles_only_what_it_has_published():
    passes = run(run(Passes(), unfinished={A, B}), published={B}, has_failed=True)

    assert passes.errors() == {A}


def test_only_a_save_of_the_start_that_goes_on_keeps_owed_entries_from_their_pass():
    passes = run(Passes(), unfinished={A}, saves={A, B})

    assert passes.end_wait({B}) and not passes.end_wait({A})


@pytest.mark.parametrize("owed", [A, B])
def test_any_owed_entry_causes_a_third_pass(owed):
    passes = run(run(Passes(), unfinished={A, B}), unfinished={owed})

    assert passes.goes_on and passes.errors() == {owed}


def test_a_second_pass_settles_all_that_it_has_copied():
    passes = run(Passes(), saves={A, B}, removed={LATE})
    assert passes.fates() == {A: Fate.AS_LISTED, B: Fate.AS_LISTED, LATE: Fate.REMOVED}

    assert run(passes, published={LATE}).fates() == {}


@pytest.mark.parametrize(("busy", "is_due"), [(set(), True), ({B}, True), ({A, B}, False)])
def test_one_save_that_has_ended_is_worth_a_pass(busy, is_due):
    assert run(Passes(), saves={A, B}).end_wait(busy) == is_due


def test_each_save_that_a_further_pass_leaves_incomplete_is_reported():
    passes = run(Passes(), saves={A, B})
    passes.end_wait({B})

    run(passes, saves={LATE, b"/whole"}, incomplete={A, LATE}, published={LATE, b"/whole"})

    assert passes.fates() == dict.fromkeys([A, B, LATE], Fate.AS_LISTED)


def test_each_owed_entry_that_a_further_pass_finds_removed_is_no_error():
    passes = run(run(Passes(), unfinished={A, B}), removed={A, B})

    assert passes.fates() == {A: Fate.REMOVED, B: Fate.REMOVED}


def test_a_removed_checkpoint_needs_a_successor_even_if_its_data_was_read():
    passes = run(Passes(), removed={A}, data={A + b"/0.pt": ROTATED._replace(is_missed=False)})

    assert run(passes, has_failed=True).errors() == {A}
