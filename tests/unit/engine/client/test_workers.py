"""The thread pool, and its division of work into tasks."""

import threading

import pytest

from swarmcache.engine.client.workers import TaskGroup, Workers
from tests.support.local_daemons import PATIENCE_S
from tests.support.no_threads import refuse_call_threads


@pytest.mark.parametrize(
    ("threads", "count", "size"), [(32, 1024, 8), (2, 1001, 125), (2, 10_000, 256), (2, 3, 3)]
)
def test_tasks_grow_only_while_each_thread_gets_several(threads, count, size):
    items = list(range(count))

    batches = list(Workers(threads).batches(items, 8))

    assert [item for batch in batches for item in batch] == items
    assert max(map(len, batches)) == size


def test_join_waits_for_all_queued_tasks():
    workers, together, done = Workers(3), threading.Barrier(3, timeout=PATIENCE_S), []
    for _ in range(9):
        workers.submit(lambda: done.append(together.wait()))

    workers.join()

    assert sorted(done) == [0, 0, 0, 1, 1, 1, 2, 2, 2]


def test_join_abandons_a_hung_task_at_its_timeout():
    workers, ended = Workers(1), threading.Event()
    workers.submit(lambda: ended.wait(PATIENCE_S) or ended.set())

    workers.join(0.01)

    assert not ended.is_set()
    ended.set()
    workers.join()


def test_at_the_process_limit_the_waiting_thread_runs_the_tasks(monkeypatch):
    refuse_call_threads(monkeypatch)
    group, threads = TaskGroup(Workers(3)), []
    group.submit(lambda: threads.append(threading.get_ident()))

    group.wait()

    assert threads == [threading.get_ident()]
