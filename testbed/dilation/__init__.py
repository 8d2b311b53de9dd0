"""Time dilation, which gives each emulated host a core of its own on a small machine.

    with dilated(8) as dilation, Box(16, directory=directory, dilation=dilation) as box:
        ...                                 # set up, with all cores
        with dilation.own_cores():
            ...                             # measure, and divide real durations by 8

On the hosts, time passes ``factor`` times slower (``slow_clock.c``), and each host gets
``1 / factor`` of a core (``cpu_groups.py``): one second of CPU time in each of its seconds. A
cluster slows its own links. The calling process stays in real time, and so does every wall clock.
"""

from __future__ import annotations

import math
import os
import shlex
import subprocess
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from testbed.dilation.cpu_groups import PERIOD_MAX_US, QUOTA_US, CpuGroups, temporary_groups

FACTOR_MAX = PERIOD_MAX_US // QUOTA_US
# Of this machine's cores, if all hosts are busy. The rest is for the links and the measurement.
HOSTS_SHARE = 0.75
_LIBRARY = "slow_clock.so"


class DilationUnavailable(Exception):
    """This machine cannot dilate time; the message says why."""


class Dilation:
    """The time of one cluster. This base class is real time, in which hosts share all cores."""

    factor = 1

    def monotonic_s(self) -> float:
        """What ``time.monotonic`` returns on the hosts."""
        return time.monotonic() / self.factor

    def mount_lines(self) -> list[str]:
        """Shell lines for a new mount namespace, after which its programs run in this time."""
        return []

    def add_host(self, name: str, *, is_limited: bool = True) -> list[str]:
        """Register a host. Returns the words that must precede each of its commands."""
        return []

    @contextmanager
    def own_cores(self) -> Iterator[None]:
        """A block in which each host has one core. Outside it, hosts work as fast as they can."""
        yield

    def counted_cpu_s(self) -> float:
        """The CPU time in the hosts' control groups, of which real time has none."""
        return 0.0


REAL_TIME = Dilation()


class _SlowTime(Dilation):
    """A factor above 1. ``etc`` has the files that each host gets in its /etc."""

    def __init__(self, factor: int, etc: Path, groups: CpuGroups) -> None:
        self.factor = factor
        self._etc, self._groups = etc, groups
        self._limited_hosts: list[str] = []

    def mount_lines(self) -> list[str]:
        return [
            # Unlike LD_PRELOAD, /etc/ld.so.preload also reaches a child with a new environment.
            f"mount -t overlay -o lowerdir={shlex.quote(str(self._etc))}:/etc dilation /etc",
            # A program that saw its quota would start fewer workers than in real time.
            "mount -t tmpfs -o ro hidden /sys/fs/cgroup",
        ]

    def add_host(self, name: str, *, is_limited: bool = True) -> list[str]:
        if is_limited:
            self._limited_hosts.append(name)
        return self._groups.add(name)

    @contextmanager
    def own_cores(self) -> Iterator[None]:
        with ExitStack() as limits:
            for name in self._limited_hosts:
                self._groups.limit(name, self.factor)
                limits.callback(self._groups.lift_limit, name)
            yield

    def counted_cpu_s(self) -> float:
        return self._groups.cpu_s()


def factor_for(nodes: int) -> int:
    """The factor at which this machine carries so many busy nodes and a server; at least 2."""
    cores = HOSTS_SHARE * len(os.sched_getaffinity(0))
    return max(2, math.ceil((nodes + 1) / cores))


@contextmanager
def dilated(factor: int) -> Iterator[Dilation]:
    """The time for one cluster, which must end within the block. Raises DilationUnavailable.

    The factor 1 is real time, which needs nothing of the machine.
    """
    assert 1 <= factor <= FACTOR_MAX, factor
    if factor == 1:
        yield REAL_TIME
        return

    with ExitStack() as stack:
        try:
            groups = stack.enter_context(temporary_groups())
        except OSError as error:
            raise DilationUnavailable(f"time dilation cannot make its cgroups: {error}") from error

        etc = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="swarmcache-dilation-")))
        _fill_etc(etc, factor)

        dilation = _SlowTime(factor, etc, groups)
        script = "\n".join(dilation.mount_lines())
        _attempt("make its mounts", ["unshare", "--mount", "sh", "-euc", script])
        yield dilation


def compile_slow_clock(directory: Path, factor: int) -> Path:
    """Build the library that slows a process's clocks. Raises DilationUnavailable."""
    library = directory / _LIBRARY
    source = Path(__file__).with_name("slow_clock.c")
    compiler = ["cc", "-O2", "-shared", "-fPIC", "-U_FORTIFY_SOURCE", f"-DFACTOR={factor}"]
    _attempt("compile its library", [*compiler, "-o", str(library), str(source), "-ldl"])
    return library


def _fill_etc(etc: Path, factor: int) -> None:
    compile_slow_clock(etc, factor)
    (etc / "ld.so.preload").write_text(f"/etc/{_LIBRARY}\n")

    for path in (etc, *etc.iterdir()):
        path.chmod(0o755)


def _attempt(what: str, command: list[str]) -> None:
    try:
        subprocess.run(command, check=True)
    except (OSError, subprocess.CalledProcessError) as error:
        raise DilationUnavailable(f"time dilation cannot {what}: {error}") from error
