"""Reference counts of pending I/O, by file version.

Every reservation, range read, chunk request and publication ends in an event, even if its download
has ended by then.

For example, a download is abandoned while two chunk requests are in flight. Their threads may still
write to the partial file, so ``DropPartial`` follows only when both have ended.

Invariant: a partial file is dropped only when it has no pending I/O.
"""

from __future__ import annotations

from swarmcache.engine.logic.node.events import DropPartial, NodeEffect
from swarmcache.values.ids import VersionId


class PendingIO:
    """A file version is ``in`` this container while it has pending I/O."""

    def __init__(self) -> None:
        self._counts: dict[VersionId, int] = {}
        self._ending: dict[VersionId, bool] = {}  # the postponed drops, each with its ``keep``

    def __contains__(self, version_id: object) -> bool:
        return version_id in self._counts

    def begin(self, version_id: VersionId) -> None:
        """Count an effect that will end in an event."""
        self._counts[version_id] = self._counts.get(version_id, 0) + 1

    def end(self, version_id: VersionId, effects: list[NodeEffect]) -> bool:
        """Count that event. Returns whether it was the last one."""
        self._counts[version_id] -= 1
        if self._counts[version_id]:
            return False
        del self._counts[version_id]
        if version_id in self._ending:
            effects.append(DropPartial(version_id, self._ending.pop(version_id)))
        return True

    def drop(self, version_id: VersionId, effects: list[NodeEffect], *, keep: bool) -> None:
        """Emit ``DropPartial`` now, or after the last pending operation."""
        if version_id in self._counts:
            self._ending[version_id] = keep
        else:
            effects.append(DropPartial(version_id, keep))

    def is_ending(self, version_id: VersionId) -> bool:
        """Whether a ``DropPartial`` waits for pending I/O."""
        return version_id in self._ending

    def check(self) -> None:
        """Assert the invariant."""
        for version_id in self._ending:
            assert self._counts[version_id] > 0, "an ended download would never be dropped"
