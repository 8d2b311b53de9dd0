"""The events and effects of ``SiteKeeper``. A ``path`` is spelled as in the list."""

from __future__ import annotations

from typing import TypeAlias

from msgspec import Struct

from swarmcache.engine.wire.control import SiteCopy
from swarmcache.engine.wire.directories import Need
from swarmcache.site_list.logic.room import CapacityAndPins
from swarmcache.system.logic.time_passed import TimePassed
from swarmcache.values.ids import NO_VERSION, VersionId


class PinnedCopy(Struct, frozen=True):
    """A complete copy that the list has pinned.

    ``originals``: its entries that are links to the source. ``age_s``: the time since it was last
    known to equal the source. Only a directory has a ``root``, its real path, and a snapshot.
    """

    size_bytes: int
    files: int
    originals: int
    age_s: float
    root: bytes = b""
    snapshot_id: VersionId = NO_VERSION


# --- events -------------------------------------------------------------------------------------


class Listed(Struct, frozen=True):
    """The settings were read, at the daemon's start or again."""

    paths: tuple[bytes, ...]
    interval_s: float
    max_stale_s: float = 0.0


class TrackerChanged(Struct, frozen=True):
    """The daemon has gained or lost its tracker."""

    connected: bool


class GetAdvanced(Struct, frozen=True):
    """A ``Get`` has given a sign of life. ``has_data``: bytes have arrived for it."""

    path: bytes
    has_data: bool


class Got(Struct, frozen=True):
    """A ``Get`` has ended with a copy. ``from_server``: its source is on no local file system.

    ``mtime_ns``: that of the listed file or directory itself. ``lacks``: what the copy lacks, for
    display.
    """

    path: bytes
    copy_path: bytes
    from_server: bool = False
    mtime_ns: int = 0
    lacks: str = ""


class Pinned(Struct, frozen=True):
    """A ``Pin`` has succeeded."""

    path: bytes
    copy: PinnedCopy


class Failed(Struct, frozen=True):
    """A ``Get``, ``Pin`` or ``MeasureRoom`` has failed. ``problem``: as in ``SiteCopy``.

    ``need``: what a ``Get`` that has lacked room needs, if that is known.
    """

    path: bytes
    problem: str
    reason: str
    need: Need | None = None


class RoomMeasured(Struct, frozen=True):
    """A ``MeasureRoom`` has succeeded."""

    path: bytes
    room: CapacityAndPins


class Surveyed(Struct, frozen=True):
    """The list's pins on the disks, by owner. None stands for a copy that is not complete."""

    copies: dict[int, PinnedCopy | None]


class Prefetched(Struct, frozen=True):
    """This node has sent or received a ``prefetch`` of ``path``, which is a real path."""

    path: bytes


StepEnded: TypeAlias = Got | Pinned | Failed | RoomMeasured
SiteEvent: TypeAlias = (
    Listed | TrackerChanged | GetAdvanced | StepEnded | Surveyed | Prefetched | TimePassed
)


# --- effects ------------------------------------------------------------------------------------


class Get(Struct, frozen=True):
    """Run ``get --max-stale``. It ends with one ``Got`` or ``Failed``, even if it is abandoned."""

    path: bytes
    max_stale_s: float


class Abandon(Struct, frozen=True):
    """Kill a ``Get``. On a hung mount that may take long."""

    path: bytes


class Pin(Struct, frozen=True):
    """Move the path's pin to this copy. It ends with ``Pinned`` or ``Failed``."""

    path: bytes
    copy_path: bytes
    from_server: bool = False


class MeasureRoom(Struct, frozen=True):
    """Add up the pins, for a path that lacks room. It ends with ``RoomMeasured`` or ``Failed``."""

    path: bytes


class Unpin(Struct, frozen=True):
    """Remove the pins of these owners, so that eviction may take their copies."""

    owners: frozenset[int]


class Survey(Struct, frozen=True):
    """Look for the list's pins. It ends with ``Surveyed``."""


class Report(Struct, frozen=True):
    """The state of all listed paths has changed to this."""

    copies: list[SiteCopy]


# These must be carried out one at a time, in order. A ``Get`` begins after the earlier ones.
DiskEffect: TypeAlias = Pin | MeasureRoom | Unpin | Survey
SiteEffect: TypeAlias = Get | Abandon | DiskEffect | Report
