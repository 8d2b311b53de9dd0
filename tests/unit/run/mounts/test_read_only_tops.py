"""Where the read-only mounts of originals begin."""

import pytest

from swarmcache.run.mounts.read_only import _tops_for


@pytest.mark.parametrize(
    ("directories", "points", "expected"),
    [
        ([b"/nfs/a/x", b"/nfs/b"], [b"/", b"/nfs"], [b"/nfs"]),
        ([b"/nfs/a/x", b"/nfs/b"], [b"/", b"/nfs", b"/nfs/c"], [b"/nfs/a", b"/nfs/b"]),
        ([b"/nfs/a", b"/nfs/b"], [b"/", b"/nfs", b"/nfs/b/inner"], [b"/nfs"]),
        ([b"/nfs/a", b"/"], [b"/", b"/nfs"], [b"/"]),
    ],
)
def test_no_top_is_within_another(directories, points, expected):
    assert _tops_for(directories, points) == expected
    assert _tops_for(directories[::-1], points) == expected


def test_a_bundle_may_have_many_directories_beside_a_mount():
    directories = [b"/nfs/%05d" % number for number in range(20_000)]

    assert _tops_for(directories, [b"/nfs", b"/nfs/other"]) == directories
