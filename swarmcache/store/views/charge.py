"""What one view is charged for: all its files that no shared copy or replica is charged for.

Example: job A has hard links to a cached directory in its view, and job B updates that directory.
The old files stay on the disk for A alone. A measurement of A's view finds them, but comes seconds
later. So their charge is transferred to the view at the moment at which the copy stops paying.

Invariant: a transferred charge ends only as far as a measurement has taken it over, or with a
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
        self._transferred = NOTHING
        self._begun = self._ended = 0  # count the blocks of ``transferring``

    @property
    def total(self) -> Size:
        with self._lock:
            return self._measured + self._transferred

    @property
    def linked(self) -> Size:
        """The part for files that other views may have too."""
        with self._lock:
            return self._measured_linked + self._transferred

    @property
    def is_estimate(self) -> bool:
        """Whether a measurement would now replace a transferred charge by the exact one."""
        with self._lock:
            return self._transferred != NOTHING and self._begun == self._ended

    @contextmanager
    def _changing(self) -> Iterator[None]:
        with self._lock:
            yield
            self._on_change(self._measured + self._transferred)

    def add(self, size: Size) -> None:
        """Count what a request has put into the view."""
        with self._changing():
            self._measured += size

    def clear(self) -> None:
        with self._changing():
            self._measured = self._measured_linked = self._transferred = NOTHING

    @contextmanager
    def transferring(self, size: Size) -> Iterator[None]:
        """Count files of the view from now on, which lose their other names during the block."""
        with self._changing():
            self._transferred += size
            self._begun += 1
        try:
            yield
        finally:
            with self._lock:
                self._ended += 1

    def begin_measurement(self) -> int:
        """Returns the first argument of ``end_measurement``."""
        with self._lock:
            return self._ended

    def end_measurement(self, ended_before: int, total: Size, linked: Size) -> None:
        """Take the result. ``linked``: the part of the ``total`` for files with several names."""
        with self._changing():
            has_seen_all = ended_before == self._begun
            seen = self._transferred if has_seen_all else total - self._measured
            self._transferred -= seen
            self._measured, self._measured_linked = total, linked
