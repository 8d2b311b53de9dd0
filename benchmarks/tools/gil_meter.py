"""Measures the serial time of Python processes: the CPU time that further cores could not share.

That is the time with the GIL, or the time of the busiest thread if it is longer. CPython signals
one condition variable when it takes the GIL, and another when it drops it. A preloaded library
(``gil_meter.c``) reads the thread's CPU clock at both, so waiting for a core does not count. It
learns the two variables by calling the public functions that drop and take the GIL, and the result
is checked against a program whose serial time is known.

The processes share one core, and do not preempt each other at a wake-up, which makes the figures
repeatable. They are told of 64 cores, so that their pools have the size for a large node.
With a ``dilation``, their clocks run that many times slower. They then choose the spans and reads
of fast hardware, and their timers weigh as little as there. CPU time is not affected.

Limits of the method:

- It needs a CPython with a GIL that is linked to glibc. Any other fails the check.
- It misses threads that never take the GIL, and what a thread does after it last dropped the GIL.
- It leaves out latency, locks in the kernel, memory bandwidth and the time to hand the GIL to
  another core. So the inverse of a serial time is an upper bound of the rate.
- Reading the clock cools the CPU's caches, and so does other work on the machine. Compare only
  figures of one run.
"""

from __future__ import annotations

import os
import struct
import subprocess
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import zip_longest
from pathlib import Path
from unittest import mock

from benchmarks.tools.report import Skipped
from testbed.dilation import compile_slow_clock

ERROR_MAX = 0.2  # of the check

_CALIBRATION = "import ctypes; ctypes.PyDLL(None).meter_calibrate()"
# A loop that needs the GIL, and then a hash that does not. Prints the CPU time of the first.
_CHECK = """
import hashlib, os, time
for _ in range(3_000_000): pass
print(os.getpid(), time.process_time())
hashlib.pbkdf2_hmac("sha1", b"", b"", 400_000)
"""
_HEADER = struct.Struct("4q")  # see ``struct record``


@dataclass(frozen=True, slots=True)
class Usage:
    """The CPU time of one process: with the GIL, and in each thread. ``drops``: of the GIL."""

    parent: int
    gil_s: float
    drops: int
    threads_s: tuple[float, ...]

    @property
    def serial_s(self) -> float:
        return max([self.gil_s, *self.threads_s])

    def since(self, earlier: Usage) -> Usage:
        pairs = zip_longest(self.threads_s, earlier.threads_s, fillvalue=0.0)
        threads_s = tuple(now_s - before_s for now_s, before_s in pairs)
        return Usage(self.parent, self.gil_s - earlier.gil_s, self.drops - earlier.drops, threads_s)


def serial_s(usages: Mapping[int, Usage], pid: int) -> float:
    """The serial time of the busiest among a process and its descendants."""
    children = [child for child, usage in usages.items() if usage.parent == pid]
    return max([usages[pid].serial_s, *(serial_s(usages, child) for child in children)])


class GilMeter:
    """The meter for one interpreter. ``directory`` must allow programs.

    Raises Skipped or DilationUnavailable.
    """

    def __init__(self, directory: Path, python: Path, dilation: int = 1) -> None:
        self.dilation = dilation
        self._library = directory / "gil_meter.so"
        self._preload = str(self._library)
        if dilation > 1:
            self._preload += f":{compile_slow_clock(directory, dilation)}"

        self._records = directory / "records"
        self._records.mkdir()
        self._python = python

        self._build(taken=0, dropped=0)
        taken, dropped = map(int, self._run(_CALIBRATION))
        self._build(taken, dropped)

        pid, loop_s = self._run(_CHECK)
        measured_s = self.usages()[int(pid)].gil_s
        if abs(measured_s / float(loop_s) - 1) > ERROR_MAX:
            raise Skipped(f"the meter does not work with {python}: {measured_s} s for {loop_s} s")

    @contextmanager
    def applied(self) -> Iterator[None]:
        """Measure the processes that this thread starts in the block."""
        cores, policy = os.sched_getaffinity(0), os.sched_getscheduler(0)
        os.sched_setaffinity(0, [max(cores)])
        os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
        try:
            with mock.patch.dict(os.environ, LD_PRELOAD=self._preload):
                yield
        finally:
            os.sched_setscheduler(0, policy, os.sched_param(0))
            os.sched_setaffinity(0, cores)

    def usages(self, since: Mapping[int, Usage] | None = None) -> dict[int, Usage]:
        """The usage of each process, also of those that have ended, by process id."""
        usages = {}
        for file in self._records.iterdir():
            record = file.read_bytes()
            if record:  # or else the process is just starting
                usages[int(file.name)] = _parse(record)

        for pid, earlier in (since or {}).items():
            usages[pid] = usages[pid].since(earlier)
        return usages

    def _build(self, taken: int, dropped: int) -> None:
        macros = {
            "RECORDS": f'"{self._records}"',
            "PRELOAD": f'"LD_PRELOAD={self._preload}"',
            "TAKEN": f"{taken}L",
            "DROPPED": f"{dropped}L",
        }
        words = ["cc", "-O2", "-shared", "-fPIC", "-o", str(self._library)]
        words += [f"-D{name}={value}" for name, value in macros.items()]
        try:
            subprocess.run([*words, Path(__file__).with_suffix(".c"), "-ldl"], check=True)
        except FileNotFoundError as error:
            raise Skipped("not installed: cc") from error

    def _run(self, program: str) -> list[str]:
        with self.applied():
            return subprocess.check_output([self._python, "-IS", "-c", program], text=True).split()


def _parse(record: bytes) -> Usage:
    parent, gil_ns, drops, threads = _HEADER.unpack_from(record)
    threads_ns = memoryview(record)[_HEADER.size :].cast("q")[:threads]
    return Usage(parent, gil_ns / 1e9, drops, tuple(each / 1e9 for each in threads_ns))
