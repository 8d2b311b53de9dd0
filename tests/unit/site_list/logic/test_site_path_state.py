"""When the last check of a listed path spares a request its scan."""

import pytest

from swarmcache.site_list.logic.events import PinnedCopy
from swarmcache.site_list.logic.path_state import PathState

DIRECTORY = PinnedCopy(1, 1, 0, 0.0, root=b"/nfs/set")
FILE = PinnedCopy(1, 1, 0, 0.0)


@pytest.mark.parametrize(
    ("state", "max_stale_s", "is_confirmed"),
    [
        (PathState(copy=DIRECTORY, checked_s=90), 10, True),
        (PathState(copy=DIRECTORY, checked_s=90), 9, False),
        (PathState(copy=DIRECTORY, checked_s=100), 0, False),
        (PathState(copy=DIRECTORY, checked_s=90, is_outdated=True), 10, False),
        (PathState(copy=FILE, checked_s=90), 10, False),
        (PathState(copy=None, checked_s=90), 10, False),
    ],
)
def test_only_a_recent_check_of_a_current_directory_counts(state, max_stale_s, is_confirmed):
    confirmation = state.confirmation(b"/nfs/set/part", max_stale_s, now_s=100)

    assert (confirmation is not None) is is_confirmed


@pytest.mark.parametrize("copy", [None, FILE])
def test_a_prefetch_concerns_only_a_directory_that_has_a_copy(copy):
    state = PathState(copy=copy)

    state.note_prefetch(b"/nfs/set", now_s=100)

    assert state == PathState(copy=copy)
