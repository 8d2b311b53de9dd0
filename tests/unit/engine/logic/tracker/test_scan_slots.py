"""The scan of a directory does not wait for the writes of its user."""

from swarmcache.engine.logic.tracker.writes import TURN_S
from swarmcache.engine.wire.control import EndWrite, Renewed, WantWrite, WriteLease
from tests.support.engine.daemon.tracker_bench import SERVER, Bench

WRITES = [WantWrite(bytes([number]) * 16, SERVER, "ada") for number in range(10)]
SCAN = WantWrite(b"s" * 16, SERVER, "ada", scan=True)


def one_slot_for(*requests):
    bench = Bench(slots_max=1)
    bench.connect("a")
    bench.say("a", *requests)
    return bench


def test_a_scan_overtakes_the_queued_writes():
    bench = one_slot_for(*WRITES, SCAN)

    for _ in range(2):  # every other turn is for the oldest request
        bench.say("a", EndWrite(bench.messages(WriteLease)[-1].write_id))

    assert SCAN.write_id in [lease.write_id for lease in bench.messages(WriteLease)]


def test_a_long_write_yields_its_slot_to_a_scan():
    bench = one_slot_for(WRITES[0], SCAN)

    bench.wait_until(bench.now_s + TURN_S + 2, "a")

    assert bench.messages(Renewed)[-1].turns_over == [WRITES[0].write_id]
