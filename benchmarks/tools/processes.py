"""What /proc says of a process together with its descendants, and of the whole machine."""

from __future__ import annotations

import ctypes
import os
import re
import resource
import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

TICK_S = 1 / os.sysconf("SC_CLK_TCK")
# Columns of /proc/PID/stat after the name, and of the first line of /proc/stat; see proc(5).
_PARENT, _ENDED_CHILDREN_TICKS = 1, slice(13, 15)
_BUSY_COLUMNS = (1, 2, 3, 6, 7)
_PR_SET_CHILD_SUBREAPER = 36


def descendants(pid: int) -> list[int]:
    """The children of a process, their children, and so on."""
    children = defaultdict(list)
    for each in map(int, filter(str.isdigit, os.listdir("/proc"))):
        with suppress(OSError):  # it has ended
            children[int(_status(each)[_PARENT])].append(each)

    found = list(children[pid])
    for each in found:
        found += children[each]
    return found


def family_cpu_s(pid: int) -> float:
    """The CPU time of a running process and its descendants, also those that have ended."""
    total_s = _cpu_s(pid)
    for each in descendants(pid):
        with suppress(OSError):
            total_s += _cpu_s(each)
    return total_s


def children_cpu_s() -> float:
    """The CPU time of the child processes that have ended."""
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def descendants_cpu_s() -> float:
    """The CPU time of this process's descendants, also those that have ended."""
    total_s = children_cpu_s()
    for each in descendants(os.getpid()):
        with suppress(OSError):
            total_s += _cpu_s(each)
    return total_s


def descendants_read_bytes() -> int:
    """What this process's descendants have read by system calls, also those that have ended."""
    running = descendants(os.getpid())
    own_bytes = sum(map(_read_bytes, Path("/proc/self/task").iterdir()))
    return sum(_read_bytes(Path(f"/proc/{each}")) for each in ["self", *running]) - own_bytes


@contextmanager
def adopting_orphans() -> Iterator[None]:
    """In this block, a process that outlives its parent stays a descendant of this process."""
    prctl = ctypes.CDLL(None).prctl
    prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    try:
        yield
    finally:
        prctl(_PR_SET_CHILD_SUBREAPER, 0, 0, 0, 0)


def family_memory_bytes(pid: int) -> int:
    """The proportional set size of a process and its descendants: shared pages count once."""
    total_kib = 0
    for each in [pid, *descendants(pid)]:
        with suppress(OSError):
            totals = Path(f"/proc/{each}/smaps_rollup").read_text()
            total_kib += sum(map(int, re.findall(r"^Pss: +(\d+)", totals, re.M)))
    return total_kib * 1024


def others_cpu_s() -> float:
    """The CPU time of the whole machine but this process, in steps of a clock tick."""
    columns = Path("/proc/stat").read_text().partition("\n")[0].split()
    return sum(int(columns[index]) for index in _BUSY_COLUMNS) * TICK_S - time.process_time()


def _cpu_s(pid: int) -> float:
    own_s = time.clock_gettime((~pid << 3) | 2)  # the id that clock_getcpuclockid(3) returns
    return own_s + sum(map(int, _status(pid)[_ENDED_CHILDREN_TICKS])) * TICK_S


def _read_bytes(task: Path) -> int:
    try:
        return int((task / "io").read_text().split()[1])
    except OSError:  # it has ended
        return 0


def _status(pid: int) -> list[bytes]:
    return Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()
