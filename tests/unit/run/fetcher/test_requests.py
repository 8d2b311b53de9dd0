"""Which earlier states of listed directories a job may keep."""

from types import SimpleNamespace

import pytest

from swarmcache.run.fetcher.requests import EarlierStates


@pytest.mark.parametrize(
    ("roots", "is_allowed"),
    [
        ([b"/nfs/venv"], True),
        ([b"/nfs/set"], False),
        ([b"/nfs/venv", b"/nfs/set"], False),
        ([b"/nfs/set", b"/nfs/venv"], False),
    ],
)
def test_each_listed_directory_may_have_one_input(roots, is_allowed):
    states = EarlierStates([])
    states._real_paths = [b"/nfs/set/images", b"/nfs/venv", b"/nfs/set/labels"]

    assert states.are_allowed([SimpleNamespace(listed_root=root) for root in roots]) is is_allowed
