"""Which downloads end when a request is cancelled or ``rm`` names them, and which continue."""

import pytest

from swarmcache.core.node import events as ev
from swarmcache.core.node.cancellations import HAND_OVER_S
from swarmcache.protocol.control import HeldBy, Join, Leave
from tests.unit.core.node.test_batches import REQUEST, BatchBench
from tests.unit.core.node.test_groups import ALL, FILES, GROUP
from tests.unit.core.node.test_state import CHUNK_BYTES, LOWER, Bench, of, sent, version

FILE = version()
ID = FILE.version_id
CANCEL = ev.RequestCancelled(1, "ada")


def wanted(user, **options):
    return ev.FileWanted(2, FILE, "nfs", user, CHUNK_BYTES, **options)


@pytest.fixture
def bench():
    """Ada's request 1 waits for the file."""
    bench = Bench()
    bench.begin(FILE)
    return bench


@pytest.fixture
def grouped():
    """Ada's lookup waits for the group."""
    bench = BatchBench()
    bench.apply(ev.FilesWanted(REQUEST, FILES, "nfs", "ada"))
    bench.from_tracker(HeldBy(bench.query().request_id, [], [ALL]))
    bench.apply(ev.SpaceReserved(GROUP.version_id, GROUP.layout.chunk_size_bytes))
    bench.apply(ev.ChunksRecovered(GROUP.version_id, {}))
    return bench


def test_a_cancelled_download_stops_reading_and_keeps_its_chunks(bench):
    bench.lease(FILE, 5, 0, 3)

    assert sent(Leave, bench.apply(CANCEL))

    assert not bench.state.leases.may_read(5, bench.now_s)
    assert ev.DropPartial(ID, keep=True) in bench.apply(ev.RangeReadFailed(ID, 5, "stopped"))


@pytest.mark.parametrize("user", ["ada", "bob"])
def test_a_download_ends_with_its_last_request(bench, user):
    bench.apply(wanted(user), CANCEL)
    assert bench.state.downloads()

    bench.apply(ev.RequestCancelled(2, user))
    assert not bench.state.downloads()


@pytest.mark.parametrize("stays", [True, False])
def test_a_download_continues_for_a_request_that_timed_out_unless_it_was_a_probe(bench, stays):
    bench.apply(wanted("ada", leaves_reference=stays), ev.RequestGone(2), CANCEL)

    assert bool(bench.state.downloads()) == stays


def test_a_user_cannot_end_a_repair():
    bench = Bench()
    bench.apply(ev.CopyWanted(FILE, "nfs", "ada", CHUNK_BYTES))
    bench.want(FILE)

    bench.apply(CANCEL, ev.DownloadRemoved(ID, "ada"))

    assert bench.state.downloads()


def test_a_complete_file_is_published_all_the_same(bench):
    bench.lease(FILE, 5, 0, 3)
    bench.read(FILE, 5, 0, 1, 2)

    bench.apply(CANCEL, ev.DownloadRemoved(ID, None))

    assert bench.state.downloads()


def test_a_cancelled_download_serves_its_partners_for_a_while_without_reading(bench):
    bench.meet(LOWER, FILE)

    (join,) = sent(Join, bench.apply(CANCEL))

    assert not join.can_read
    assert not sent(Leave, bench.wait_with_replies(bench.now_s + HAND_OVER_S - 1))
    assert ev.DropPartial(ID, keep=True) in bench.wait_with_replies(bench.now_s + 1)


def test_a_new_request_revives_a_cancelled_download(bench):
    bench.meet(LOWER, FILE)
    bench.apply(CANCEL)

    (join,) = sent(Join, bench.apply(wanted("ada")))

    assert join.can_read
    assert not sent(Leave, bench.wait_with_replies(bench.now_s + HAND_OVER_S + 1))


def test_a_cancelled_group_leaves_only_the_files_that_others_want(grouped):
    grouped.want(FILES[2])

    effects = grouped.apply(ev.RequestCancelled(REQUEST, "ada"))

    assert [each.version for each in grouped.state.downloads()] == [FILES[2]]
    assert not of(ev.AnswerOriginal, effects)


@pytest.mark.parametrize("user", ["ada", "bob", None])
def test_only_its_user_or_an_admin_removes_a_download_and_only_if_no_client_waits(bench, user):
    assert not bench.apply(ev.DownloadRemoved(ID, user))

    effects = bench.apply(ev.RequestGone(1), ev.DownloadRemoved(ID, user))

    assert (ev.DropPartial(ID, keep=False) in effects) == (user != "bob")


def test_a_shared_download_is_removed_with_its_last_user(bench):
    bench.apply(wanted("bob"), ev.RequestGone(1), ev.RequestGone(2), ev.DownloadRemoved(ID, "ada"))
    assert not bench.state.cancellations.may_remove(bench.state.fetching(ID), "ada")

    bench.apply(ev.DownloadRemoved(ID, "bob"), ev.DownloadRemoved(ID, "bob"))
    assert not bench.state.downloads()


def test_a_group_is_removed_only_by_its_user_after_its_lookup(grouped):
    by_ada, by_bob = (ev.DownloadRemoved(GROUP.version_id, user) for user in ("ada", "bob"))

    grouped.apply(by_ada, ev.RequestGone(REQUEST), by_bob)
    assert grouped.state.downloads()

    grouped.apply(by_ada)
    assert not grouped.state.downloads()
