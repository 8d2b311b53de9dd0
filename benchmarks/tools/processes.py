"""What /proc says of a process together with its descendants, and of the whole machine."""

from __future__ import annotations

import os
import re
import time
from collections import defaultdict
from contextlib import suppress
from pathlib import Path

TICK_S = 1 / os.sysconf("SC_CLK_TCK")
# Columns of /proc/PID/stat after the name, and of the first line of /proc/stat; see proc(5).
_PARENT, _ENDED_CHILDREN_TICKS = 1, slice(13, 15)
_BUSY_COLUMNS = (1, 2, 3, 6, 7)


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


def _status(pid: int) -> list[bytes]:
    return Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()
