"""A download that starts again after a disk error is still wanted by the same users."""

import pytest

from swarmcache.engine.logic.node import events as ev
from swarmcache.engine.wire.control import Joined
from tests.support.engine.daemon.node_bench import CHUNK_BYTES, Bench, of, version

FILE = version()
ID = FILE.version_id


@pytest.fixture
def retried():
    """Ada's request 1 has timed out, Bob's request 2 waits, and the first disk has failed."""
    bench = Bench()
    bench.begin(FILE)
    bench.apply(ev.RequestGone(1), ev.FileWanted(2, FILE, "nfs", "bob", CHUNK_BYTES))

    assert of(ev.ReserveSpace, bench.apply(ev.WriteFailed(ID, "the disk has failed")))
    bench.apply(ev.SpaceReserved(ID, CHUNK_BYTES), ev.ChunksRecovered(ID, {}))
    bench.from_tracker(Joined(ID, CHUNK_BYTES))
    return bench


def test_it_goes_on_for_one_user_when_another_cancels(retried):
    retried.apply(ev.RequestCancelled(2, "bob"))

    retried.lease(FILE, 5, 0, 3)

    assert of(ev.ReadRange, retried.seen)


def test_it_ends_only_when_each_of_its_users_has_removed_it(retried):
    retried.apply(ev.RequestGone(2), ev.DownloadRemoved(ID, "bob"))
    assert retried.state.downloads()

    retried.apply(ev.DownloadRemoved(ID, "ada"))
    assert not retried.state.downloads()
