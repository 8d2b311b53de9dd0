"""The node's state machine, without a network."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable

import pytest

from swarmcache.chunks import FileVersion
from swarmcache.engine.logic.node import downloads
from swarmcache.engine.logic.node.events import (
    AddReplica,
    AnnounceReplicas,
    AnswerCached,
    AnswerHolders,
    AnswerOriginal,
    AnswerStatus,
    CheckCopy,
    ChunkArrived,
    ChunkMismatched,
    ChunksRecovered,
    CopyWanted,
    DialPeer,
    DistrustPeer,
    DropPartial,
    FetchChunk,
    FilePublished,
    FileWanted,
    HangUp,
    HoldersWanted,
    LoadManifest,
    ManifestLoaded,
    NodesChanged,
    PeerConnected,
    PeerLost,
    PeerUnreachable,
    PublishFailed,
    PublishFile,
    RangeReadDone,
    RangeReadFailed,
    ReadRange,
    RefuseReplica,
    ReplicaAdded,
    ReplicaDropped,
    ReplicaNotAdded,
    ReplicaOffered,
    ReplicasLost,
    ReplicasRecovered,
    RequestGone,
    ReserveSpace,
    SendToPeer,
    SendToTracker,
    SpaceRefused,
    SpaceReserved,
    StatusWanted,
    TrackerConnected,
    TrackerLost,
    WriteFailed,
)
from swarmcache.engine.logic.node.fetching import ABANDON_S
from swarmcache.engine.logic.node.torrenting.partners import LINGER_S
from swarmcache.engine.logic.node.torrenting.pipelines import PIPELINES_MAX
from swarmcache.engine.logic.node.torrenting.seeding import CHECK_AGAIN_S
from swarmcache.engine.logic.node.torrents import DISTRUST_S
from swarmcache.engine.wire.control import (
    Gone,
    Have,
    Holders,
    Holding,
    Join,
    Joined,
    Leave,
    Locate,
    Located,
    Peers,
    Query,
    RangeFailed,
    RangeRead,
    Refused,
    Registered,
    Renewed,
    Replicas,
    ReportCorrupt,
    Revoked,
    StatusRequest,
    Suspected,
)
from tests.support.engine.daemon.node_bench import (
    CHUNK_BYTES,
    HIGHER,
    LOWER,
    ME,
    Bench,
    digest,
    have,
    of,
    sent,
    version,
)


def answers(effects: Iterable[object]) -> Counter[int]:
    """How often each request was answered."""
    final = (AnswerCached, AnswerOriginal, AnswerStatus)
    return Counter(effect.request for effect in effects if isinstance(effect, final))


# --- requests -------------------------------------------------------------------------------------


def test_requests_for_one_version_share_one_download() -> None:
    bench = Bench()
    file = version()

    bench.want(file, 1)
    bench.want(file, 2)
    bench.want(version("other"), 3)

    assert len(of(ReserveSpace, bench.seen)) == 2


def test_every_request_gets_one_reply_when_the_file_is_published() -> None:
    bench = Bench()
    file = version()
    bench.want(file, 2)
    bench.complete(file)
    bench.wait_until(300.0)

    assert answers(bench.seen) == Counter({1: 1, 2: 1})
    assert len(of(AnswerCached, bench.seen)) == 2
    assert len(of(PublishFile, bench.seen)) == 1
    assert sent(Replicas, bench.seen) == [Replicas([file.version_id])]


def test_a_node_reads_alone_until_it_has_a_partner() -> None:
    bench, file = Bench(), version()
    bench.begin(file)
    bench.lease(file, 1, 0, 1)
    assert [bench.state.reads_alone(lease_id) for lease_id in (1, 2)] == [True, False]

    bench.meet(HIGHER, file)

    assert not bench.state.reads_alone(1)


def test_an_empty_file_needs_no_tracker() -> None:
    bench = Bench(connected=False)
    file = version(chunks=0)
    bench.want(file)
    bench.apply(SpaceReserved(file.version_id, CHUNK_BYTES), ChunksRecovered(file.version_id, {}))
    bench.apply(FilePublished(file.version_id))

    assert len(of(AnswerCached, bench.seen)) == 1
    assert sent(Join, bench.seen) == []


def test_a_full_disk_falls_back_to_the_original() -> None:
    bench = Bench()
    file = version()
    bench.want(file)

    effects = bench.apply(SpaceRefused(file.version_id, "the disk is full"))

    assert of(AnswerOriginal, effects) == [
        AnswerOriginal(1, file.version_id, "the disk is full", "no_space")
    ]
    assert of(DropPartial, effects) == [DropPartial(file.version_id, False)]


def test_a_second_disk_error_falls_back_to_the_original() -> None:
    bench = Bench()
    file = version(chunks=1)
    bench.begin(file)
    for attempt in range(2):
        bench.lease(file, attempt, 0, 1)
        bench.read(file, attempt, 0)
        bench.apply(RangeReadDone(file.version_id, attempt, 10, 0.1))

        effects = bench.apply(PublishFailed(file.version_id, "no"))

        assert of(DropPartial, effects) == [DropPartial(file.version_id, False)]
        assert sent(Leave, effects) == [Leave(file.version_id)]
        assert answers(effects) == Counter([1] if attempt else [])
        if attempt == 0:
            [again] = of(ReserveSpace, effects)
            assert again.version == file
            bench.apply(SpaceReserved(file.version_id, CHUNK_BYTES))
            effects = bench.apply(ChunksRecovered(file.version_id, {}))
            assert len(sent(Join, effects)) == 1


def test_a_retry_waits_for_all_requests_of_the_previous_attempt() -> None:
    bench = Bench()
    file = version()
    bench.begin(file)
    bench.meet(HIGHER, file)
    bench.from_peer(HIGHER, have(file, 0, 1))
    assert len(of(FetchChunk, bench.seen)) == 2

    effects = bench.apply(WriteFailed(file.version_id, "the disk is lost"))
    assert of(SendToPeer, effects) == [SendToPeer(HIGHER.node, Gone(file.version_id))]
    effects += bench.apply(PeerUnreachable(file.version_id, 0, HIGHER.node, "lost"))
    effects += bench.apply(WriteFailed(file.version_id, "the disk is lost"))  # of the other request
    assert of(DropPartial, effects) == []
    assert of(ReserveSpace, effects) == []
    effects = bench.apply(PeerUnreachable(file.version_id, 1, HIGHER.node, "lost"))

    assert [type(effect) for effect in effects] == [DropPartial, ReserveSpace]
    assert answers(bench.seen) == Counter()
    bench.apply(SpaceReserved(file.version_id, CHUNK_BYTES), ChunksRecovered(file.version_id, {}))
    bench.from_tracker(Joined(file.version_id, CHUNK_BYTES))
    bench.lease(file, 1, 0, 3)
    bench.read(file, 1, 0, 1, 2)
    bench.apply(RangeReadDone(file.version_id, 1, 10, 0.1), FilePublished(file.version_id))
    assert len(of(AnswerCached, bench.seen)) == 1


def test_a_disk_lost_during_recovery_restarts_the_download() -> None:
    bench = Bench()
    file = version()
    bench.want(file)
    bench.apply(SpaceReserved(file.version_id, CHUNK_BYTES))

    effects = bench.apply(
        WriteFailed(file.version_id, "lost"), ChunksRecovered(file.version_id, {})
    )

    assert [type(effect) for effect in effects] == [DropPartial, ReserveSpace]
    effects = bench.apply(SpaceRefused(file.version_id, "no cache directory is left"))
    assert [answer.reason for answer in of(AnswerOriginal, effects)] == [
        "no cache directory is left"
    ]


def test_a_lost_disk_reannounces_all_replicas_and_ends_the_seeds() -> None:
    bench = Bench()
    file = version(chunks=1)
    bench.complete(file, chunks=1)
    bench.meet(HIGHER, file)
    bench.apply(ManifestLoaded(file.version_id, (digest(0),), CHUNK_BYTES))

    assert bench.apply(ReplicasLost()) == [AnnounceReplicas()]

    effects = bench.from_tracker(Query(file.version_id, 1, b"\x01"))
    assert [holding.held for holding in sent(Holding, effects)] == [b""]
    bench.from_tracker(Peers(file.version_id, [HIGHER]))
    effects = bench.apply(ManifestLoaded(file.version_id, (), 0))  # it was on that disk
    assert sent(Leave, effects) == [Leave(file.version_id)]
    bench.apply(TrackerLost("away"))
    assert bench.apply(ReplicasLost()) == []


@pytest.mark.parametrize("chunks", [0, 3])
def test_a_download_continues_after_its_client_has_gone(chunks: int) -> None:
    bench = Bench()
    file = version()
    bench.begin(file)
    bench.apply(RequestGone(1), RequestGone(99))
    bench.lease(file, 1, 0, 3)
    bench.read(file, 1, 0, 1, 2)

    effects = bench.apply(FilePublished(file.version_id))

    assert answers(bench.seen) == Counter()
    assert sent(Replicas, effects) != []


@pytest.mark.parametrize("resumes_s", [104.5, 105.1])
def test_a_stall_is_blamed_on_a_suspended_tracker(resumes_s) -> None:
    bench = Bench()
    bench.begin(version())

    effects = bench.wait_until(resumes_s)
    effects += bench.from_tracker(Renewed(resumes_s + 2.5))
    effects += bench.wait_with_replies(106.0)

    (answer,) = of(AnswerOriginal, effects)
    assert answer.reason == "no progress for 5 s: the tracker did not respond"
    assert answer.reason_code == "no_tracker"


def test_a_stalled_download_falls_back_in_bounded_time() -> None:
    bench = Bench()
    bench.begin(version())
    bench.now_s += 1.0
    bench.want(version(), 2)

    effects = bench.wait_with_replies(105.9)
    assert answers(effects) == Counter([1])
    effects = bench.wait_with_replies(106.1)

    assert answers(effects) == Counter([2])
    (last,) = of(AnswerOriginal, effects)
    assert "no peer has the missing chunks" in last.reason
    assert last.reason_code == "stalled"


def test_the_fallback_reason_names_a_missing_tracker() -> None:
    bench = Bench(connected=False)
    file = version()
    bench.apply(TrackerLost("head:7380 does not answer"))
    bench.want(file)
    bench.apply(SpaceReserved(file.version_id, CHUNK_BYTES), ChunksRecovered(file.version_id, {}))

    (answer,) = of(AnswerOriginal, bench.wait_until(106.0))

    assert "head:7380 does not answer" in answer.reason
    assert answer.reason_code == "no_tracker"


def test_waiting_for_a_slot_does_not_time_out() -> None:
    bench = Bench()
    file = version()
    bench.begin(file)
    for _ in range(20):
        bench.wait_until(bench.now_s + 1.0)
        bench.from_tracker(Renewed(bench.now_s + 2.5, [file.version_id]))
    assert answers(bench.seen) == Counter()

    bench.from_tracker(Renewed(bench.now_s + 2.5, []))
    bench.wait_until(bench.now_s + 6.0)

    assert answers(bench.seen) == Counter([1])


def test_progress_keeps_a_request_waiting() -> None:
    bench = Bench()
    file = version(chunks=3)
    bench.begin(file)
    for chunk in range(2):
        bench.wait_until(bench.now_s + 4.0)
        bench.lease(file, chunk, chunk, 1)
        bench.read(file, chunk, chunk)
        bench.apply(RangeReadDone(file.version_id, chunk, 10, 0.1))

    assert answers(bench.wait_until(bench.now_s + 4.9)) == Counter()
    assert answers(bench.wait_until(bench.now_s + 0.2)) == Counter([1])


@pytest.mark.parametrize("start_s", [0.1, 0.3, 1.7, 1e6 / 3, 1e9 / 7])
def test_rounding_causes_no_endless_wake_ups(start_s: float) -> None:
    bench = Bench()
    bench.now_s = start_s
    bench.begin(version())

    bench.wait_until(start_s + 200.0)

    assert list(bench.state.downloads()) == []


def test_a_download_without_requests_is_abandoned_and_kept_on_disk() -> None:
    bench = Bench()
    file = version()
    bench.begin(file)
    bench.apply(RequestGone(1))

    assert of(DropPartial, bench.wait_until(100.0 + ABANDON_S - 1)) == []
    effects = bench.wait_until(100.0 + ABANDON_S + 1)

    assert of(DropPartial, effects) == [DropPartial(file.version_id, True)]
    assert sent(Leave, effects) == [Leave(file.version_id)]
    assert list(bench.state.downloads()) == []


def test_a_refusal_by_the_tracker_falls_back_to_the_original() -> None:
    bench = Bench()
    file = version()
    bench.begin(file)

    effects = bench.from_tracker(Refused("too many chunks", file.version_id))

    assert [answer.reason for answer in of(AnswerOriginal, effects)] == ["too many chunks"]


def test_a_revoked_version_is_reported_as_changed_and_dropped() -> None:
    bench = Bench()
    file = version()
    bench.begin(file)

    effects = bench.from_tracker(Revoked(file.version_id, "changed"))

    assert [answer.source_changed for answer in of(AnswerOriginal, effects)] == [True]
    assert of(DropPartial, effects) == [DropPartial(file.version_id, False)]


# --- a new attempt at the same version ------------------------------------------------------------


def test_a_new_attempt_waits_for_pending_io_of_the_previous_one() -> None:
    bench = Bench()
    file = version()
    bench.begin(file)
    bench.meet(HIGHER, file)
    bench.from_peer(HIGHER, have(file, 0))
    bench.from_tracker(Revoked(file.version_id, "changed"))

    bench.want(file, 2)
    assert len(of(ReserveSpace, bench.seen)) == 1
    effects = bench.apply(PeerUnreachable(file.version_id, 0, HIGHER.node, "reset"))

    assert [type(effect) for effect in effects] == [DropPartial, ReserveSpace]


@pytest.mark.parametrize("kind", [SpaceRefused, PublishFailed, WriteFailed])
def test_a_late_failure_of_the_previous_attempt_does_not_end_the_new_one(
    kind: type[SpaceRefused | PublishFailed | WriteFailed],
) -> None:
    bench = Bench()
    file = version(chunks=1)
    if kind is SpaceRefused:
        bench.want(file)
    else:
        bench.begin(file)
        bench.lease(file, 1, 0, 1)
        bench.read(file, 1, 0)
        bench.apply(RangeReadDone(file.version_id, 1, 10, 0.1))
    bench.from_tracker(Revoked(file.version_id, "changed"))
    bench.want(file, 2)

    bench.apply(kind(file.version_id, "late"))
    if kind is WriteFailed:
        bench.apply(FilePublished(file.version_id))

    assert answers(bench.seen) == Counter([1])
    assert len(of(ReserveSpace, bench.seen)) == 2


def test_a_file_published_after_it_was_revoked_is_dropped_before_the_new_attempt() -> None:
    bench = Bench()
    file = version(chunks=1)
    bench.begin(file)
    bench.lease(file, 1, 0, 1)
    bench.read(file, 1, 0)
    bench.apply(RangeReadDone(file.version_id, 1, 10, 0.1))
    bench.from_tracker(Revoked(file.version_id, "changed"))
    bench.want(file, 2)

    effects = bench.apply(FilePublished(file.version_id))

    assert [type(effect) for effect in effects] == [DropPartial, ReserveSpace]
    assert answers(bench.seen) == Counter([1])


def test_a_different_chunk_size_restarts_the_download() -> None:
    bench = Bench()
    file = version()
    bench.begin(file)

    effects = bench.from_tracker(Joined(file.version_id, 2 * CHUNK_BYTES))

    assert of(DropPartial, effects) == [DropPartial(file.version_id, False)]
    assert [reserve.chunk_size_bytes for reserve in of(ReserveSpace, effects)] == [2 * CHUNK_BYTES]
    bench.apply(SpaceReserved(file.version_id, 2 * CHUNK_BYTES))
    joined = sent(Join, bench.apply(ChunksRecovered(file.version_id, {})))
    assert [join.chunk_size_bytes for join in joined] == [2 * CHUNK_BYTES]
    assert answers(bench.seen) == Counter()


def test_a_user_added_during_a_restart_joins_once_space_is_reserved() -> None:
    bench = Bench()
    file = version()
    bench.begin(file)
    bench.from_tracker(Joined(file.version_id, 2 * CHUNK_BYTES))

    effects = bench.apply(FileWanted(2, file, "nfs", "bob", 2 * CHUNK_BYTES))

    assert sent(Join, effects) == []
    bench.apply(SpaceReserved(file.version_id, 2 * CHUNK_BYTES))
    joined = sent(Join, bench.apply(ChunksRecovered(file.version_id, {})))
    assert [join.user for join in joined] == ["ada", "bob"]


def test_a_different_chunk_size_restarts_a_download_that_is_publishing() -> None:
    bench = Bench()
    file = version(chunks=1)
    bench.begin(file)
    bench.lease(file, 1, 0, 1)
    bench.read(file, 1, 0)
    bench.from_tracker(Joined(file.version_id, 2 * CHUNK_BYTES))
    bench.apply(RangeReadDone(file.version_id, 1, 10, 0.1))

    effects = bench.apply(FilePublished(file.version_id))

    assert [type(effect) for effect in effects] == [DropPartial, ReserveSpace]
    assert sent(RangeRead, bench.seen) == []
    assert len(sent(RangeFailed, bench.seen)) == 1


# --- leases ---------------------------------------------------------------------------------------


def test_a_lease_is_valid_until_its_deadline_on_the_local_clock() -> None:
    bench = Bench()
    file = version()
    bench.begin(file)
    bench.lease(file, 5, 0, 2)

    assert of(ReadRange, bench.seen) == [ReadRange(file.version_id, 5, 0, 2)]
    assert bench.state.leases.may_read(5, 102.49)
    assert not bench.state.leases.may_read(5, 102.5)
    assert not bench.state.leases.may_read(6, 100.0)
    bench.from_tracker(Renewed(104.0))
    assert bench.state.leases.may_read(5, 103.9)
    assert not bench.state.leases.may_read(5, 104.0)


def test_one_user_cannot_take_all_downloads(monkeypatch: pytest.MonkeyPatch) -> None:
    """Downloads outlive their clients, so one process could start any number."""
    monkeypatch.setattr(downloads, "DOWNLOADS_MAX", 8)
    bench = Bench()

    def refused(user: str, number: int) -> bool:
        file = FileVersion(b"/nfs/%d of %s" % (number, user.encode()), 1000, 1)
        effects = bench.apply(FileWanted(len(bench.seen), file, "nfs", user, CHUNK_BYTES))
        return bool(of(AnswerOriginal, effects))

    assert [refused("eve", number) for number in range(8)] == [False] * 4 + [True] * 4
    assert [refused("ann", number) for number in range(5)] == [False] * 4 + [True]


def test_a_download_joins_once_for_each_user() -> None:
    """The file is read in the turn of any of these users."""
    bench = Bench()
    file = version()
    bench.begin(file)
    bench.apply(FileWanted(2, file, "nfs", "bob", CHUNK_BYTES))
    bench.apply(TrackerLost("gone"), TrackerConnected())

    assert [join.user for join in sent(Join, bench.seen)][-2:] == ["ada", "bob"]


def test_an_added_replica_serves_requests_that_came_in_the_meantime() -> None:
    bench = Bench()
    file = version()
    assert bench.apply(ReplicaOffered(1, file.version_id)) == [AddReplica(1, file.version_id)]

    assert of(ReserveSpace, bench.apply(FileWanted(2, file, "nfs", "ada", CHUNK_BYTES))) == []
    effects = bench.apply(ReplicaAdded(file.version_id))

    assert sent(Replicas, effects) == [Replicas([file.version_id])]
    assert of(AnswerCached, effects) == [AnswerCached(2, file.version_id)]


def test_a_partner_introduced_while_a_replica_is_added_is_greeted_and_released() -> None:
    """Otherwise both nodes have the whole file and stay connected forever."""
    bench = Bench()
    file = version()
    bench.apply(ReplicaOffered(1, file.version_id))
    bench.apply(FileWanted(2, file, "nfs", "ada", CHUNK_BYTES))
    bench.meet(HIGHER, file)
    bench.from_peer(HIGHER, Have(file.version_id, [], b"", complete=True))

    assert LoadManifest(file.version_id) in bench.apply(ReplicaAdded(file.version_id))
    digests = tuple(digest(chunk) for chunk in range(3))
    effects = bench.apply(ManifestLoaded(file.version_id, digests, CHUNK_BYTES))
    (have,) = (effect.message for effect in of(SendToPeer, effects))
    assert isinstance(have, Have) and have.complete
    bench.from_peer(HIGHER, Gone(file.version_id))
    assert of(HangUp, bench.wait_until(101.0 + LINGER_S)) == [HangUp(HIGHER.node)]


def test_a_replica_that_could_not_be_added_is_fetched_for_waiting_requests() -> None:
    bench = Bench()
    file = version()
    bench.apply(ReplicaOffered(1, file.version_id))
    bench.apply(FileWanted(2, file, "nfs", "ada", CHUNK_BYTES))

    effects = bench.apply(ReplicaNotAdded(file.version_id, "no space"))

    assert effects == [ReserveSpace(file, CHUNK_BYTES)]


def test_a_file_that_is_being_fetched_is_not_made_a_replica_as_well() -> None:
    bench = Bench()
    file = version()
    bench.begin(file)

    (refused,) = bench.apply(ReplicaOffered(9, file.version_id))

    assert refused == RefuseReplica(9, "the file is already being fetched")


def test_a_lease_that_expired_before_its_renewal_stays_expired() -> None:
    """Its reader may have been in the middle of a long piece and not have noticed."""
    bench = Bench()
    file = version()
    bench.begin(file)
    bench.lease(file, 5, 0, 2)

    bench.now_s = 102.5
    bench.from_tracker(Renewed(110.0))

    assert not bench.state.leases.may_read(5, 102.6)


def test_a_lease_for_an_unwanted_file_is_returned_immediately() -> None:
    bench = Bench()
    file = version()

    bench.lease(file, 5, 0, 2)

    assert [failed.lease_id for failed in sent(RangeFailed, bench.seen)] == [5]
    assert not bench.state.leases.may_read(5, 100.0)


@pytest.mark.parametrize(("first", "count"), [(0, 4), (3, 1), (1 << 40, 1)])
def test_a_lease_beyond_the_end_of_the_file_is_returned(first: int, count: int) -> None:
    bench = Bench()
    file = version(chunks=3)
    bench.begin(file)

    bench.lease(file, 5, first, count)

    assert len(sent(RangeFailed, bench.seen)) == 1
    assert of(ReadRange, bench.seen) == []


def test_a_lease_without_a_file_descriptor_is_returned() -> None:
    bench = Bench()
    file = version()
    bench.begin(file, can_read=False)

    bench.lease(file, 5, 0, 1)

    assert len(sent(RangeFailed, bench.seen)) == 1


def test_a_client_with_a_file_descriptor_makes_the_node_a_reader() -> None:
    bench = Bench()
    file = version()
    bench.begin(file, can_read=False)

    bench.want(file, 2)

    assert [join.can_read for join in sent(Join, bench.seen)] == [False, True]


def test_a_read_range_ends_its_lease() -> None:
    bench = Bench()
    file = version()
    bench.begin(file)
    bench.lease(file, 5, 0, 2)
    bench.read(file, 5, 0, 1)

    effects = bench.apply(RangeReadDone(file.version_id, 5, 2000, 0.5))

    assert sent(RangeRead, effects) == [RangeRead(5, file.version_id, 2000, 0.5)]
    assert not bench.state.leases.may_read(5, 100.0)


def test_a_failed_range_reports_the_chunks_that_were_read() -> None:
    bench = Bench()
    file = version()
    bench.begin(file)
    bench.lease(file, 5, 1, 2)
    bench.read(file, 5, 1)

    effects = bench.apply(RangeReadFailed(file.version_id, 5, "stale file handle"))

    assert sent(RangeFailed, effects) == [
        RangeFailed(5, file.version_id, b"\x02", "stale file handle", False)
    ]
    assert answers(bench.seen) == Counter()


@pytest.mark.parametrize("own_read", [True, False])
def test_an_unreadable_file_is_reported_as_such_whichever_node_has_found_it(own_read: bool) -> None:
    bench = Bench()
    file = version()
    bench.begin(file)
    bench.lease(file, 5, 0, 2)

    if own_read:
        effects = bench.apply(RangeReadFailed(file.version_id, 5, "", True, unreadable=True))
        assert [failed.unreadable for failed in sent(RangeFailed, effects)] == [True]
    else:
        effects = bench.from_tracker(Revoked(file.version_id, "", unreadable=True))

    assert [answer.unreadable for answer in of(AnswerOriginal, effects)] == [True]


def test_a_changed_source_is_reported_to_the_tracker_and_the_clients() -> None:
    bench = Bench()
    file = version()
    bench.begin(file)
    bench.lease(file, 5, 0, 2)

    effects = bench.apply(RangeReadFailed(file.version_id, 5, "changed", source_changed=True))

    assert [failed.source_changed for failed in sent(RangeFailed, effects)] == [True]
    assert [answer.source_changed for answer in of(AnswerOriginal, effects)] == [True]
    assert of(DropPartial, effects) == [DropPartial(file.version_id, False)]


def test_a_lease_is_returned_only_when_its_reader_has_stopped() -> None:
    bench = Bench()
    file = version()
    bench.begin(file)
    bench.lease(file, 5, 0, 3)

    effects = bench.apply(WriteFailed(file.version_id, "full"))
    assert sent(RangeFailed, effects) == []
    assert not bench.state.leases.may_read(5, bench.now_s)
    effects = bench.apply(RangeReadFailed(file.version_id, 5, "the lease has ended"))

    assert [failed.lease_id for failed in sent(RangeFailed, effects)] == [5]
    assert of(DropPartial, effects) == [DropPartial(file.version_id, False)]


def test_a_lease_ends_even_if_the_file_is_published_before_its_reader_finishes() -> None:
    bench = Bench()
    file = version(chunks=1)
    bench.begin(file)
    bench.lease(file, 5, 0, 1)
    bench.read(file, 5, 0)
    bench.apply(FilePublished(file.version_id))

    effects = bench.apply(RangeReadDone(file.version_id, 5, 1000, 0.1))

    assert [done.lease_id for done in sent(RangeRead, effects)] == [5]
    assert not bench.state.leases.may_read(5, bench.now_s)


# --- the tracker ----------------------------------------------------------------------------------


def test_a_lease_that_the_tracker_does_not_adopt_ends() -> None:
    bench = Bench()
    file = version()
    bench.begin(file)
    bench.lease(file, 5, 0, 1)
    bench.lease(file, 6, 1, 1)
    bench.apply(TrackerLost("gone"), TrackerConnected())

    bench.from_tracker(Registered(105.0, [6]))

    assert not bench.state.leases.may_read(5, 100.0)
    assert bench.state.leases.may_read(6, 104.0)


def test_a_tracker_query_returns_the_held_chunks() -> None:
    bench = Bench()
    file = version()
    bench.begin(file)
    bench.lease(file, 5, 0, 2)
    bench.read(file, 5, 0, 1)

    effects = bench.from_tracker(
        Query(file.version_id, 9, b"\x06"), Query(version("other").version_id, 10, b"\xff")
    )

    assert sent(Holding, effects) == [
        Holding(file.version_id, 9, b"\x02"),
        Holding(version("other").version_id, 10, b""),
    ]


def test_a_status_query_gets_one_reply_even_if_the_tracker_is_lost() -> None:
    bench = Bench()
    bench.apply(StatusWanted(1))
    assert sent(StatusRequest, bench.seen) == [StatusRequest(1)]

    bench.apply(TrackerLost("gone"))
    bench.apply(StatusWanted(2))

    assert [(answer.request, answer.cluster) for answer in of(AnswerStatus, bench.seen)] == [
        (1, None),
        (2, None),
    ]


def test_a_holders_query_gets_exactly_one_reply() -> None:
    bench = Bench()
    ids = [version("a").version_id, version("b").version_id]
    holders = [Holders(3, [HIGHER]), Holders(0)]
    for request in range(1, 5):
        bench.apply(HoldersWanted(request, ids, nodes_max=1))
    assert sent(Locate, bench.seen) == [Locate(request, ids, 1) for request in range(1, 5)]

    bench.from_tracker(
        Located(1, holders), Located(1, holders), Located(2, holders[:1]), Located(9, [])
    )
    bench.apply(RequestGone(3))
    bench.from_tracker(Located(3, holders))
    bench.apply(TrackerLost("gone"))
    bench.from_tracker(Located(4, holders))
    bench.apply(HoldersWanted(5, ids))

    assert of(AnswerHolders, bench.seen) == [
        AnswerHolders(1, holders),
        AnswerHolders(2, None, "the tracker's reply has the wrong number of entries"),
        AnswerHolders(4, None, "gone"),
        AnswerHolders(5, None, "gone"),
    ]


# --- partners -------------------------------------------------------------------------------------


def test_only_the_lower_node_id_dials() -> None:
    bench = Bench()
    file = version()
    bench.begin(file)

    bench.from_tracker(Peers(file.version_id, [LOWER, HIGHER, ME]))
    bench.wait_until(104.0)

    assert of(DialPeer, bench.seen) == [DialPeer(HIGHER)]


def test_redials_back_off() -> None:
    bench = Bench()
    file = version()
    bench.begin(file)
    bench.from_tracker(Peers(file.version_id, [HIGHER]))
    waits_s = []
    for _ in range(7):
        bench.apply(PeerLost(HIGHER.node, "refused"))
        failed_s = bench.now_s
        bench.seen.clear()
        while not of(DialPeer, bench.seen):
            bench.from_tracker(Renewed(bench.now_s + 2.5, [file.version_id]))
            bench.wait_until(bench.now_s + 0.5)
        waits_s.append(round(bench.now_s - failed_s))

    assert waits_s == [1, 2, 4, 8, 16, 30, 30]


def test_a_dead_partner_is_disconnected_and_gets_no_requests() -> None:
    bench = Bench()
    file = version()
    bench.begin(file)
    bench.meet(HIGHER, file)
    bench.from_peer(HIGHER, have(file, 0))
    bench.meet(LOWER, file)

    effects = bench.apply(NodesChanged([], [HIGHER.node, "other:1"]))
    assert of(HangUp, effects) == [HangUp(HIGHER.node)]

    bench.seen.clear()
    bench.apply(PeerUnreachable(file.version_id, 0, HIGHER.node, "reset"))
    assert of(FetchChunk, bench.seen) == []
    bench.from_peer(LOWER, have(file, 0))
    assert [fetch.address for fetch in of(FetchChunk, bench.seen)] == [LOWER]


def test_a_dead_partner_is_redialled_rarely_and_immediately_when_it_is_back() -> None:
    bench = Bench()
    file = version()
    bench.begin(file)
    bench.meet(HIGHER, file)
    bench.apply(NodesChanged([], [HIGHER.node]))
    bench.seen.clear()

    for _ in range(29):
        bench.from_tracker(Renewed(bench.now_s + 2.5, [file.version_id]))
        bench.wait_until(bench.now_s + 1.0)
    assert of(DialPeer, bench.seen) == []

    assert of(DialPeer, bench.apply(NodesChanged([HIGHER.node], []))) == [DialPeer(HIGHER)]
    assert of(DialPeer, bench.apply(NodesChanged([HIGHER.node], []))) == []


def test_a_connection_or_an_introduction_revives_a_dead_partner() -> None:
    bench = Bench()
    file = version()
    bench.begin(file)
    bench.meet(HIGHER, file)

    bench.apply(NodesChanged([], [HIGHER.node]))
    assert of(DialPeer, bench.from_tracker(Peers(file.version_id, [HIGHER]))) == [DialPeer(HIGHER)]
    bench.apply(PeerConnected(HIGHER))
    assert of(HangUp, bench.apply(NodesChanged([], [HIGHER.node]))) == [HangUp(HIGHER.node)]
    bench.apply(PeerConnected(HIGHER))
    bench.from_peer(HIGHER, have(file, 0))
    assert [fetch.address for fetch in of(FetchChunk, bench.seen)] == [HIGHER]


def test_a_saturated_peer_ranks_last() -> None:
    file = version(chunks=2)
    for busy in (LOWER, HIGHER):
        bench = Bench(uploads={busy.node: PIPELINES_MAX})
        bench.begin(file)
        bench.meet(LOWER, file)
        bench.meet(HIGHER, file)
        bench.lease(file, 1, 0, 2)  # no request goes out before both have announced
        bench.from_peer(LOWER, have(file, 0, 1))
        bench.from_peer(HIGHER, have(file, 0, 1))
        bench.apply(RangeReadFailed(file.version_id, 1, "stale", False))

        first = of(FetchChunk, bench.seen)[0]
        assert first.address != busy


def test_a_reconnected_partner_gets_announcements_of_chunks_it_may_have_lost() -> None:
    """This node has not noticed yet that the previous connection broke."""
    bench = Bench()
    file = version()
    bench.begin(file)
    bench.meet(HIGHER, file)
    bench.lease(file, 1, 0, 3)
    bench.from_peer(HIGHER, have(file, 0, 1))

    bench.apply(PeerConnected(HIGHER))
    bench.from_peer(HIGHER, have(file))
    bench.seen.clear()
    bench.read(file, 1, 0)
    bench.wait_until(101.0)

    (told_of,) = [effect.message for effect in of(SendToPeer, bench.seen)]
    assert isinstance(told_of, Have)
    assert told_of.chunks == [0]


def test_a_connection_that_no_torrent_needs_is_closed_after_a_while() -> None:
    bench = Bench()
    file = version()
    bench.begin(file)
    bench.meet(HIGHER, file)
    bench.from_peer(HIGHER, Gone(file.version_id))

    assert of(HangUp, bench.wait_until(99.0 + LINGER_S)) == []
    assert of(HangUp, bench.wait_until(101.0 + LINGER_S)) == [HangUp(HIGHER.node)]


def test_an_incoming_connection_without_a_torrent_is_closed() -> None:
    bench = Bench()
    bench.apply(PeerConnected(HIGHER))

    assert of(HangUp, bench.wait_until(101.0 + LINGER_S)) == [HangUp(HIGHER.node)]


def test_a_partner_of_a_dropped_replica_is_hung_up() -> None:
    bench = Bench()
    file = version(chunks=1)
    bench.meet(HIGHER, file)
    bench.apply(ManifestLoaded(file.version_id, (digest(0),), CHUNK_BYTES))
    bench.apply(ReplicaDropped(file.version_id))

    assert of(HangUp, bench.wait_until(101.0 + LINGER_S)) == [HangUp(HIGHER.node)]


def test_an_unverified_copy_is_announced_after_verification() -> None:
    bench = Bench()
    file = version()

    effects = bench.apply(ReplicasRecovered([file.version_id]))

    assert effects == [SendToTracker(Replicas([file.version_id]))]


def test_corrupt_chunks_are_fetched_from_peers_without_a_client() -> None:
    bench = Bench()
    file = version()
    bench.apply(ReplicaDropped(file.version_id))
    bench.apply(CopyWanted(file, "nfs", "ada", CHUNK_BYTES))
    bench.apply(SpaceReserved(file.version_id, CHUNK_BYTES))
    recovered = {0: digest(0), 2: digest(2)}
    bench.apply(ChunksRecovered(file.version_id, recovered))
    bench.meet(HIGHER, file)
    effects = bench.from_peer(HIGHER, have(file, 0, 1, 2))

    assert sent(Leave, bench.seen) == [Leave(file.version_id)]
    assert [join.can_read for join in sent(Join, bench.seen)] == [False]
    assert [fetch.chunk for fetch in of(FetchChunk, effects)] == [1]
    effects = bench.apply(ChunkArrived(file.version_id, 1, HIGHER.node))
    assert of(PublishFile, effects) == [PublishFile(file.version_id)]
    effects = bench.apply(FilePublished(file.version_id))
    assert sent(Replicas, effects) == [Replicas([file.version_id])]


def test_verification_after_a_peer_report_is_rate_limited() -> None:
    bench = Bench()
    file, fetched = version(), version("fetched")
    bench.begin(fetched)

    assert bench.from_tracker(Suspected(fetched.version_id)) == []
    assert bench.from_tracker(Suspected(file.version_id)) == [CheckCopy(file.version_id)]
    assert bench.from_tracker(Suspected(file.version_id)) == []
    bench.now_s += CHECK_AGAIN_S
    assert bench.from_tracker(Suspected(file.version_id)) == [CheckCopy(file.version_id)]


def test_a_repair_without_a_source_stays_on_disk_for_the_next_client() -> None:
    bench = Bench()
    file = version()
    bench.apply(CopyWanted(file, "nfs", "ada", CHUNK_BYTES))
    bench.apply(SpaceReserved(file.version_id, CHUNK_BYTES))
    bench.apply(ChunksRecovered(file.version_id, {0: digest(0)}))

    effects = bench.wait_until(101.0 + ABANDON_S)
    assert of(DropPartial, effects) == [DropPartial(file.version_id, keep=True)]


def test_a_repair_that_finds_all_chunks_intact_needs_no_torrent() -> None:
    bench = Bench()
    file = version()
    bench.want(file)
    bench.apply(SpaceReserved(file.version_id, CHUNK_BYTES))
    whole = {chunk: digest(chunk) for chunk in range(3)}
    effects = bench.apply(ChunksRecovered(file.version_id, whole))

    assert effects == [PublishFile(file.version_id)]


def test_a_repair_does_not_replace_a_client_download() -> None:
    bench = Bench()
    file = version()
    bench.begin(file)

    effects = bench.apply(ReplicaDropped(file.version_id))
    effects += bench.apply(CopyWanted(file, "nfs", "ada", CHUNK_BYTES))

    assert [type(apply.message) for apply in of(SendToTracker, effects)] == [Leave, Join]
    assert len(of(ReserveSpace, bench.seen)) == 1


def test_a_dial_that_succeeds_after_the_last_torrent_has_gone_is_hung_up() -> None:
    bench = Bench()
    file = version()
    bench.begin(file)
    bench.from_tracker(Peers(file.version_id, [HIGHER]))
    bench.from_tracker(Refused("no", file.version_id))
    bench.wait_until(101.0 + LINGER_S)
    bench.apply(PeerConnected(HIGHER))

    assert of(HangUp, bench.wait_until(102.0 + 2 * LINGER_S)) == [HangUp(HIGHER.node)]


def test_a_partner_gets_the_held_chunks_and_then_the_new_ones() -> None:
    bench = Bench()
    file = version()
    bench.begin(file)
    bench.lease(file, 5, 0, 3)
    bench.read(file, 5, 0)
    bench.meet(HIGHER, file)
    bench.wait_until(100.2)
    bench.read(file, 5, 1)
    bench.wait_until(100.4)

    outputs = [apply.message for apply in of(SendToPeer, bench.seen) if apply.node == HIGHER.node]

    chunks = [chunk for message in outputs if isinstance(message, Have) for chunk in message.chunks]
    assert chunks == [0, 1]


def test_a_have_of_a_partner_that_was_introduced_late_is_not_lost() -> None:
    bench = Bench()
    file = version()
    bench.begin(file)
    bench.apply(PeerConnected(LOWER))

    bench.from_peer(LOWER, have(file, 0))

    assert [fetch.chunk for fetch in of(FetchChunk, bench.seen)] == [0]
    bench.from_tracker(Peers(file.version_id, [LOWER]))
    bench.from_peer(LOWER, have(file, 1))
    assert sorted(fetch.chunk for fetch in of(FetchChunk, bench.seen)) == [0, 1]


def test_a_seed_loads_its_digests_once_and_announces_to_every_partner() -> None:
    bench = Bench()
    file = version()
    bench.meet(HIGHER, file)
    bench.meet(LOWER, file)
    assert of(LoadManifest, bench.seen) == [LoadManifest(file.version_id)]

    effects = bench.apply(
        ManifestLoaded(file.version_id, tuple(map(digest, range(3))), CHUNK_BYTES)
    )

    assert {apply.node: apply.message for apply in of(SendToPeer, effects)} == {
        HIGHER.node: have(file, 0, 1, 2, complete=True),
        LOWER.node: have(file, 0, 1, 2, complete=True),
    }


def test_two_complete_nodes_leave_their_torrent() -> None:
    """Otherwise each believes that it serves the other, and they stay connected."""
    bench = Bench()
    file = version()
    bench.meet(HIGHER, file)
    bench.apply(ManifestLoaded(file.version_id, tuple(map(digest, range(3))), CHUNK_BYTES))

    bench.from_peer(HIGHER, have(file, 0, complete=True))

    assert HangUp(HIGHER.node) in bench.wait_until(bench.now_s + LINGER_S)


def test_a_complete_node_replies_gone_to_a_complete_partner() -> None:
    """This happens if a connection broke while only one of them was fetching, or if the earlier
    announcement preceded the partner's download."""
    bench = Bench()
    left, sent = version("a"), version("b")
    bench.meet(HIGHER, sent)
    bench.apply(ManifestLoaded(sent.version_id, tuple(map(digest, range(3))), CHUNK_BYTES))

    for file in (left, sent):
        effects = bench.from_peer(HIGHER, have(file, complete=True))
        assert effects == [SendToPeer(HIGHER.node, Gone(file.version_id))]


