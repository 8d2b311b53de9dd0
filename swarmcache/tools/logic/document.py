"""The JSON document that the dashboard's page polls.

Anyone can read it, so no field holds a user, a version id or a path, except that the admin may
allow those of the site list. The page ships with the tracker, so the format is private to the two.
Times that end in ``at_s`` are Unix times.
"""

from __future__ import annotations

from enum import StrEnum

from msgspec import Struct

from swarmcache.engine.logic.tracker.nodes import LOST_S
from swarmcache.engine.wire.control import EVICTION_AGES_S
from swarmcache.values.usage import Use, kept_bytes


class NodeCondition(StrEnum):
    """The state that the page shows for a node: the first of these that applies."""

    LOST = "lost"
    SILENT = "silent"
    DISK_FAILED = "disk_failed"
    MOUNT_HANGS = "mount_hangs"
    DISK_FULL = "disk_full"
    SITE_GAP = "site_gap"
    TRANSFERRING = "transferring"
    IDLE = "idle"


# An array is half as long as an object. Untracked rows never start a garbage collection.
class NodeRow(Struct, array_like=True, gc=False):
    """One row of the table of nodes.

    ``name``: as in ``status``. ``since_at_s``: when the node connected, or when it was lost.
    ``usage``: its bytes for each of ``Document.uses``; empty if it has reported none.
    ``usage_age_s``: the age of those figures if they trail the cache noticeably, and otherwise 0.
    """

    address: str
    name: str
    rack: str
    version: str
    condition: NodeCondition
    is_connected: bool
    since_at_s: int
    capacity_bytes: int
    free_bytes: int
    used_bytes: int
    file_count: int
    occupied_bytes: int
    usage: tuple[int, ...]
    usage_age_s: int


class UseColumn(Struct, frozen=True):
    """One reason of ``NodeRow.usage``. ``is_kept``: its room cannot be evicted."""

    name: Use
    is_kept: bool


class FileServerRow(Struct):
    """One row of the table of file servers.

    ``waiting``: the transfers that are queued and have no slot.
    """

    name: str
    slots_max: int = 0
    slots_used: int = 0
    waiting: int = 0
    waiting_longest_s: float = 0.0
    read_bytes: int = 0


class SiteRow(Struct):
    """One path of the site list; see ``status.SitePath``. ``name``: the path, or its number."""

    name: str
    size_bytes: int | None
    nodes: int
    holders: int
    gaps: int
    oldest_check_s: float | None
    states: dict[str, int]


class Transfer(Struct):
    """One torrent.

    * ``number``: identifies the transfer on the page.
    * ``nodes``: its members, with the ``complete`` ones and the ``unreported`` ones, whose progress
      the tracker does not know.
    * ``percents``: the known progress of each member, in descending order; quantiles in a large
      torrent. ``done_percent``: its mean.
    """

    number: int
    file_server: str
    size_bytes: int
    waits_for_slot: bool
    nodes: int
    complete: int
    unreported: int
    percents: list[int]
    done_percent: int | None


class Alert(Struct):
    """A current warning. ``subjects``: some of the ``count`` nodes or file servers concerned."""

    title: str
    advice: str
    subjects: list[str] = []
    count: int = 0
    severe: bool = False
    condition: NodeCondition | None = None  # that of the nodes concerned


class Period(Struct):
    """The increase of each counter in consecutive steps. The last step is still running."""

    step_s: int
    end_at_s: int
    steps: int
    series: dict[str, list[int]]
    fallbacks: dict[str, int]  # by reason, over all steps
    evictions_by_age: list[int]  # over all steps; see ``Document.eviction_ages_s``


class Document(Struct):
    """All that the page shows.

    ``transfers``: the largest of ``transfer_count``. ``periods``: shortest first.
    ``lost_listed_s``: for how long ``nodes`` has a lost node.
    """

    cluster: str
    version: str
    at_s: float
    started_at_s: float
    periods: list[Period]
    warnings: list[Alert]
    file_servers: list[FileServerRow]
    transfers: list[Transfer]
    transfer_count: int
    nodes: list[NodeRow]
    site: list[SiteRow]
    eviction_ages_s: tuple[int, ...] = EVICTION_AGES_S
    lost_listed_s: float = LOST_S
    uses: tuple[UseColumn, ...] = tuple(UseColumn(use, kept_bytes({use: 1}) > 0) for use in Use)
