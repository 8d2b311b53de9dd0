"""The thread of a call, and its reuse by the next call."""

import _thread
import os
import threading
import weakref

import pytest

from swarmcache.engine.client import threads
from swarmcache.engine.client.threads import TimedOut, await_exiting_threads, call
from testbed.box import wait_until


def thread_of_a_call():
    return call(lambda _: _thread.get_native_id(), [], 60)


def is_alive(thread):
    return os.path.exists(f"/proc/self/task/{thread}")


def wait_until_idle():
    wait_until(lambda: threads._idle, 30, "an idle thread")


@pytest.fixture
def patient(monkeypatch):
    """An idle thread waits until it is told to end."""
    await_exiting_threads()
    monkeypatch.setattr(threads, "IDLE_S", 60)
    monkeypatch.setattr(threads, "POLL_S", 60)
    yield
    monkeypatch.undo()
    await_exiting_threads()


def test_the_next_call_takes_over_the_thread_and_a_fork_ends_it(patient):
    first = thread_of_a_call()
    wait_until_idle()
    assert thread_of_a_call() == first
    wait_until_idle()

    await_exiting_threads()

    assert not is_alive(first)


def test_an_idle_thread_ends_by_itself_and_gets_no_more_work():
    first = thread_of_a_call()
    wait_until(lambda: not is_alive(first), 30, "the end of the thread")

    assert thread_of_a_call() != first


def test_an_idle_thread_keeps_nothing_of_its_call_alive(patient):
    thread_of_a_call()
    wait_until_idle()
    argument = threading.Event()
    alive = weakref.ref(argument)

    call(lambda _, kept=argument: kept, [], 60)
    del argument
    wait_until_idle()

    assert alive() is None


def test_a_stuck_thread_delays_no_later_call(monkeypatch):
    monkeypatch.setattr(threads, "GRACE_S", 0)
    answers = threading.Event()
    thread_of_a_call()
    try:
        with pytest.raises(TimedOut):
            call(lambda _: answers.wait(), [], 0)

        assert thread_of_a_call() != _thread.get_native_id()
    finally:
        answers.set()


@pytest.mark.parametrize("idle_s", [0, 0.00002])
def test_each_call_runs_once_if_it_comes_as_the_wait_ends(idle_s, monkeypatch):
    monkeypatch.setattr(threads, "IDLE_S", idle_s)
    ran = []

    for number in range(1000):
        call(lambda _, it=number: ran.append(it), [], 60)

    assert ran == list(range(1000))