def test_an_ignored_announcement_is_requested_again() -> None:
    """The partner announced its chunks before this node began to fetch."""
    bench = Bench()
    file, other = version("a"), version("b")
    bench.meet(HIGHER, other)
    assert bench.from_peer(HIGHER, have(file, 0)) == []
    bench.begin(file)

    (greeting,) = of(SendToPeer, bench.from_peer(HIGHER, have(file, 1)))

    assert isinstance(greeting.message, Have)
    assert greeting.message.again
    bench.from_tracker(Peers(file.version_id, [HIGHER]))
    *_, next_greeting = of(SendToPeer, bench.seen)
    assert next_greeting.message == have(file), "once is enough"


def test_announcements_from_an_earlier_connection_are_not_requested_again() -> None:
    bench = Bench()
    file, other = version("a"), version("b")
    bench.begin(other, request=2)
    bench.meet(HIGHER, other)
    bench.from_peer(HIGHER, have(file, 0))
    bench.apply(PeerLost(HIGHER.node, "reset"), PeerConnected(HIGHER))
    bench.begin(file)

    (greeting,) = of(SendToPeer, bench.from_tracker(Peers(file.version_id, [HIGHER])))

    assert greeting.message == have(file, first=True)


def test_a_restarted_partner_gets_announcements_of_chunks_it_once_had() -> None:
    bench = Bench()
    file = version()
    bench.begin(file)
    bench.meet(HIGHER, file)
    bench.from_peer(HIGHER, have(file, 0, first=True))
    assert of(SendToPeer, bench.apply(ChunkArrived(file.version_id, 0, HIGHER.node))) == []

    effects = bench.from_peer(HIGHER, have(file, first=True))

    assert of(SendToPeer, effects) == [SendToPeer(HIGHER.node, have(file, 0))]


