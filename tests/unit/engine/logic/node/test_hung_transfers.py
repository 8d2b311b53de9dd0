"""Leases follow progress, and waiting for the file server is no stall."""

from swarmcache.engine.logic.node.events import (
    AnswerOriginal,
    AnswerSlot,
    FetchChunk,
    FileWanted,
    RangeReadDone,
    RangeReadFailed,
    ReadRange,
    RequestGone,
    TrackerConnected,
    TrackerLost,
    WarnHung,
    WriterAnswered,
)
from swarmcache.engine.logic.node.fetching import FILE_SERVER_WAIT_S
from swarmcache.engine.logic.node.leases import HUNG_S, PROGRESS_TIMEOUT_MAX_S
from swarmcache.engine.logic.node.writes import WRITE_OVERRUN_S
from swarmcache.engine.wire.control import (
    EndWrite,
    Heartbeat,
    HungMount,
    Join,
    Leave,
    RangeFailed,
    Register,
    Renewed,
    WantWrite,
)
from swarmcache.errors import ReasonCode
from tests.support.engine.daemon.node_bench import (
    CHUNK_BYTES,
    HIGHER,
    Bench,
    have,
    of,
    sent,
    version,
)
from tests.support.engine.daemon.write_bench import SERVER, NodeBench

FILE = version()


def reading():
    bench = Bench()
    bench.begin(FILE)
    bench.lease(FILE, 1, 0, 3)
    return bench


def wait(bench, duration_s, **renewed):
    """Advance the clock while the tracker answers every second, and return the effects."""
    start, end_s = len(bench.seen), bench.now_s + duration_s
    while bench.now_s < end_s:
        bench.wait_until(min(bench.now_s + 1.0, end_s))
        bench.from_tracker(Renewed(bench.now_s + 2.5, **renewed))
    return bench.seen[start:]


def late_reply(bench, lease_id):
    return bench.apply(RangeReadFailed(FILE.version_id, lease_id, "too late"))


def test_a_reader_keeps_its_lease_while_reads_complete():
    bench = reading()

    for _ in range(10):
        effects = wait(bench, HUNG_S - 1)
        assert bench.state.leases.may_read(1, bench.now_s)
        assert bench.state.leases.progressed(1, bench.now_s)
        assert not sent(RangeFailed, effects) and not of(AnswerOriginal, effects)


def test_a_hung_reader_is_reported_before_its_lease_is_returned():
    bench = reading()
    bench.read(FILE, 1, 0)
    wait(bench, HUNG_S - 0.5)

    effects = bench.wait_until(bench.now_s + 0.5)

    beat, join, failed = sent((Heartbeat, Join, RangeFailed), effects)[-3:]
    assert beat.hung == [HungMount("nfs", 1, HUNG_S)]
    assert isinstance(join, Join) and not join.can_read
    assert (failed.lease_id, failed.held, failed.hung) == (1, b"\x01", True)
    assert of(WarnHung, effects) == [WarnHung("nfs")]
    assert not bench.state.leases.may_read(1, bench.now_s)
    assert not bench.state.leases.progressed(1, bench.now_s)


def test_the_range_of_a_hung_reader_comes_from_peers_and_is_not_read_again():
    bench = reading()
    bench.meet(HIGHER, FILE)
    assert not of(FetchChunk, bench.from_peer(HIGHER, have(FILE, 0)))

    assert [each.chunk for each in of(FetchChunk, wait(bench, HUNG_S))] == [0]
    bench.lease(FILE, 2, 1, 1)
    assert [each.lease_id for each in of(ReadRange, bench.seen)] == [1]


def test_a_node_reads_again_once_its_hung_read_has_returned():
    bench = reading()
    wait(bench, 60)

    beat, join = sent(object, late_reply(bench, 1))

    assert beat.hung == []
    assert join.can_read
    assert not of(AnswerOriginal, wait(bench, 4))


def test_a_new_tracker_learns_of_a_hung_read_but_not_of_its_lease():
    bench = reading()
    wait(bench, 30)

    (register,) = sent(Register, bench.apply(TrackerLost("reset"), TrackerConnected()))

    assert (register.leases, register.hung) == ([], [HungMount("nfs", 1, 30.0)])


def test_the_progress_timeout_grows_on_a_slow_server_and_shrinks_on_a_fast_one():
    def timeout_s(lease_id, reply_s):
        bench.lease(FILE, lease_id, 0, 3)
        began_s = bench.now_s
        effects = wait(bench, reply_s)
        hung = [each for each in sent(Heartbeat, effects) if each.hung]
        bench.apply(RangeReadDone(FILE.version_id, lease_id, 1, reply_s))
        return round(hung[0].clock_s - began_s) if hung else None

    bench = Bench()
    bench.begin(FILE)

    assert [timeout_s(number, 30) for number in range(4)] == [HUNG_S, 2 * HUNG_S, None, None]
    assert timeout_s(4, 0.1) is None
    assert timeout_s(5, 30) == HUNG_S
    bench.want(FILE, 2)
    assert timeout_s(6, PROGRESS_TIMEOUT_MAX_S + 1) == 2 * HUNG_S


