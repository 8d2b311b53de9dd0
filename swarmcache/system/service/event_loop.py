"""Ways to run work on the event loop: in background tasks, eagerly, or after a timer."""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Callable, Coroutine
from typing import Any, TypeAlias

log = logging.getLogger(__name__)

# The type of ``BackgroundTasks.spawn``.
Spawn: TypeAlias = Callable[[Coroutine[Any, Any, None]], asyncio.Task[None]]


class BackgroundTasks:
    """The tasks of one server. A task that fails is logged under the server's ``name``."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._tasks: set[asyncio.Task[None]] = set()

    def spawn(self, coroutine: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        task = asyncio.create_task(coroutine)
        self._tasks.add(task)
        task.add_done_callback(self._ended)
        return task

    async def end(self) -> None:
        """Cancel all tasks and wait for them."""
        tasks = list(self._tasks)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    def _ended(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and task.exception() is not None:
            log.error("a background task of the %s failed", self._name, exc_info=task.exception())


def run_eagerly(coroutine: Coroutine[asyncio.Future[Any], None, None]) -> None:
    """Start a coroutine now, like an eager task of Python 3.12, and resume it if it has to wait.

    It must handle its errors, and may wait only for futures: no ``sleep(0)``, and no
    ``asyncio.timeout``, which needs a task.
    """
    try:
        awaited = coroutine.send(None)
    except (StopIteration, asyncio.CancelledError):  # another task may cancel a shared future
        return
    awaited.add_done_callback(lambda _: run_eagerly(coroutine))


def timer_delay_s(left_s: float) -> float:
    """The delay for a deadline that is ``left_s`` away: the next whole millisecond.

    uvloop rounds to the nearest one. With 0.4 ms left, a callback that checks its deadline would
    run at once and set the timer again, dozens of times.
    """
    return math.ceil(1000 * left_s) / 1000 if math.isfinite(left_s) else left_s
