"""Bulkheads and the thread pools that use them."""

from __future__ import annotations

import threading
import time
import weakref
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import Future, wait
from typing import TypeAlias

import pytest
from hypothesis import given
from hypothesis import strategies as st

from swarmcache.errors import NoThread
from swarmcache.system.logic.bulkheads import Bulkheads
from swarmcache.system.service import executor
from swarmcache.system.service.executor import BulkheadPool, Call, current_call

OWNER_MAX, PLACE_MAX = 3, 2
DEADLINE_S = 10.0
PLACES = ("x", "y", None)

Turn: TypeAlias = tuple[str, str | None, int]


@pytest.mark.slow
@given(st.data())
def test_a_call_waits_for_calls_of_its_own_owner_only(data: st.DataObject) -> None:
    bulkheads: Bulkheads[Turn] = Bulkheads(OWNER_MAX, PLACE_MAX)
    running: list[Turn] = []
    begun: list[Turn] = []
    count = data.draw(st.integers(0, 30))
    for number in range(count):
        call = (data.draw(st.sampled_from("ab")), data.draw(st.sampled_from(PLACES)), number)
        of_owner = [each for each in running if each[0] == call[0]]
        if bulkheads.add(call[0], call[1], call):
            running.append(call)
            begun.append(call)
        else:
            at_place = [each for each in of_owner if each[1] == call[1]]
            assert len(of_owner) == OWNER_MAX or len(at_place) == PLACE_MAX
        ends = data.draw(st.booleans())
        if running and ends:
            end(bulkheads, running, begun, data.draw(st.integers(0, len(running) - 1)))
        bulkheads.check()
    while running:
        end(bulkheads, running, begun, 0)

    assert len(begun) == count, "a call was forgotten"
    assert not bulkheads.pending("a")
    for owner in "ab":
        for place in PLACES:
            in_turn = [number for *where, number in begun if where == [owner, place]]
            assert in_turn == sorted(in_turn)


def end(bulkheads: Bulkheads[Turn], running: list[Turn], begun: list[Turn], at: int) -> None:
    owner, place, _ = running.pop(at)
    following = bulkheads.ended(owner, place)
    if following is not None:
        running.append(following)
        begun.append(following)
    bulkheads.check()
    counts = Counter(each[0] for each in running)
    assert all(count <= OWNER_MAX for count in counts.values())


def test_places_take_turns() -> None:
    bulkheads: Bulkheads[str] = Bulkheads(1, 1)
    assert bulkheads.add("a", "x", "x0")
    for call in ("x1", "x2", "y1", "y2"):
        assert not bulkheads.add("a", call[0], call)
    assert bulkheads.pending("a") == 5

    order = [bulkheads.ended("a", place) for place in "xxyxy"]

    assert order == ["x1", "y1", "x2", "y2", None]


class Hangs:
    """A function that blocks until it is released."""

    def __init__(self) -> None:
        self.begun = threading.Semaphore(0)
        self.may_end = threading.Event()

    def __call__(self) -> None:
        self.begun.release()
        assert self.may_end.wait(DEADLINE_S)


@pytest.fixture
def hangs() -> Iterator[Hangs]:
    hangs = Hangs()
    yield hangs
    hangs.may_end.set()


@pytest.fixture
def threads() -> Iterator[BulkheadPool]:
    threads = BulkheadPool("test", OWNER_MAX, PLACE_MAX)
    yield threads
    threads.close()


def begin(threads: BulkheadPool, hangs: Hangs, count: int) -> list[Future[None]]:
    """Fill one place of user 1 with hung calls."""
    futures = [threads.submit(1, "hung", hangs) for _ in range(count)]
    for _ in range(min(count, PLACE_MAX)):
        assert hangs.begun.acquire(timeout=DEADLINE_S)
    return futures


def test_hung_calls_block_neither_other_owners_nor_other_places(
    threads: BulkheadPool, hangs: Hangs
) -> None:
    hanging = begin(threads, hangs, 5)
    assert threads.pending(1) == 5

    assert threads.submit(2, "hung", lambda: "another").result(DEADLINE_S) == "another"
    assert threads.submit(1, "sound", lambda: "elsewhere").result(DEADLINE_S) == "elsewhere"
    assert not any(future.done() for future in hanging)

    hangs.may_end.set()
    for future in hanging:
        future.result(DEADLINE_S)


def test_exception_reaches_the_caller(threads: BulkheadPool) -> None:
    def fail() -> None:
        raise ValueError("wrong")

    with pytest.raises(ValueError, match="wrong"):
        threads.submit(1, None, fail).result(DEADLINE_S)
    assert threads.submit(1, None, lambda: 1).result(DEADLINE_S) == 1