def test_a_request_waits_for_its_own_hung_read_up_to_a_limit_and_blames_the_file_server():
    bench = reading()

    assert not of(AnswerOriginal, wait(bench, FILE_SERVER_WAIT_S - 1))
    (answer,) = of(AnswerOriginal, wait(bench, 2))

    assert answer.reason_code == ReasonCode.FILE_SERVER_HANGS
    assert answer.reason == "no progress for 600 s: the file server nfs hangs or is too slow"


def test_a_request_waits_for_the_slow_read_of_another_node_up_to_the_same_limit():
    bench = Bench()
    bench.begin(FILE)

    assert not of(AnswerOriginal, wait(bench, FILE_SERVER_WAIT_S - 1, slow=[FILE.version_id]))
    (answer,) = of(AnswerOriginal, wait(bench, 2, slow=[FILE.version_id]))

    assert answer.reason_code == ReasonCode.FILE_SERVER_HANGS


def test_the_stall_timeout_applies_again_once_the_file_server_has_delivered():
    bench = Bench()
    bench.begin(FILE)
    wait(bench, 60, slow=[FILE.version_id])

    assert not of(AnswerOriginal, wait(bench, 4.9))
    (answer,) = of(AnswerOriginal, wait(bench, 0.2))

    assert answer.reason_code == ReasonCode.STALLED


def test_a_request_behind_the_hung_read_of_an_abandoned_download_does_not_blame_the_disk():
    bench = reading()
    bench.apply(RequestGone(1, cancel=True))
    bench.want(FILE, 2)

    (answer,) = of(AnswerOriginal, wait(bench, FILE_SERVER_WAIT_S + 1))

    assert answer.reason_code == ReasonCode.FILE_SERVER_HANGS


def test_a_download_that_needs_a_client_ends_with_its_last_request():
    bench = Bench()
    bench.apply(FileWanted(1, FILE, "nfs", "ada", CHUNK_BYTES, needs_client=True))
    bench.begin(FILE, 2)
    wait(bench, 3)
    bench.want(FILE, 3)

    assert not sent(Leave, wait(bench, 3))
    assert sent(Leave, wait(bench, 3))


def test_a_failing_read_is_no_reason_to_wait_and_is_named():
    bench = reading()
    bench.apply(RangeReadFailed(FILE.version_id, 1, "Input/output error"))

    (answer,) = of(AnswerOriginal, wait(bench, 5.1))

    assert answer.reason.endswith("none could be read from the file server (Input/output error)")


# --- writes and scans -----------------------------------------------------------------------------


def write(bench, duration_s, since_s, **renewed):
    """The client acknowledges everything. Its last progress was at ``since_s``; None: just now."""
    done = []
    for tenth in range(1, int(duration_s * 10) + 1):
        effects = bench.wait(0.1)
        if tenth % 10 == 0:
            effects += bench.from_tracker(Renewed(bench.now_s + 2.5, **renewed))
        for _ in of(AnswerSlot, effects):
            busy_s = 0.0 if since_s is None else bench.now_s - since_s
            effects += bench.apply(WriterAnswered(1, busy_s))
        done += effects
    return done


def test_a_hung_writer_loses_its_slot_and_asks_again_when_it_makes_progress():
    bench = NodeBench()
    write_id, since_s = bench.begin(), bench.now_s
    assert not of(EndWrite, write(bench, HUNG_S - 1, since_s))

    beat, ended = of((Heartbeat, EndWrite, WantWrite), write(bench, 60, since_s))

    assert [(each.file_server, each.transfers) for each in beat.hung] == [(SERVER, 1)]
    assert ended == EndWrite(write_id)
    assert not any(each.queued for each in of(AnswerSlot, write(bench, 2, since_s)))
    resumed = write(bench, 1, None)
    assert of(WantWrite, resumed) and of(Heartbeat, resumed)[0].hung == []


def test_a_hung_writer_asks_again_if_the_end_of_its_turn_crossed_the_return_of_its_slot():
    bench = NodeBench()
    write_id, since_s = bench.begin(), bench.now_s
    assert of(EndWrite, write(bench, 2 * HUNG_S, since_s))

    write(bench, 1, since_s, turns_over=[write_id])

    assert of(WantWrite, write(bench, 2, None))


def test_a_hung_writer_that_exits_is_no_longer_reported():
    bench = NodeBench()
    bench.begin()
    write(bench, 2 * HUNG_S, bench.now_s)

    (beat,) = of(Heartbeat, bench.apply(RequestGone(1)))

    assert beat.hung == []


def test_a_turn_ends_only_when_the_last_write_has():
    bench = NodeBench()
    write_id, since_s = bench.begin(), bench.now_s

    assert not of(EndWrite, write(bench, 1, since_s))
    assert not of(EndWrite, write(bench, HUNG_S - 3, since_s, turns_over=[write_id]))
    assert of(EndWrite, write(bench, WRITE_OVERRUN_S + 0.1, None)) == [EndWrite(write_id)]
