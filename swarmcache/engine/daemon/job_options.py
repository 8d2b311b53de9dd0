"""How the daemon of one job of ``run`` differs from a permanent one."""

from __future__ import annotations

from typing import NamedTuple

from swarmcache.membership.meeting_place import MeetingPlace
from swarmcache.system.files.durability import Durability


class JobOptions(NamedTuple):
    """The options that ``run`` gives its daemon.

    ``keeps_used``: never evict a copy that the job has used; any other may go at once.
    ``editable``: copies keep the write permission of their originals. ``meeting_place``: where jobs
    that share a swarm find their tracker. ``start_s``: when the oldest job of the cache began,
    since the epoch; by default, now. ``durability``: whether the cache must survive a power cut.
    ``is_kept``: it outlasts its jobs. ``only_inspects``: no job runs, and the daemon serves one
    command, without a tracker and without background work.
    """

    keeps_used: bool = False
    editable: bool = False
    meeting_place: MeetingPlace | None = None
    start_s: float | None = None
    durability: Durability = Durability.LASTING
    is_kept: bool = False
    only_inspects: bool = False
