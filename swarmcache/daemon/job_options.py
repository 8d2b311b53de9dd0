"""How the daemon of one job of ``run`` differs from a permanent one."""

from __future__ import annotations

from typing import NamedTuple

from swarmcache.core.copy_modes import CopyModes
from swarmcache.storage.meeting_place import MeetingPlace


class JobOptions(NamedTuple):
    """``keeps_used``: evict no copy that the job has used, and any other at once.

    ``modes``: those of the copies. ``meeting_place``: where the tracker is found.
    ``start_s``: when the oldest job of the cache began, since the epoch; by default, now.
    """

    keeps_used: bool = False
    modes: CopyModes = CopyModes()
    meeting_place: MeetingPlace | None = None
    start_s: float | None = None
