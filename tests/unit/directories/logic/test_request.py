"""The attempts, timeouts and memory of a directory request."""

import pytest
from msgspec.structs import replace

from swarmcache.directories.logic import events as ev
from swarmcache.directories.logic.pack_queue import DAEMON_MAX_BYTES, REQUEST_MAX_BYTES, PackBudget
from swarmcache.directories.logic.request import DirectoryRequest, Goal, ScanHangs, TimedOut
from swarmcache.directories.logic.revision import DirectoryQuota
from swarmcache.directories.logic.scan_limits import SCANS_PER_REQUEST_MAX, scan_right_timeout_s
from swarmcache.engine.logic.node.fetching import FILE_SERVER_WAIT_S
from swarmcache.engine.wire.directories import EntryUnreadable, Quota
from swarmcache.engine.wire.snapshot import (
    PACK_MAX_BYTES,
    PACKED_FILE_MAX_BYTES,
    Entry,
    Kind,
    Snapshot,
    encode_snapshot,
)
from swarmcache.errors import NoSpace, NotCached, ReasonCode, SourceChanged
from swarmcache.system.logic.time_passed import TimePassed

STALL_S = 5.0
LARGE = Entry(b"large", Kind.FILE, PACKED_FILE_MAX_BYTES + 1)


def scanned(*entries, mtime_ns=0):
    data = encode_snapshot([Entry(b"a", Kind.FILE, 1, mtime_ns), *entries])
    return ev.Scanned(Snapshot(data).digest, len(data), 0.0, data)


class Request:
    """Confirms each ``Release`` at once. ``last``: the latest effect."""

    def __init__(self, budget=None, **goal):
        self.machine = DirectoryRequest(Goal(0.0, **goal), budget or PackBudget(), STALL_S)
        self.now_s, self.effects = 0.0, []
        self.apply(ev.Started())

    @property
    def last(self):
        return self.effects[-1]

    def apply(self, *events):
        for event in events:
            effects = self.machine.handle(event, self.now_s)
            self.machine.check()
            self.effects += effects
            if effects and isinstance(self.last, ev.Release):
                self.apply(ev.Released())

    def wake(self):
        self.now_s = self.machine.wake_at_s()
        self.apply(TimePassed())

    def scan(self, result):
        """Returns whether the scan was careful."""
        self.apply(ev.ScanRightGranted(True))
        careful = self.last.careful
        self.apply(ev.ScanBegun(), ev.SnapshotFound(result), ev.SnapshotPublished(None))
        return careful

    def load(self):
        self.apply(ev.CopyMissing())
        load = self.last
        self.apply(ev.SnapshotLoaded(load.revision.apply(load.scanned.data, load.scanned.digest)))

    def plan(self, large=()):
        self.load()
        self.apply(ev.Planned(dict(enumerate(self.last.snapshot.segments)), large))

    def attempt(self, result, error):
        careful = self.scan(result)
        self.plan()
        self.apply(ev.OperationFailed(error))
        return careful


@pytest.mark.parametrize(
    ("error", "careful"),
    [(EntryUnreadable("cut short"), True), (SourceChanged("a: Permission denied"), False)],
)
def test_the_cause_and_not_its_text_makes_the_next_scan_careful(error, careful):
    request = Request()
    assert not request.attempt(scanned(), error)

    assert request.scan(scanned()) == careful


def test_a_file_that_keeps_changing_becomes_a_link_and_the_scans_are_limited():
    request = Request()
    for number in range(SCANS_PER_REQUEST_MAX):
        request.attempt(scanned(mtime_ns=number), SourceChanged("again"))

    builds = [each.snapshot for each in request.effects if isinstance(each, ev.BeginBuild)]
    assert [len(each.originals) for each in builds] == [0, 0, 1, 1, 1]
    assert request.last.error.reason_code == ReasonCode.SOURCE_CHANGED


def test_without_room_the_directories_behind_links_are_given_up_first():
    request, refusal = Request(), NoSpace("full")
    request.scan(scanned(Entry(b"linked", Kind.DIRECTORY, source=b"/elsewhere")))
    for originals in ([], [b"linked"]):
        request.load()
        assert [each.name for each in request.last.snapshot.originals] == originals
        request.apply(ev.OperationFailed(refusal))

    assert request.last == ev.Finished(refusal)


