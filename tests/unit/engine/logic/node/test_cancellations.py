"""Which downloads end when a request is cancelled or ``rm`` names them, and which continue."""

import pytest

from swarmcache.engine.logic.node import events as ev
from swarmcache.engine.logic.node.cancellations import CANCELLED_OPEN_S
from swarmcache.engine.wire.control import HeldBy, Join, Lease, Leave, Missing
from tests.support.engine.daemon.batch_bench import REQUEST, BatchBench
from tests.support.engine.daemon.groups import ALL, FILES, GROUP
from tests.support.engine.daemon.node_bench import (
    CHUNK_BYTES,
    LOWER,
    Bench,
    have,
    of,
    sent,
    version,
)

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
    bench.from_tracker(HeldBy(bench.query().request_id, [ALL], unheld=True))
    bench.apply(ev.SpaceReserved(GROUP.version_id, GROUP.layout.chunk_size_bytes))
    bench.apply(ev.ChunksRecovered(GROUP.version_id, {}))
    return bench


def test_a_cancelled_download_takes_no_lease_and_later_keeps_its_chunks(bench):
    (join,) = sent(Join, bench.apply(CANCEL))

    assert not join.can_read
    assert not of(ev.ReadRange, bench.from_tracker(Lease(5, ID, 0, 3, bench.now_s + 2.5)))
    assert not sent(Leave, bench.wait_with_replies(bench.now_s + CANCELLED_OPEN_S - 1))
    assert ev.DropPartial(ID, keep=True) in bench.wait_with_replies(bench.now_s + 1)


def test_a_cancelled_download_asks_neither_partners_nor_the_tracker_for_chunks(bench):
    bench.meet(LOWER, FILE)
    bench.apply(CANCEL)

    effects = bench.from_peer(LOWER, have(FILE, 0, 1))
    effects += bench.wait_with_replies(bench.now_s + 10)

    assert not of(ev.FetchChunk, effects)
    assert not sent(Missing, effects)
    assert of(ev.FetchChunk, bench.apply(wanted("ada")))


@pytest.mark.parametrize("user", ["ada", "bob"])
def test_a_download_is_cancelled_with_its_last_request(bench, user):
    bench.apply(wanted(user), CANCEL)
    assert bench.state.running_downloads()

    bench.apply(ev.RequestCancelled(2, user))
    assert not bench.state.running_downloads()


@pytest.mark.parametrize("stays", [True, False])
def test_a_download_continues_for_a_request_that_timed_out_unless_it_was_a_probe(bench, stays):
    bench.apply(wanted("ada", leaves_reference=stays), ev.RequestGone(2), CANCEL)

    assert bool(bench.state.running_downloads()) == stays


@pytest.mark.parametrize("checks_copy", [True, False])
def test_only_the_check_of_a_whole_copy_outlasts_a_cancellation(checks_copy):
    bench = Bench()
    bench.want(FILE)
    bench.apply(ev.SpaceReserved(ID, CHUNK_BYTES, checks_copy=checks_copy), CANCEL)

    for step in range(int(CANCELLED_OPEN_S) // 5 + 2):
        bench.apply(ev.DiskProgressed(ID, ev.DiskWork.CHECKING, step))
        bench.wait_with_replies(bench.now_s + 5)

    assert bool(bench.state.downloads()) == checks_copy


def test_a_repair_revives_a_cancelled_download_for_its_peers(bench):
    bench.apply(CANCEL, ev.CopyWanted(FILE, "nfs", "ada", CHUNK_BYTES))

    (fetching,) = bench.state.running_downloads()
    assert not fetching.interest.can_read


def test_an_evicted_download_ends(bench):
    effects = bench.apply(CANCEL, ev.DownloadEvicted(ID))

    assert sent(Leave, effects)
    assert not bench.state.downloads()


def test_an_evicted_download_starts_again_for_a_request_that_came_meanwhile(bench):
    effects = bench.apply(CANCEL, wanted("bob"), ev.DownloadEvicted(ID))

    assert of(ev.ReserveSpace, effects)
    assert not of(ev.AnswerOriginal, effects)


def test_a_user_cannot_end_a_repair():
    bench = Bench()
    bench.apply(ev.CopyWanted(FILE, "nfs", "ada", CHUNK_BYTES))
    bench.want(FILE)

    bench.apply(CANCEL, ev.DownloadRemoved(ID, "ada"))

    assert bench.state.running_downloads()


def test_a_complete_file_is_published_all_the_same(bench):
    bench.lease(FILE, 5, 0, 3)
    bench.read(FILE, 5, 0, 1, 2)

    bench.apply(CANCEL, ev.DownloadRemoved(ID, None))

    assert bench.state.downloads()


def test_a_new_request_revives_a_cancelled_download_without_a_check(bench):
    bench.apply(CANCEL)

    effects = bench.apply(wanted("ada"))

    assert sent(Join, effects)[0].can_read
    assert not of(ev.ReserveSpace, effects)
    assert not sent(Leave, bench.wait_with_replies(bench.now_s + CANCELLED_OPEN_S + 1))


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
