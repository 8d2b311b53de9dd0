"""What `run --verbose` says of the phases."""

from swarmcache.run.logic import events
from swarmcache.run.logic import protocol as messages
from swarmcache.run.logic.coordinator import Coordinator
from swarmcache.run.logic.phases import PhaseTimes
from swarmcache.system.logic.time_passed import TimePassed
from tests.support.run.plans import PLAN


def told(state, now_s, *happenings):
    effects = [effect for event in happenings for effect in state.handle(event, now_s)]
    return [effect.line for effect in effects if isinstance(effect, events.Tell)]


def heard(index, *reports):
    lines = map(messages.encode, reports)
    return [events.Heard(0, index, messages.decode_report(line)) for line in lines]


def test_each_phase_is_told_once_with_its_slowest_node_and_late_ones_in_the_end():
    state = Coordinator(PLAN, 60, times=PhaseTimes(began_s=10))
    told(state, 10.5, events.Launched(0, ["a", "b"]))
    told(state, 11, *heard(0, messages.Serving()))
    told(state, 12, *heard(1, messages.Serving()))
    told(
        state, 13, *heard(0, messages.Serving(), messages.Timed(3, 1, busy_s=1.5), messages.Ready())
    )

    before = told(
        state, 14, *heard(1, messages.Timed(2, 4, busy_s=4), messages.Ready()), TimePassed()
    )
    told(state, 15, *heard(0, messages.Timed(3, 1, 0.5)), events.StopWanted(True, True))
    after = told(state, 16, events.LauncherEnded(0, ""), TimePassed())

    assert before == [
        "start took 2.00 s on b, the slowest of 2 nodes",
        "scan took 3.00 s on a, the slowest of 2 nodes",
        "copy took 4.00 s on b, the slowest of 2 nodes",
        "check took 0.50 s on a, the slowest of 2 nodes",
    ]
    assert [line for line in after if " took " in line] == ["mount took 0.50 s"]


def test_the_wait_for_a_silent_node_is_a_phase():
    state = Coordinator(PLAN, 60, times=PhaseTimes(began_s=10))
    told(state, 10, events.Launched(0, ["a", "b"]))
    told(state, 11, *heard(0, messages.Serving()))
    told(state, 13, *heard(0, messages.Ready()))

    lines = [line for now_s in range(14, 71) for line in told(state, now_s, TimePassed())]

    assert lines[-3:] == ["start took 1.00 s", "check took 2.00 s", "stall took 57.00 s"]