def test_a_download_repeats_its_announcements_on_request() -> None:
    bench = Bench()
    file = version()
    bench.begin(file)
    bench.meet(HIGHER, file)
    bench.lease(file, 1, 0, 1)
    bench.read(file, 1, 0)
    bench.wait_until(bench.now_s + 1.0)
    greeting = have(file)
    greeting.again = True

    assert bench.from_peer(HIGHER, greeting) == [SendToPeer(HIGHER.node, have(file, 0))]
    assert bench.from_peer(LOWER, greeting) == [], "it is no partner"


def test_a_seed_repeats_its_announcements_on_request() -> None:
    bench = Bench()
    file = version()
    bench.meet(HIGHER, file)
    bench.apply(ManifestLoaded(file.version_id, tuple(map(digest, range(3))), CHUNK_BYTES))
    greeting = have(file)
    greeting.again = True

    effects = bench.from_peer(HIGHER, greeting)

    assert of(SendToPeer, effects) == [SendToPeer(HIGHER.node, have(file, 0, 1, 2, complete=True))]


def test_a_duplicate_chunk_is_no_progress() -> None:
    """Otherwise repeated reads of held chunks keep a client waiting for a missing one."""
    bench = Bench()
    file = version()
    bench.begin(file)
    bench.lease(file, 1, 0, 1)
    bench.read(file, 1, 0)
    bench.apply(RangeReadDone(file.version_id, 1, 10, 0.1))
    begin_s = bench.now_s
    bench.wait_until(begin_s + 3.0)
    bench.lease(file, 2, 0, 1)
    bench.read(file, 2, 0)
    bench.apply(RangeReadDone(file.version_id, 2, 10, 0.1))

    assert not of(AnswerOriginal, bench.wait_until(begin_s + 4.9))
    (answer,) = of(AnswerOriginal, bench.wait_until(begin_s + 5.1))
    assert "no progress for 5 s" in answer.reason


