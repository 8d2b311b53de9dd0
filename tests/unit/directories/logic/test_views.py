"""The merge of a job's tree with the shared copy keeps the job's work, and brings the rest."""

from hypothesis import given as for_all
from hypothesis import strategies as st

from swarmcache.directories.logic.views import (
    DIRECTORY,
    GIVEN_DIRECTORY,
    EntryVersion,
    Given,
    Step,
    step_for,
)

small = st.integers(1, 2)
states = st.none() | st.just(DIRECTORY) | st.builds(EntryVersion, small, small, small)
gifts = st.none() | st.just(GIVEN_DIRECTORY) | st.builds(Given, small, small, small, small)

GIVEN = Given(inode=1, size_bytes=5, mtime_ns=100, source=1)
EDITED, NEWER = EntryVersion(1, 9, 200), EntryVersion(2, 7, 300)


@for_all(gifts, states, states)
def test_what_the_job_has_written_never_follows_the_shared_copy(given, found, shared):
    if found is not None and found != (given and given.in_view):
        assert step_for(given, found, shared) is not Step.FOLLOW


@for_all(gifts, states)
def test_what_the_job_has_left_alone_follows_each_change(given, shared):
    has_changed = shared != (given and given.shared)

    step = step_for(given, given and given.in_view, shared)

    assert step is (Step.FOLLOW if has_changed else Step.KEEP)


def test_an_edit_or_removal_stays_while_the_original_is_unchanged():
    restored = GIVEN.shared._replace(inode=2)

    for shared in (GIVEN.shared, restored):
        assert step_for(GIVEN, EDITED, shared) is Step.KEEP
        assert step_for(GIVEN, None, shared) is Step.CONFLICT


def test_a_newer_original_conflicts_with_an_edit_but_replaces_a_removal():
    assert step_for(GIVEN, EDITED, NEWER) is step_for(GIVEN, EDITED, None) is Step.CONFLICT
    assert step_for(None, EDITED, NEWER) is Step.CONFLICT
    assert step_for(GIVEN, None, NEWER) is Step.FOLLOW


def test_a_directory_that_both_have_made_is_no_conflict():
    assert step_for(None, DIRECTORY, DIRECTORY) is Step.KEEP
