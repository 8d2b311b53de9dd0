"""Decides which files ``cp --update`` skips, from the status of source and destination alone."""

from __future__ import annotations

import math
import os
import stat

from swarmcache.engine.client.threads import current_names

NEWER = "left as it is, because it is newer than its source, which differs from it"
_SECOND_NS = 10**9
_MILLISECOND_NS = 10**6
_EARLIER_STEPS_MAX = 60  # bounds how far a copy's mtime is behind that of its source


def is_up_to_date(source: os.stat_result, there: os.stat_result | None) -> bool:
    """Whether the destination is another file that is newer, or has the same age and size."""
    if there is None or not (stat.S_ISREG(source.st_mode) and stat.S_ISREG(there.st_mode)):
        return False
    if os.path.samestat(source, there):
        return False
    if _is_newer(there, source):
        return True
    return there.st_size == source.st_size and _has_same_age(there, source)


def stays_for_file(source: os.stat_result, target: bytes, there: os.stat_result) -> bool:
    """Whether a file must not replace the entry ``target``, whose own status is ``there``."""
    if stat.S_ISLNK(there.st_mode):
        return _is_newer(status_of(target, follow=True), source)
    return is_up_to_date(source, there)


def stays_for_link(
    source: bytes, link: os.stat_result, end: bytes, target: bytes, there: os.stat_result
) -> bool:
    """Like ``stays_for_file``, for the link ``source``, which leads to ``end``. Raises OSError.

    The copy of a link has the time at which it was made, which may be after the job's next move of
    that link. So a link at the destination stays only if it also leads to something newer.
    """
    if not _is_newer(there, link):
        return False
    if not stat.S_ISLNK(there.st_mode):
        return True

    # A directory gets a new mtime when a sync adds to it, so its source tells its age better.
    at_source = os.path.join(os.path.dirname(source), os.readlink(target))
    theirs = status_of(target, follow=True)
    if theirs and stat.S_ISDIR(theirs.st_mode):
        theirs = status_of(at_source, follow=True) or theirs
    return _is_newer(theirs, status_of(end, follow=True) or link)


def earlier_mtime_ns(
    source: os.stat_result, copy: os.stat_result, former: os.stat_result | None
) -> int:
    """An mtime with which a copy is not up to date, so that the next ``--update`` replaces it.

    It is also earlier than that of a ``former`` such copy, which a cache could take this one for.
    """
    step_ns = _MILLISECOND_NS if _resolution_ns(copy) < _MILLISECOND_NS else _SECOND_NS
    limit_ns = source.st_mtime_ns

    if former and former.st_size == source.st_size:
        behind_ns = limit_ns - former.st_mtime_ns
        if 0 < behind_ns <= _EARLIER_STEPS_MAX * step_ns:
            limit_ns = former.st_mtime_ns
    return limit_ns // step_ns * step_ns - 1


def notes_on_skip(source: os.stat_result, there: os.stat_result) -> list[str]:
    """The notes for a skipped source. A file of the same size is usually its copy, and has none."""
    may_be_copy = stat.S_ISREG(source.st_mode) and there.st_size == source.st_size
    return [] if may_be_copy else [NEWER]


def _is_newer(there: os.stat_result | None, source: os.stat_result) -> bool:
    return there is not None and there.st_mtime_ns > source.st_mtime_ns


def _has_same_age(there: os.stat_result, source: os.stat_result) -> bool:
    """Whether a file that is not newer has the source's mtime, at its own resolution."""
    if there.st_mtime_ns == source.st_mtime_ns:
        return True
    step_ns = _resolution_ns(there)
    return there.st_mtime_ns >= source.st_mtime_ns // step_ns * step_ns


def _resolution_ns(status: os.stat_result) -> int:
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
    try:
        status = current_names().lstat(path)
        return os.stat(path) if follow and stat.S_ISLNK(status.st_mode) else status
    except (OSError, ValueError):
        return None