def test_announcements_with_another_chunk_size_are_ignored() -> None:
    """The last chunks of two layouts may be equally long, which would corrupt the copy."""
    bench = Bench()
    file = version()
    bench.begin(file)
    bench.meet(HIGHER, file)

    other = have(file, 0, 1)
    other.chunk_size_bytes = 2 * CHUNK_BYTES

    assert of(FetchChunk, bench.from_peer(HIGHER, other)) == []


@pytest.mark.parametrize("manifest_first", [True, False])
def test_a_seed_with_another_chunk_size_leaves_instead_of_being_distrusted(
    manifest_first: bool,
) -> None:
    """The setting has changed since the file was cached, so none of its chunks would match."""
    bench = Bench()
    file = version()
    loaded = ManifestLoaded(file.version_id, (digest(0), digest(1)), 2 * CHUNK_BYTES)
    if manifest_first:
        bench.meet(LOWER, file)
        bench.apply(loaded)
    bench.from_tracker(Peers(file.version_id, [HIGHER], CHUNK_BYTES))

    effects = bench.apply(PeerConnected(HIGHER))
    effects += [] if manifest_first else bench.apply(loaded)

    assert not [apply for apply in of(SendToPeer, effects) if isinstance(apply.message, Have)]
    assert SendToPeer(HIGHER.node, Gone(file.version_id)) in effects
    assert sent(Leave, effects) == [Leave(file.version_id)]


