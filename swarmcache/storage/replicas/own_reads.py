"""Interrupts the daemon's own reads of a replica while eviction tests whether it is in use.

The kernel counts the descriptor of a scrub or recovery like that of a job. Eviction would then
spare the replica, and treat it as just used.
"""

from __future__ import annotations

import threading
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import TypeVar

from swarmcache.base.ids import VersionId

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

    def run(self, version_id: VersionId, read: Callable[[Callable[[], None]], Result]) -> Result:
        """Call ``read(give_way)``, and call it again if ``suspended`` has interrupted it.

        ``read`` must call ``give_way`` after each piece, and close the replica when that raises.
        """

        def give_way() -> None:
            if version_id in self._suspended:
                raise _Interrupted

        while True:
            with self._changed:
                self._changed.wait_for(lambda: version_id not in self._suspended)
                self._reading[version_id] += 1
            try:
                return read(give_way)
            except _Interrupted:
                continue
            finally:
                with self._changed:
                    self._reading -= Counter([version_id])
                    self._changed.notify_all()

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