async def test_a_call_for_which_there_is_no_thread_is_not_counted_as_running(
    threads: BulkheadPool, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(thread: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    with monkeypatch.context() as scarce:
        scarce.setattr(threading.Thread, "start", refuse)
        for _ in range(PLACE_MAX):
            with pytest.raises(NoThread, match="can't start new thread"):
                threads.submit(1, "x", lambda: "never")
        with pytest.raises(NoThread):
            await threads.run(1, "y", lambda: "never")

    assert not threads.pending(1)
    assert threads.submit(1, "x", lambda: "afterwards").result(DEADLINE_S) == "afterwards"


async def test_a_result_can_be_awaited(threads: BulkheadPool) -> None:
    add: Callable[[int, int], int] = int.__add__
    assert await threads.run(1, None, add, 2, 3) == 5


def test_cancelled_call_is_skipped(threads: BulkheadPool, hangs: Hangs) -> None:
    *_, cancelled, last = begin(threads, hangs, PLACE_MAX + 2)
    assert cancelled.cancel()

    hangs.may_end.set()
    last.result(DEADLINE_S)
    assert hangs.begun.acquire(timeout=DEADLINE_S), "the last one has run"
    assert not hangs.begun.acquire(blocking=False), "and the cancelled one has not"


def test_close_waits_for_running_calls_and_cancels_waiting_ones(hangs: Hangs) -> None:
    threads = BulkheadPool("test", OWNER_MAX, PLACE_MAX)
    *running, waiting = begin(threads, hangs, PLACE_MAX + 1)
    waiting.add_done_callback(lambda _: hangs.may_end.set())
    closing = threading.Thread(target=threads.close)
    closing.start()

    for future in running:
        future.result(DEADLINE_S)
    closing.join(DEADLINE_S)
    assert waiting.cancelled()
    assert threads.submit(1, None, lambda: 1).cancelled()


def test_close_does_not_wait_for_hung_calls(hangs: Hangs, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("swarmcache.system.service.executor.CLOSE_S", 0.01)
    threads = BulkheadPool("test", OWNER_MAX, PLACE_MAX)
    (future,) = begin(threads, hangs, 1)

    threads.close()

    assert not future.done()


def test_idle_thread_keeps_no_reference_to_its_call(
    threads: BulkheadPool,
) -> None:
    let_go = threading.Event()
    result = threads.submit(1, "sound", lambda: {"much"}).result(DEADLINE_S)
    weakref.finalize(result, let_go.set)
    del result
    assert let_go.wait(DEADLINE_S)


def test_abandoned_call_fails_and_its_thread_is_replaced(
    threads: BulkheadPool, hangs: Hangs
) -> None:
    at_work: list[Call | None] = []

    def hang() -> None:
        at_work.append(current_call())
        hangs()

    hanging = [threads.submit(1, "hung", hang) for _ in range(PLACE_MAX)]
    for _ in hanging:
        assert hangs.begun.acquire(timeout=DEADLINE_S)
    waiting = threads.submit(1, "hung", lambda: "its turn")

    for call in at_work:
        assert call is not None
        call.abandon(TimeoutError("no answer"))

    assert waiting.result(DEADLINE_S) == "its turn"
    for future in hanging:
        with pytest.raises(TimeoutError, match="no answer"):
            future.result(DEADLINE_S)
    threads.close()  # does not wait for abandoned calls either
    assert current_call() is None


def test_call_waits_for_its_owners_threads_at_the_thread_limit(
    threads: BulkheadPool, hangs: Hangs, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(thread: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    begin(threads, hangs, 1)
    with monkeypatch.context() as scarce:
        scarce.setattr(threading.Thread, "start", refuse)
        waiting = threads.submit(1, "sound", lambda: "its turn")
        with pytest.raises(NoThread):
            threads.submit(2, "sound", lambda: "never")
    hangs.may_end.set()

    assert waiting.result(DEADLINE_S) == "its turn"


def test_surplus_threads_end_although_single_calls_keep_coming(hangs, monkeypatch):
    monkeypatch.setattr(executor, "IDLE_S", 0.05)
    pool = BulkheadPool("surplus", 8, 8)
    burst = [pool.submit(1, None, hangs) for _ in range(8)]
    started = [thread for thread in threading.enumerate() if thread.name == "surplus"]
    assert len(started) == 8
    hangs.may_end.set()
    wait(burst)

    deadline_s = time.monotonic() + DEADLINE_S
    while sum(thread.is_alive() for thread in started) > 2:
        assert time.monotonic() < deadline_s
        pool.submit(1, None, time.sleep, 0.001).result(DEADLINE_S)
    pool.close()


def test_the_last_idle_thread_stays(monkeypatch):
    monkeypatch.setattr(executor, "IDLE_S", 0.001)
    pool = BulkheadPool("last", 1, 1)
    thread = pool.submit(1, None, threading.current_thread).result(DEADLINE_S)

    thread.join(0.05)

    assert pool.submit(1, None, threading.current_thread).result(DEADLINE_S) is thread
    pool.close()
    thread.join(DEADLINE_S)
    assert not thread.is_alive()
