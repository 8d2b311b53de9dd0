"""The groups (see ``logic/groups.py``) that a node downloads or serves.

``Downloads`` treats a group like any file version. This module translates its chunks into its
files, which single requests may be waiting for.

Invariant: a file belongs to at most one open group, until it has arrived or that group is closed.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Iterable, Sequence

from msgspec import Struct, field

from swarmcache.engine.logic.groups import Group
from swarmcache.values.ids import VersionId

# A group is served for this long after it was completed or offered, and then as long as a partner
# wants it. The tracker offers it again when it is needed.
SERVED_S = 20.0
SERVED_MAX = 512


class _Open(Struct):
    """A group that is being downloaded."""

    group: Group
    arrived: list[VersionId] = field(default_factory=list)  # its complete files
    held: int = 0  # the mask of the chunks that this node has


class Groups:
    """The *open* groups, which are being downloaded, and the complete ones that are served.

    ``is_seeded``: whether a partner wants a complete file version from this node.
    """

    def __init__(self, is_seeded: Callable[[VersionId], bool]) -> None:
        self._is_seeded = is_seeded
        self._open: dict[VersionId, _Open] = {}
        self._group_of: dict[VersionId, VersionId] = {}  # by the files that have not arrived
        # The members and the expiry time of each served group, the earliest first.
        self._served: OrderedDict[VersionId, tuple[frozenset[VersionId], float]] = OrderedDict()

    # --- downloading ------------------------------------------------------------------------------

    @property
    def awaited_count(self) -> int:
        return len(self._group_of)

    def is_open(self, version_id: VersionId) -> bool:
        return version_id in self._open

    def group_of(self, member_id: VersionId) -> VersionId | None:
        """The open group with which a file will arrive."""
        return self._group_of.get(member_id)

    def open(self, group: Group) -> None:
        self.stop_serving(group.version_id)
        self._open[group.version_id] = _Open(group)
        self._group_of |= dict.fromkeys(group.member_ids, group.version_id)

    def received(self, version_id: VersionId, chunks: Iterable[int]) -> list[VersionId]:
        """Chunks of any file version are on the disk. Returns the files that have thus arrived."""
        found = self._open.get(version_id)
        if found is None:
            return []
        ids, layout = found.group.member_ids, found.group.layout
        touched: dict[int, None] = {}
        for chunk in chunks:
            found.held |= 1 << chunk
            touched |= dict.fromkeys(layout.members(chunk))

        complete = [ids[index] for index in touched if not layout.mask_of(index) & ~found.held]
        new = [member_id for member_id in complete if self._group_of.get(member_id) == version_id]
        for member_id in new:
            del self._group_of[member_id]
        found.arrived += new
        return new

    def close(self, version_id: VersionId) -> tuple[list[VersionId], list[VersionId]]:
        """End a group's download. Returns the files that have arrived, and the missing ones."""
        found = self._open.pop(version_id)
        missing = [
            file_id
            for file_id in found.group.member_ids
            if self._group_of.get(file_id) == version_id
        ]
        for member_id in missing:
            del self._group_of[member_id]
        return found.arrived, missing

    # --- serving ----------------------------------------------------------------------------------

    def served(self) -> list[VersionId]:
        return list(self._served)

    def serve(self, version_id: VersionId, member_ids: Sequence[VersionId], now_s: float) -> None:
        """Serve a group for ``SERVED_S`` from now."""
        self._served[version_id] = (frozenset(member_ids), now_s + SERVED_S)
        self._served.move_to_end(version_id)

    def stop_serving(self, version_id: VersionId) -> None:
        """Stop serving a group that is about to be downloaded. Any other id is ignored."""
        self._served.pop(version_id, None)

    def take_broken(self, dropped_id: VersionId) -> list[VersionId]:
        """A replica or a group is gone. Returns the groups that can no longer be served."""
        for found in self._open.values():
            if dropped_id in found.arrived:
                found.arrived.remove(dropped_id)
        served = self._served.items()
        broken = [key for key, (members, _) in served if dropped_id in members or dropped_id == key]
        for version_id in broken:
            del self._served[version_id]
        return broken

    def take_all(self) -> list[VersionId]:
        """Any replica may be gone. Stops serving every group, and returns them.

        The open groups forget their complete files: a full announcement lists those that are left.
        """
        for found in self._open.values():
            found.arrived.clear()

        served = self.served()
        self._served.clear()
        return served

    def wake_at_s(self) -> float | None:
        """When ``take_expired`` is next due."""
        if not self._served:
            return None
        return 0.0 if len(self._served) > SERVED_MAX else next(iter(self._served.values()))[1]

    def take_expired(self, now_s: float) -> list[VersionId]:
        """The groups that are no longer served."""
        expired = []
        while (at_s := self.wake_at_s()) is not None and at_s <= now_s:
            version_id, (members, _) = self._served.popitem(last=False)
            if len(self._served) < SERVED_MAX and self._is_seeded(version_id):
                self._served[version_id] = (members, now_s + SERVED_S)
            else:
                expired.append(version_id)
        return expired

    def check(self) -> None:
        """Assert the invariant."""
        assert not self._open.keys() & self._served.keys(), "an incomplete group is served"
        for member_id, version_id in self._group_of.items():
            found = self._open[version_id]
            assert member_id in found.group.member_ids, "a file is in the wrong group"
            assert member_id not in found.arrived, "a file that has arrived is awaited"
