"""Lets a test start the periodic work of a real daemon, and wait for its end.

A *round* is one pass of each loop that otherwise pauses for seconds: repairs, eviction, and the
clean-up after jobs. Between rounds that work stays undone, however slow the machine is.
"""

import asyncio
import math
import os
import time
from pathlib import Path

from swarmcache.engine.daemon.upkeep import maintenance
from testbed.box import wait_until
from tests.support.local_daemons import PATIENCE_S
from tests.support.tight_disk import replace

PAUSES = ("DISK_STATUS_S", "KEEP_LIMITS_S", "WATCH_JOBS_S")
POLL_S = 0.01


class _UntilNextRound(float):
    """The length of a pause that a round ends."""


class BackgroundRounds:
    """The test and the daemon each have one. They count rounds in the sizes of two files."""

    def __init__(self, directory):
        self._started = Path(directory, "rounds-started")
        self._finished = Path(directory, "rounds-finished")
        self._started.touch()
        self._finished.touch()

    def start(self):
        os.truncate(self._started, self._started.stat().st_size + 1)

    def wait(self):
        """Wait for the round that was started last. Downloads that it has begun may go on."""
        number = self._started.stat().st_size
        wait_until(lambda: self._finished.stat().st_size >= number, PATIENCE_S, "periodic work")

    # --- in the daemon's process ----------------------------------------------------------------

    def attach(self, pause_max_s=None):
        """``pause_max_s``: after this time a loop goes on without a round."""
        self._real_sleep, asyncio.sleep = asyncio.sleep, self._sleep
        self._working_on, self._done = {}, {}  # a round's number, by the task of each loop
        for name in PAUSES:
            replace(maintenance, name, _UntilNextRound(pause_max_s or math.inf))
        replace(maintenance, "WATCH_JOBS_PAUSE_FACTOR", 0)

    async def _sleep(self, delay_s, result=None):
        task = asyncio.current_task()
        if not isinstance(delay_s, _UntilNextRound):
            if task in self._done:  # it has taken such a pause only after an error
                del self._done[task]
                self._report()
            return await self._real_sleep(delay_s, result)

        self._done[task] = self._working_on.get(task, 0)
        self._report()

        end_s = time.monotonic() + delay_s
        while self._started.stat().st_size == self._done[task] and time.monotonic() < end_s:
            await self._real_sleep(POLL_S)
        self._working_on[task] = self._started.stat().st_size
        return result

    def _report(self):
        os.truncate(self._finished, min(self._done.values(), default=0))
