"""Waits for a condition, with a deadline."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import TypeVar

START_TIMEOUT_S = 20.0

Value = TypeVar("Value")


def wait_until(
    condition: Callable[[], Value], timeout_s: float, what: str, pause_max_s: float = 0.1
) -> Value:
    """Poll `condition` and return its first true value. Raises TimeoutError, naming `what`.

    The pause is a tenth of the time waited, between 10 ms and `pause_max_s`: asking a daemon or
    Slurm every 10 ms takes a third of a core.
    """
    began_s = time.monotonic()
    while True:
        value = condition()
        if value:
            return value
        waited_s = time.monotonic() - began_s
        if waited_s >= timeout_s:
            raise TimeoutError(f"timed out after {timeout_s:g} s waiting for {what}")
        time.sleep(max(0.01, min(waited_s / 10, pause_max_s)))
