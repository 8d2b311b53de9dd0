"""Tells the state machine that long disk work advances, so that its requests keep waiting.

The working thread only increases a counter, which the event loop samples. Work that ends before the
first sample causes no event.

Invariant: a report follows only an increase of the counter, so work that hangs reports nothing.
"""

from __future__ import annotations

from collections.abc import Callable

from swarmcache.engine.daemon.context import Context
from swarmcache.engine.logic.node.events import DiskProgressed, DiskWork
from swarmcache.values.ids import VersionId

SAMPLE_S = 0.25  # as often as a client is told its progress


class DiskProgress:
    """A context manager that submits ``DiskProgressed`` whenever ``counter()`` has increased.

    ``counter`` is called in the event loop, so it must not block.
    """

    def __init__(
        self, context: Context, version_id: VersionId, work: DiskWork, counter: Callable[[], int]
    ) -> None:
        self._context = context
        self._version_id = version_id
        self._work = work
        self._counter = counter
        self._last_count = counter()
        self._done = 0

    def __enter__(self) -> None:
        self._schedule()

    def __exit__(self, *_: object) -> None:
        self._timer.cancel()

    def _schedule(self) -> None:
        self._timer = self._context.loop.call_later(SAMPLE_S, self._sample)

    def _sample(self) -> None:
        self._schedule()

        count = self._counter()
        increase = count - self._last_count
        self._last_count = count
        if increase > 0:
            self._done += increase
            self._context.submit(DiskProgressed(self._version_id, self._work, self._done))


def eviction_progress(context: Context, version_id: VersionId) -> DiskProgress:
    """The progress of a call that may evict, or wait for the lock or thread of one that does.

    So all removals on the node count. If one of several disks hangs, ``DiskWatch`` ends its calls.
    """

    def removed_files() -> int:
        return sum(directory.root.removed_files for directory in context.cache.disks.all)

    return DiskProgress(context, version_id, DiskWork.EVICTING, removed_files)
