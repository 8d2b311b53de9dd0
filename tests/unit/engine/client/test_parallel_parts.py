"""The parts of a request, side by side."""

import threading
from types import SimpleNamespace

import pytest

from swarmcache.engine.client import threads
from swarmcache.engine.client.parallel_parts import ParallelParts
from swarmcache.engine.client.request import Request
from tests.support.local_daemons import PATIENCE_S
from tests.support.no_threads import refuse_call_threads

PATHS = [b"/a", b"/b", b"/c", b"/d"]


def run(stage, on_progress=None):
    parts = [([index], stage) for index in range(len(PATHS))]
    return list(
        ParallelParts(Request(None, PATHS, None, on_progress), parts, supervises=False).run(2)
    )


@pytest.mark.parametrize("count", [2, 1], ids=["threads", "process limit"])
def test_parts_share_few_threads_and_report_to_the_caller(monkeypatch, count):
    if count == 1:
        refuse_call_threads(monkeypatch)
    together, workers, reports = threading.Barrier(count, timeout=PATIENCE_S), set(), set()

    def stage(part):
        workers.add(threading.get_ident())
        together.wait()
        part.on_progress(SimpleNamespace(index=0))
        return part.paths

    assert run(stage, lambda each: reports.add((each.index, threading.get_ident()))) == PATHS
    assert len(workers) == count
    assert reports == {(index, threading.get_ident()) for index in range(len(PATHS))}


def test_a_call_knows_that_its_branches_await_the_daemon():
    call = threads.CallState()
    arrivals = SimpleNamespace(poll=lambda _: [threading.get_ident() in call.awaiting_daemon])

    assert all(call.run_here(run, lambda _: threads.await_daemon(arrivals, 0)))
