"""How the daemon of one job of ``run`` differs from a permanent one."""

from __future__ import annotations

from typing import NamedTuple

from swarmcache.storage.meeting_place import MeetingPlace


class JobOptions(NamedTuple):
    """``keeps_used``: evict no copy that the job has used, and any other at once.

    ``editable``: the copies are writable. ``meeting_place``: where the tracker is found.
    ``start_s``: when the oldest job of the cache began, since the epoch; by default, now.
    """

    keeps_used: bool = False
    editable: bool = False
    meeting_place: MeetingPlace | None = None
    start_s: float | None = None
