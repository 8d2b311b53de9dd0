"""Runs a coroutine without a task, for work that almost never waits."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from typing import Any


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
