"""What one view is charged for: all its files that no shared copy or replica is charged for.

A measurement finds those, but comes seconds later. So a view *inherits* the charge of a file at the
moment at which its former owner is relieved of it.

Invariant: an inherited charge ends only as far as a measurement has taken it over, or with a
measurement that began after the files had lost their former names.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from swarmcache.directories.logic.overlaps import NOTHING, Size


class ViewCharge:
    """The charge of a view. Thread-safe. ``on_change`` is told of each new ``total``."""

    def __init__(self, on_change: Callable[[Size], None] = lambda _: None) -> None:
        self._on_change = on_change
        self._lock = threading.Lock()
        self._measured = NOTHING  # with what requests have added since
        self._measured_linked = NOTHING
        self._inherited = NOTHING
        self._begun = self._ended = 0  # count the blocks of ``inheriting``

    @property
    def total(self) -> Size:
        with self._lock:
            return self._measured + self._inherited

    @property
    def linked(self) -> Size:
        """The part for files that other views may have too."""
        with self._lock:
            return self._measured_linked + self._inherited

    @property
    def is_estimate(self) -> bool:
        """Whether a measurement would now replace an inherited charge by the exact one."""
        with self._lock:
            return self._inherited != NOTHING and self._begun == self._ended

    @contextmanager
    def _changing(self) -> Iterator[None]:
        with self._lock:
            yield
            self._on_change(self._measured + self._inherited)

    def add(self, size: Size) -> None:
        """Count what a request has put into the view."""
        with self._changing():
            self._measured += size

    def clear(self) -> None:
        with self._changing():
            self._measured = self._measured_linked = self._inherited = NOTHING

    @contextmanager
    def inheriting(self, size: Size) -> Iterator[None]:
        """Count files of the view from now on, which lose their other names during the block."""
        with self._changing():
            self._inherited += size
            self._begun += 1
        try:
            yield
        finally:
            with self._lock:
                self._ended += 1

    def begin_measurement(self) -> int:
        """Returns the mark for ``end_measurement``."""
        with self._lock:
            return self._ended

    def end_measurement(self, mark: int, total: Size, linked: Size) -> None:
        """Take the result. ``linked``: the part of the ``total`` for files with several names."""
        with self._changing():
            has_seen_all = mark == self._begun
            seen = self._inherited if has_seen_all else total - self._measured
            self._inherited -= seen
            self._measured, self._measured_linked = total, linked
