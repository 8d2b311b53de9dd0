"""Which published files are offered to the daemon, and how they are reported."""

from types import SimpleNamespace

import pytest

from swarmcache.chunks import CLOCKS_APART_NS_MAX, TIME_STEP_NS_MAX
from swarmcache.engine.client.files.exchanges import TINY_FILE_MAX_BYTES
from swarmcache.engine.wire.local import LINE_MAX_BYTES, Outdating, decode_request
from swarmcache.errors import DaemonRefused, DaemonUnavailable
from swarmcache.writeback import reports
from swarmcache.writeback.replica import Written, needs_replica, offer
from swarmcache.writeback.session import CopyOutcome

SECOND_NS = 10**9
NOW_NS = 1_700_000_000 * SECOND_NS
LONG_AGO_NS = NOW_NS - 60 * SECOND_NS
RUN = SimpleNamespace(fault="", register=True)


def status(size_bytes=1, mtime_ns=LONG_AGO_NS, ctime_ns=NOW_NS):
    return SimpleNamespace(st_size=size_bytes, st_mtime_ns=mtime_ns, st_ctime_ns=ctime_ns)


def written(found=None, digest=b"digest", *, is_new=True):
    found = found or status()
    return Written(CopyOutcome(b"", b"", 1), b"", b"", found, found, digest, is_new=is_new)


@pytest.mark.parametrize(
    ("found", "begun_ns", "expected"),
    [
        (status(TINY_FILE_MAX_BYTES), NOW_NS, False),
        (status(TINY_FILE_MAX_BYTES + 1), NOW_NS, True),
        (status(TINY_FILE_MAX_BYTES + 1), None, True),
        (status(ctime_ns=LONG_AGO_NS), NOW_NS, True),  # as on sshfs
        (status(0, ctime_ns=LONG_AGO_NS), NOW_NS, False),
        (status(ctime_ns=LONG_AGO_NS), None, False),  # an identical file that was written long ago
        (status(1, NOW_NS, NOW_NS), NOW_NS + SECOND_NS, False),  # a fresh source, as on Lustre
        (status(1, NOW_NS, NOW_NS), NOW_NS + TIME_STEP_NS_MAX + CLOCKS_APART_NS_MAX, False),
        (status(ctime_ns=LONG_AGO_NS + 1), NOW_NS, False),  # the server's clock is behind
    ],
)
def test_a_result_is_cached_if_it_is_large_or_has_no_real_ctime(found, begun_ns, expected):
    assert needs_replica(found, begun_ns) == expected


def test_a_source_that_cannot_be_examined_again_is_only_not_cached():
    file = written()

    offer(RUN, file, -1, -1)

    assert file.outcome.not_registered.startswith("cannot examine the source again")


def test_a_source_that_has_grown_is_not_offered(tmp_path):
    (tmp_path / "log").write_text("longer")
    file = written()

    with (tmp_path / "log").open() as source:
        offer(RUN, file, -1, source.fileno())

    assert file.outcome.not_registered == "the source has changed since"


@pytest.mark.parametrize("path_bytes", [5, 4096])
def test_all_but_skipped_files_are_reported_in_requests_that_fit(monkeypatch, path_bytes):
    widest = status(1 << 62, -(1 << 63), -(1 << 63))
    results = {
        b"/%0*d" % (path_bytes - 1, number): written(widest, is_new=False) for number in range(1000)
    }
    requests = []
    monkeypatch.setattr(reports, "send", lambda _, request, __: requests.append(request) or [])

    reports.report(RUN, results | {b"/skipped": written(digest=None)})

    assert [file.path for request in requests for file in decode_request(request).files] == list(
        results
    )
    assert max(map(len, requests)) <= LINE_MAX_BYTES


@pytest.mark.parametrize("register", [False, True])
def test_the_results_that_outdate_a_copy_are_to_be_cached(monkeypatch, register):
    results = {b"/skipped": written(digest=None), b"/new": written()}
    results |= {b"/replacing": written(), b"/empty": written(status(0))}
    monkeypatch.setattr(reports, "send", lambda *_: [Outdating([1, 2], [])])

    reports.report(SimpleNamespace(fault="", register=register), results)

    assert [file.is_to_be_cached for file in results.values()] == [False, False, register, False]


def test_the_answers_of_all_disks_count(monkeypatch):
    results = {b"/%d" % number: written() for number in range(5)}
    monkeypatch.setattr(reports, "send", lambda *_: [Outdating([0], [1]), Outdating([2], [3])])

    reports.report(RUN, results)

    assert [file.is_to_be_cached for file in results.values()] == [True] * 4 + [False]


def test_a_copy_that_has_skipped_all_files_sends_no_report(monkeypatch):
    requests = []
    monkeypatch.setattr(reports, "send", lambda *arguments: requests.append(arguments) or [])

    reports.report(RUN, {b"/skipped": written(digest=None)})

    assert requests == []


def test_a_daemon_that_has_failed_is_not_asked_again(monkeypatch):
    requests = []
    monkeypatch.setattr(reports, "send", lambda *arguments: requests.append(arguments) or [])

    reports.report(SimpleNamespace(fault="it hangs", register=True), {b"/new": written()})

    assert requests == []


@pytest.mark.parametrize("cause", [None, "large", "replacing", "named"])
def test_a_copy_of_a_directory_gains_all_of_a_tree_or_none(monkeypatch, cause):
    small, other, outside = written(), written(), written()
    outside.is_to_be_cached, other.is_to_be_cached = True, cause == "large"
    answer = Outdating([1] if cause == "replacing" else [], [0, 1])
    monkeypatch.setattr(reports, "send", lambda *_: [answer])

    reports.report(RUN, {b"/a": small, b"/b": other, b"/c": outside}, is_tree=cause != "named")

    assert small.is_to_be_cached == other.is_to_be_cached == bool(cause)


@pytest.mark.parametrize("error", [DaemonRefused, DaemonUnavailable])
def test_a_failed_report_is_noted_and_a_refused_one_has_all_results_offered(monkeypatch, error):
    def fail(*_):
        raise error("why")

    results = {b"/identical": written(is_new=False), b"/new": written(), b"/told": written()}
    results[b"/told"].outcome.unsupervised = "no daemon"
    monkeypatch.setattr(reports, "send", fail)

    reports.report(RUN, results)

    notes = [file.outcome.notes for file in results.values()]
    assert notes == [[], [f"{reports.NOT_REPORTED}: why"], []]
    assert {file.is_to_be_cached for file in results.values()} == {error is DaemonRefused}
