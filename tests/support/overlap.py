"""Counts how many calls to a pretended slow file server overlap."""

import os
import threading
import time
from collections import Counter

LATENCY_S = 0.01


class Overlap:
    """Delays calls, and counts them.

    `in_series` is the longest chain of calls each of which began after the previous had ended.
    `most` is the largest number at one time.
    """

    def __init__(self):
        self.calls = Counter()
        self.in_series = self.most = self._running = 0
        self._lock = threading.Lock()

    def round_trip(self, kind="call"):
        with self._lock:
            self.calls[kind] += 1
            self._running += 1
            self.most = max(self.most, self._running)
            position = self.in_series + 1

        time.sleep(LATENCY_S)

        with self._lock:
            self._running -= 1
            self.in_series = max(self.in_series, position)

    def delay(self, monkeypatch, directory, *names):
        """Make these functions of `os` a round trip for each path or descriptor in a directory."""
        prefix = os.path.join(os.fsencode(directory), b"")
        for name in names:
            monkeypatch.setattr(os, name, self._delayed(name, getattr(os, name), prefix))
        return self

    def _delayed(self, name, function, prefix):
        def delayed(file, *args, **options):
            if _path_of(file).startswith(prefix):
                self.round_trip(name)
            return function(file, *args, **options)

        return delayed


def _path_of(file, readlink=os.readlink):
    return readlink(b"/proc/self/fd/%d" % file) if isinstance(file, int) else os.fsencode(file)
