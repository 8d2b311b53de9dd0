"""Interrupts the daemon's own reads of a replica when it is removed, or tested for being in use.

The kernel counts the descriptor of a scrub or recovery like that of a job. Eviction would then
spare the replica, and treat it as just used. A removed replica would keep its space.
"""

from __future__ import annotations

import threading
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import TypeVar

from swarmcache.values.ids import VersionId

Result = TypeVar("Result")

GIVE_WAY_MAX_S = 5.0  # for one piece and the scrubber's pause after it, unless the disk hangs


class _Interrupted(BaseException):
    pass


class OwnReads:
    """Tracks which replicas the daemon is hashing. Thread-safe."""

    def __init__(self) -> None:
        self._changed = threading.Condition()
        self._reading: Counter[VersionId] = Counter()
        self._suspended: Counter[VersionId] = Counter()
        self._interrupted: set[VersionId] = set()  # until all their reads have stopped

    def run(self, version_id: VersionId, read: Callable[[Callable[[], None]], Result]) -> Result:
        """Call ``read(give_way)``, and call it again if it was interrupted.

        ``read`` must call ``give_way`` after each piece, and close the replica when that raises.
        """

        def give_way() -> None:
            if self._must_stop(version_id):
                raise _Interrupted

        while True:
            with self._changed:
                self._changed.wait_for(lambda: not self._must_stop(version_id))
                self._reading[version_id] += 1
            try:
                return read(give_way)
            except _Interrupted:
                continue
            finally:
                with self._changed:
                    self._reading -= Counter([version_id])
                    self._interrupted.intersection_update(self._reading)
                    self._changed.notify_all()

    def interrupt(self, version_id: VersionId) -> None:
        """Make the reads of a removed replica close it. Does not wait for them."""
        with self._changed:
            if version_id in self._reading:
                self._interrupted.add(version_id)

    def _must_stop(self, version_id: VersionId) -> bool:
        return version_id in self._suspended or version_id in self._interrupted

    @contextmanager
    def suspended(self, version_ids: Sequence[VersionId]) -> Iterator[None]:
        """Interrupt the reads of these replicas, and keep them closed during the block.

        A read that is stuck is awaited only for ``GIVE_WAY_MAX_S``.
        """
        counts = Counter(version_ids)
        with self._changed:
            self._suspended += counts
        try:
            with self._changed:
                self._changed.wait_for(lambda: not counts & self._reading, GIVE_WAY_MAX_S)
            yield
        finally:
            with self._changed:
                self._suspended -= counts
                self._changed.notify_all()