def test_without_room_ever_smaller_portions_are_tried():
    shards = [Entry(b"shard%02d" % number, Kind.FILE, 1 << 30) for number in range(40)]
    request = Request(allowed=DirectoryQuota(Quota(None, 20 << 30, 100), b"/nfs/data", 4096))
    request.scan(scanned(*shards))

    for size_gib in (40, 19, 9, 4, 2):
        request.load()
        assert request.last.snapshot.size_bytes >> 30 == size_gib
        request.apply(ev.OperationFailed(NoSpace("no inodes")))

    assert request.last.error.size_bytes >> 30 == 40


def test_a_snapshot_that_no_peer_sends_is_scanned_again():
    request = Request()
    request.apply(ev.SnapshotFound(replace(scanned(), data=None)), ev.CopyMissing())
    request.now_s = 9.0
    request.apply(ev.OperationFailed(NotCached("stalled")))

    assert request.last == ev.FindSnapshot(9.0)


def test_a_scan_without_progress_passes_its_turn_on_and_fails_much_later():
    request = Request()
    request.apply(ev.ScanRightGranted(True), ev.ScanBegun())
    request.now_s = 4.0
    request.apply(ev.ClientAdvanced())

    request.wake()
    assert (request.now_s, request.last) == (
        4.0 + scan_right_timeout_s(STALL_S),
        ev.EndScanRight(None),
    )
    request.wake()
    assert (request.now_s, type(request.last.error)) == (4.0 + FILE_SERVER_WAIT_S, ScanHangs)


def test_after_the_timeout_a_copy_is_still_looked_up_but_not_built():
    request = Request(build_until_s=0.0, until_s=1.5)
    request.scan(scanned())
    assert request.machine.wake_at_s() == 1.5

    request.apply(ev.CopyMissing())
    request.wake()
    assert (request.now_s, type(request.last.error)) == (0.0, TimedOut)


def test_a_prefetch_leaves_large_files_and_does_not_scan_again():
    staged, failed = (Request(offered=scanned(LARGE)) for _ in range(2))
    staged.plan([LARGE]), failed.plan([LARGE])

    staged.apply(ev.SegmentFilled(0, from_peers_bytes=1))
    failed.apply(ev.OperationFailed(SourceChanged("a later scan has updated the copy")))

    assert staged.last == ev.Commit(stage=True)
    assert "changed since it was scanned: a later scan" in str(failed.last.error)


def test_requests_share_the_memory_for_packs_and_none_waits_for_another():
    files = [Entry(b"f%04d" % n, Kind.FILE, PACKED_FILE_MAX_BYTES) for n in range(300)]
    budget, taken = PackBudget(), []
    requests = [Request(budget) for _ in range(5)]
    for request in requests:
        before_bytes = budget.used_bytes
        request.scan(scanned(*files))
        request.plan()
        taken.append(budget.used_bytes - before_bytes)

    assert 0 < min(taken) <= max(taken) <= REQUEST_MAX_BYTES
    assert budget.used_bytes <= DAEMON_MAX_BYTES + 3 * PACK_MAX_BYTES
    for request in requests:
        request.apply(ev.OperationFailed(NotCached("withdrawn")))
    assert budget.used_bytes == 0


def needing_a_permit():
    request = Request()
    request.scan(scanned())
    request.apply(ev.CopyMissing())
    load = request.last
    revised = load.revision.apply(load.scanned.data, load.scanned.digest)
    request.apply(ev.SnapshotLoaded(revised, needs_permit=True))
    assert request.last == ev.FindPermit()
    return request


def test_the_node_that_checks_access_passes_the_permit_on_before_it_builds():
    request, permit = needing_a_permit(), object()

    request.apply(ev.ScanRightGranted(use_slot=True), ev.CheckAdvanced(), ev.PermitSettled(permit))

    assert request.effects[-3:-1] == [ev.CheckAccess(use_slot=True), ev.EndScanRight(permit)]
    assert isinstance(request.last, ev.BeginBuild)


def test_a_node_that_gets_the_permit_of_another_builds_without_a_check():
    request = needing_a_permit()

    request.apply(ev.PermitSettled())

    assert [type(effect) for effect in request.effects[-2:]] == [ev.FindPermit, ev.BeginBuild]


def test_a_hung_check_of_access_gives_its_turn_up_long_before_it_fails():
    request = needing_a_permit()
    request.apply(ev.ScanRightGranted(use_slot=True))

    request.wake()
    assert (request.now_s, request.last) == (scan_right_timeout_s(STALL_S), ev.EndScanRight(None))

    request.wake()
    assert request.now_s == FILE_SERVER_WAIT_S
    assert isinstance(request.last.error, ScanHangs)
