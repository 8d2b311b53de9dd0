"""The monotonic clock of the tracker and the daemons."""

from __future__ import annotations

import os
import time

from swarmcache.system.linux import CLOCK_BOOTTIME


def now_s() -> float:
    """Seconds since boot. Unlike ``time.monotonic`` it includes suspended time, so a lease expires
    even while its holder sleeps. Setting the system time does not affect it."""
    return time.clock_gettime(CLOCK_BOOTTIME)


def booted_ns() -> int:
    """When this machine started, on the wall clock."""
    return time.time_ns() - time.clock_gettime_ns(CLOCK_BOOTTIME)


def boot_uuid() -> str:
    """The kernel's boot id as text, or a new random one on each call if it is unavailable."""
    try:
        with open("/proc/sys/kernel/random/boot_id") as file:
            return file.read().strip()
    except OSError:
        return os.urandom(16).hex()


def boot_id() -> bytes:
    """``boot_uuid`` as 16 bytes."""
    return bytes.fromhex(boot_uuid().replace("-", ""))
