"""Decides which files ``cp --update`` skips, from the status of source and destination alone."""

from __future__ import annotations

import math
import os
import stat

from swarmcache.client.calls.threads import check_cancelled, current_names

_SECOND_NS = 10**9


def is_up_to_date(source: os.stat_result, there: os.stat_result | None) -> bool:
    """Whether the destination is another file of the source's size that is not older."""
    if there is None or not (stat.S_ISREG(source.st_mode) and stat.S_ISREG(there.st_mode)):
        return False
    if there.st_size != source.st_size or os.path.samestat(source, there):
        return False

    step_ns = resolution_ns(there)
    return there.st_mtime_ns >= source.st_mtime_ns // step_ns * step_ns


def resolution_ns(status: os.stat_result) -> int:
    """The step in which a file's file system stores times: a power of ten, up to a second.

    A program may have set a round mtime, but none can choose the ctime.
    """
    divisor_ns = math.gcd(status.st_mtime_ns, status.st_ctime_ns)

    step_ns = _SECOND_NS
    while divisor_ns % step_ns:
        step_ns //= 10
    return step_ns


def status_of(path: bytes, *, follow: bool) -> os.stat_result | None:
    """The status of a path, or None after an error, which the copy will meet and report."""
    check_cancelled()
    try:
        status = current_names().lstat(path)
        return os.stat(path) if follow and stat.S_ISLNK(status.st_mode) else status
    except (OSError, ValueError):
        return None
