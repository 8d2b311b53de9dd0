"""The state machine driver: each event from the loop or a thread arrives once, in order."""

from __future__ import annotations

import asyncio
import itertools
import threading

import pytest

from swarmcache.system.clock import now_s
from swarmcache.system.service import driver as machine_shell
from swarmcache.system.service.driver import Driver

THREADS = 4
EVENTS = 500
DEADLINE_S = 20.0


class Recorder:
    """A state machine that records its events and has no effects."""

    def __init__(self) -> None:
        self.events: list[tuple[int, int]] = []
        self.all_there = asyncio.Event()

    def handle(self, event: tuple[int, int], now_s: float) -> list[None]:
        self.events.append(event)
        if len(self.events) == THREADS * EVENTS:
            self.all_there.set()
        return []

    def wake_at_s(self) -> float | None:
        return None


async def test_events_from_threads_arrive_once_and_in_order() -> None:
    machine = Recorder()
    driver: Driver[tuple[int, int], None] = Driver(machine, lambda _: None, (-1, -1))

    def tell(thread: int) -> None:
        for event in range(EVENTS):
            driver.handle_from_thread((thread, event))

    threads = [threading.Thread(target=tell, args=(number,)) for number in range(THREADS)]
    for thread in threads:
        thread.start()
    await asyncio.wait_for(machine.all_there.wait(), 60)
    for thread in threads:
        thread.join()

    assert len(machine.events) == THREADS * EVENTS
    for number in range(THREADS):
        assert [e for t, e in machine.events if t == number] == list(range(EVENTS))


async def test_events_from_threads_are_batched() -> None:
    machine = Recorder()
    driver: Driver[tuple[int, int], None] = Driver(machine, lambda _: None, (-1, -1))
    loop = asyncio.get_running_loop()
    turns: list[float] = []
    drain_inbox = driver._drain_inbox

    def counted() -> None:
        turns.append(loop.time())
        drain_inbox()

    driver._drain_inbox = counted  # type: ignore[method-assign]

    def tell() -> None:
        for event in range(THREADS * EVENTS):
            driver.handle_from_thread((0, event))

    await asyncio.gather(asyncio.to_thread(tell), machine.all_there.wait())

    pauses_s = [after - before for before, after in itertools.pairwise(turns)]
    assert all(pause_s > 0.0005 for pause_s in pauses_s)


class Script:
    """A state machine whose events name their effects, and which sets its timer after each."""

    def __init__(self) -> None:
        self.events: list[str] = []
        self.timer_at_s: float | None = None
        self.timer_came = asyncio.Event()

    def handle(self, event: str, now_s: float) -> list[str]:
        self.events.append(event)
        if event == "timer":
            self.timer_at_s = None
            self.timer_came.set()
            return []
        self.timer_at_s = self.timer_at_s or now_s
        assert event != "fail", "as it was told"
        return event.split() if " " in event else []

    def wake_at_s(self) -> float | None:
        return self.timer_at_s


async def test_failing_effect_does_not_affect_other_effects_or_the_timer(
    caplog: pytest.LogCaptureFixture,
) -> None:
    carried_out: list[str] = []

    def carry_out(effect: str) -> None:
        if effect == "impossible":
            raise OSError("cannot do it")
        carried_out.append(effect)

    machine = Script()
    driver = Driver(machine, carry_out, "timer")

    driver.handle("one impossible two")

    assert carried_out == ["one", "two"]
    await asyncio.wait_for(machine.timer_came.wait(), DEADLINE_S)
    (said,) = caplog.records
    assert said.exc_info is not None and "cannot do it" in str(said.exc_info[1])


async def test_failing_event_does_not_affect_other_events_or_the_timer(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(machine_shell, "FAILED_PAUSE_S", 0.1)
    machine = Script()

    def carry_out(effect: str) -> None:
        driver.handle(effect)

    driver = Driver(machine, carry_out, "timer")

    began_s = now_s()
    with pytest.raises(AssertionError, match="as it was told"):
        driver.handle("fail behind")
    assert machine.events == ["fail behind", "fail"]
    await asyncio.wait_for(machine.timer_came.wait(), DEADLINE_S)

    assert machine.events == ["fail behind", "fail", "behind", "timer"]
    assert now_s() - began_s >= 0.1


def test_the_timer_does_not_spin_before_a_deadline():
    uvloop = pytest.importorskip("uvloop")

    class Periodic:
        at_s = wake_ups = deadlines = 0

        def wake_at_s(self):
            return self.at_s if self.deadlines < 50 else None

        def handle(self, event, now_s):
            self.wake_ups += 1
            if now_s >= self.at_s:
                self.at_s = now_s + 0.0014
                self.deadlines += 1
            return ["done"] if self.deadlines == 50 else []

    async def run():
        done = asyncio.Event()
        Driver(machine, lambda _: done.set(), None).handle(None)
        await done.wait()

    machine = Periodic()
    uvloop.run(run())

    assert machine.wake_ups <= 3 * machine.deadlines
