"""The circuit breaker for a hung disk."""

from __future__ import annotations

import threading

import pytest

from swarmcache.errors import DiskHangs
from swarmcache.system.files.disk_gate import DiskGate
from swarmcache.system.service.executor import ThreadPool

DEADLINE_S = 10.0


def test_a_hung_disk_blocks_neither_its_callers_nor_the_thread_pool() -> None:
    gate, begun, answers = DiskGate(), threading.Event(), threading.Event()

    def use_disk() -> None:
        with gate.visit():
            begun.set()
            assert answers.wait(DEADLINE_S)
        left.set()

    left = threading.Event()
    pool = ThreadPool(1)
    hanging = pool.submit(use_disk)
    assert begun.wait(DEADLINE_S)
    gate.shut_out("no answer")

    with pytest.raises(DiskHangs, match="no answer"):
        hanging.result(DEADLINE_S)
    with pytest.raises(DiskHangs, match="no answer"), gate.visit():
        pass
    assert pool.submit(lambda: "another disk").result(DEADLINE_S) == "another disk"
    pool.shutdown()
    assert not gate.empty

    answers.set()
    assert left.wait(DEADLINE_S)
    gate.open()
    with gate.visit():
        assert not gate.shut
