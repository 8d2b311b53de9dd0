import _thread
import itertools
import resource
import threading
import time

import pytest

from swarmcache.system import side_by_side as loops
from swarmcache.system.side_by_side import CALLS_MAX, parallel_map
from tests.support.overlap import Overlap


@pytest.fixture(autouse=True)
def _no_lasting_shortage(monkeypatch):
    monkeypatch.setattr(loops, "_shortage_ends_s", 0.0)


def test_calls_that_wait_overlap_up_to_the_limit_and_keep_their_order():
    overlap, all_there = Overlap(), threading.Barrier(CALLS_MAX, timeout=30)

    def double(number):
        if number:
            all_there.wait()
        overlap.round_trip()
        return 2 * number, threading.get_ident()

    numbers = range(1 + 3 * CALLS_MAX)
    results, threads = zip(*parallel_map(double, numbers), strict=True)

    assert list(results) == [2 * number for number in numbers]
    assert len(set(threads)) == CALLS_MAX


def test_calls_that_do_not_wait_start_no_thread(monkeypatch):
    monkeypatch.setattr(time, "perf_counter", time.thread_time)  # as on an idle machine
    monkeypatch.setattr(_thread, "start_new_thread", lambda *_: pytest.fail("a thread"))

    assert parallel_map(abs, range(10_000)) == list(range(10_000))


def test_calls_that_wait_only_for_a_core_start_no_thread(monkeypatch):
    seconds, preemptions = itertools.count(), itertools.count()
    monkeypatch.setattr(time, "perf_counter", lambda: next(seconds))
    monkeypatch.setattr(loops, "_switches", lambda: (0, next(preemptions)))
    monkeypatch.setattr(_thread, "start_new_thread", lambda *_: pytest.fail("a thread"))

    assert parallel_map(abs, range(100)) == list(range(100))


def test_a_short_wait_after_much_work_on_a_busy_node_starts_no_thread(monkeypatch):
    # After each call: the time, the CPU time, and the numbers of waits and preemptions.
    states = [(0.0, 0.0, 0, 0), (10.0, 1.0, 0, 5), (10.5, 1.0, 1, 5), (10.5, 1.0, 1, 5)]
    monkeypatch.setattr(time, "perf_counter", lambda: states[0][0])
    monkeypatch.setattr(time, "thread_time", lambda: states[0][1])
    monkeypatch.setattr(loops, "_switches", lambda: states[0][2:])
    monkeypatch.setattr(_thread, "start_new_thread", lambda *_: pytest.fail("a thread"))
    states += states[-1:] * 2

    assert len(parallel_map(lambda _: states.pop(0), range(5))) == 5


@pytest.mark.parametrize(("disregarded_s", "expected"), [(1.0, []), (0.5, [1])])
def test_only_the_rest_of_a_disregarded_wait_starts_helpers(monkeypatch, disregarded_s, expected):
    results, started = [], []
    monkeypatch.setattr(time, "perf_counter", lambda: min(len(results), 1))
    monkeypatch.setattr(time, "thread_time", lambda: 0.0)
    monkeypatch.setattr(loops, "_switches", lambda: (0, 0))
    monkeypatch.setattr(loops._Loop, "start_helpers", lambda *_: started.append(len(results)))

    def wait_at_first(number):
        results.append(number)
        loops.disregard_wait(0.0 if number else disregarded_s)

    parallel_map(wait_at_first, range(3))

    assert [count for count in started if count < 3] == expected
    assert threading.get_ident() not in loops._disregarded_s


def test_the_earliest_error_is_raised_when_no_call_is_running():
    begun, ended, later_failed = [], [], threading.Event()

    def fail(number):
        begun.append(number)
        try:
            if number == 7:
                later_failed.set()
            elif number:
                assert later_failed.wait(30)
            time.sleep(0.01)
            if number >= 3:
                raise KeyError(number)
        finally:
            ended.append(number)

    with pytest.raises(KeyError, match=r"^3$"):
        parallel_map(fail, range(1000))

    assert sorted(ended) == sorted(begun)
    assert len(begun) < 2 * CALLS_MAX


def test_without_threads_the_caller_makes_all_calls(monkeypatch):
    def refuse(*_):
        raise RuntimeError("can't start new thread")

    monkeypatch.setattr(_thread, "start_new_thread", refuse)
    overlap = Overlap()

    parallel_map(overlap.round_trip, range(5))

    assert overlap.in_series == 5


def test_nested_loops_share_the_limit_of_the_process(monkeypatch):
    monkeypatch.setattr(loops, "HELPERS_MAX", 4)
    monkeypatch.setattr(loops, "_helpers", set())
    overlap = Overlap()

    parallel_map(lambda _: parallel_map(overlap.round_trip, range(6)), range(6))

    assert overlap.calls.total() == 36
    assert overlap.most <= 2 * (1 + 4)  # Each thread may see the last place free.


def test_helpers_take_little_of_a_limited_address_space(monkeypatch):
    limits = {resource.RLIMIT_AS: 2 << 30, resource.RLIMIT_STACK: 8 << 20}
    limits[resource.RLIMIT_NPROC] = resource.RLIM_INFINITY
    monkeypatch.setattr(resource, "getrlimit", lambda kind: (limits[kind], limits[kind]))
    overlap = Overlap()

    parallel_map(overlap.round_trip, range(20))

    assert overlap.most <= 4


@pytest.mark.parametrize(("processes_max", "threads"), [(256, 2), (1024, 5)])
@pytest.mark.usefixtures("overlapping")
def test_helpers_take_little_of_a_process_limit(monkeypatch, processes_max, threads):
    limits = {resource.RLIMIT_AS: resource.RLIM_INFINITY, resource.RLIMIT_NPROC: processes_max}
    monkeypatch.setattr(resource, "getrlimit", lambda kind: (limits[kind], limits[kind]))
    monkeypatch.setattr(loops, "_helpers", set())
    all_there = threading.Barrier(threads, timeout=30)

    def meet(_):
        all_there.wait()
        return threading.get_ident()

    assert len(set(parallel_map(meet, range(4 * threads)))) == threads


@pytest.mark.usefixtures("overlapping")
def test_after_a_refused_thread_the_helpers_end_and_none_starts_for_a_while(monkeypatch):
    start, started, is_refused = _thread.start_new_thread, [], threading.Event()

    def start_three(*arguments):
        if len(started) == 3:
            raise RuntimeError("can't start new thread")
        started.append(start(*arguments))

    def thread_of_call(_):
        if threading.get_ident() == caller:
            is_refused.set()
        assert is_refused.wait(30)
        time.sleep(0.001)
        return threading.get_ident()

    caller = threading.get_ident()
    monkeypatch.setattr(_thread, "start_new_thread", start_three)

    assert set(parallel_map(thread_of_call, range(30))[4:]) == {caller}
    assert not loops.can_have_helpers()

    later_s = time.monotonic() + loops.SHORTAGE_S
    monkeypatch.setattr(time, "monotonic", lambda: later_s)
    assert loops.can_have_helpers()
