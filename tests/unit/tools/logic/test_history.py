"""The ring buffers of the dashboard's history."""

from hypothesis import given, settings
from hypothesis import strategies as st

from swarmcache.engine.logic.eviction_figures import describe_evictions
from swarmcache.engine.wire.control import EvictionReport
from swarmcache.tools.logic.history import RINGS, History

START_S = 1_800_000_000.0


def totals(peer_bytes=0, fallbacks=None, evictions=None, **read_bytes):
    return {
        "from_peers_bytes": peer_bytes,
        "hit_bytes": 0,
        "requests": 0,
        "hits": 0,
        "fallbacks": fallbacks or {},
        "evictions": describe_evictions(evictions or EvictionReport()),
        "file_servers": [
            {"name": name, "read_bytes": size_bytes, "ran_out": 0}
            for name, size_bytes in read_bytes.items()
        ],
    }


GAPS_S = st.integers(0, 10) | st.integers(0, 4000) | st.integers(0, 200_000)


@settings(max_examples=40, derandomize=True)
@given(st.lists(st.tuples(GAPS_S, st.integers(0, 1 << 40)), max_size=12))
def test_each_step_holds_the_increase_that_was_recorded_during_it(samples):
    history = History(totals(), START_S)
    at_s, total, recorded = START_S, 0, []
    for gap_s, increase in samples:
        at_s, total = at_s + gap_s, total + increase
        history.record(totals(total), at_s)
        recorded.append((at_s, increase))

    history.check()
    for period, (step_s, steps) in zip(history.describe(), RINGS, strict=True):
        assert period.end_at_s - step_s <= at_s < period.end_at_s
        starts_s = range(period.end_at_s - steps * step_s, period.end_at_s, step_s)
        assert period.series["peer_bytes"] == [
            sum(increase for at_s, increase in recorded if start_s <= at_s < start_s + step_s)
            for start_s in starts_s
        ]


def test_a_period_has_only_its_own_evictions():
    history = History(totals(), START_S)
    history.record(totals(evictions=EvictionReport(100, 0, (1, 1))), START_S + 1)
    history.record(totals(evictions=EvictionReport(500, 70, (1, 2, 3))), START_S + 1000)

    history.check()
    minutes, hour, *_ = history.describe()
    assert (minutes.evictions_by_age[:4], hour.evictions_by_age[:4]) == ([0, 1, 3, 0], [1, 2, 3, 0])
    assert [sum(minutes.series[key]) for key in ("evicted_bytes", "refetched_bytes")] == [400, 70]


def test_a_forgotten_file_server_takes_no_bytes_back():
    history = History(totals(), START_S)

    for sample in (totals(a=100, b=10), totals(b=15), totals(a=7, b=15), totals(a=2, b=16)):
        history.record(sample, START_S)

    assert history.recent().counters["file_server_bytes"] == 110 + 5 + 7 + 1


def test_fallbacks_are_summed_by_reason_over_each_period():
    history = History(totals(), START_S)

    history.record(totals(fallbacks={"no_space": 2, "timeout": 0}), START_S)
    history.record(totals(fallbacks={"no_space": 3, "timeout": 0, "stalled": 1}), START_S + 600)

    short, hour, *_ = history.describe()
    assert short.fallbacks == {"no_space": 1, "stalled": 1}
    assert hour.fallbacks == {"no_space": 3, "stalled": 1}
    assert sum(hour.series["fallbacks"]) == 4