def test_a_seed_without_digests_leaves_the_torrent() -> None:
    bench = Bench()
    file = version()
    bench.meet(HIGHER, file)

    effects = bench.apply(ManifestLoaded(file.version_id, (), 0))

    assert sent(Leave, effects) == [Leave(file.version_id)]


def test_a_finished_download_serves_incomplete_partners_and_leaves_complete_ones() -> None:
    bench = Bench()
    file = version()
    bench.begin(file)
    bench.meet(HIGHER, file)
    bench.meet(LOWER, file)
    bench.lease(file, 5, 0, 3)
    bench.from_peer(LOWER, have(file, 0, 1, 2))
    bench.read(file, 5, 0, 1, 2)
    for fetch in of(FetchChunk, bench.seen):
        bench.apply(ChunkArrived(file.version_id, fetch.chunk, LOWER.node))
    bench.apply(RangeReadDone(file.version_id, 5, 3000, 0.1))

    effects = bench.apply(FilePublished(file.version_id))

    gone = [apply.node for apply in of(SendToPeer, effects) if isinstance(apply.message, Gone)]
    assert gone == [LOWER.node]


# --- corrupt peers, limits ------------------------------------------------------------------------


def test_a_peer_with_corrupt_data_is_avoided_for_a_while_in_all_torrents() -> None:
    bench = Bench()
    file, other, third = version(), version("other"), version("third")
    bench.begin(file)
    bench.begin(other, 2)
    bench.meet(HIGHER, file, other)
    bench.from_peer(HIGHER, have(file, 0))

    effects = bench.apply(ChunkMismatched(file.version_id, 0, HIGHER.node))

    assert of(DistrustPeer, effects) == [DistrustPeer(HIGHER.node)]
    assert {report.version_id for report in sent(ReportCorrupt, effects)} == {
        file.version_id,
        other.version_id,
    }
    bench.seen.clear()
    bench.from_peer(HIGHER, have(file, 1), have(other, 0, 1, 2))
    bench.begin(third, 3)
    bench.apply(PeerLost(HIGHER.node, "reset"))
    bench.meet(HIGHER, file, other, third)
    bench.from_peer(HIGHER, have(file, 0, 1, 2), have(third, 0, 1, 2))
    bench.wait_until(103.0)
    assert of(FetchChunk, bench.seen) == []
    assert third.version_id in {report.version_id for report in sent(ReportCorrupt, bench.seen)}

    fourth = version("fourth")
    bench.now_s += DISTRUST_S
    bench.begin(fourth, 4)
    bench.meet(HIGHER, fourth)
    bench.from_peer(HIGHER, have(fourth, 0))
    assert of(FetchChunk, bench.seen)[-1].version_id == fourth.version_id
    assert fourth.version_id not in {each.version_id for each in sent(ReportCorrupt, bench.seen)}
