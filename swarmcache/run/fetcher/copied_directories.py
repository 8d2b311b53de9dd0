"""Tells the user, once for the job, how copied directories differ from their originals."""

from __future__ import annotations

import os
import shlex

from swarmcache.run.reports import listed, send_problem

_SORT = "sort your listings: each node lists a copied directory in another order"
_TRIED_MAX = 4  # directories, since each costs a request to the file server


class CopiedDirectories:
    """The directories that a node's job sees as copies. Only the main thread may use it."""

    def __init__(self) -> None:
        self._has_data = self._has_told_of_order = False
        self._closed: list[bytes] = []
        self._patterns: list[bytes] = []  # each opens one of them

    def add_data(self) -> None:
        """Note a directory of ``--data``, whose order of listing may matter to the job."""
        self._has_data = True

    def add_closed(self, name: bytes, pattern: bytes = b"") -> None:
        """Note a directory that is mounted whole, although the job may want to write there.

        ``pattern``: the ``DIR/*`` with which a further ``--mount`` would mount its files singly.
        """
        self._closed.append(name)
        if pattern:
            self._patterns.append(pattern)

    def report(self) -> None:
        """Warn of the directories noted since the last call. Nodes' warnings merge by ``kind``."""
        tells_of_order = self._has_data and not self._has_told_of_order
        parts = [_SORT] if tells_of_order else []
        if self._closed:
            names = listed(sorted(self._closed))
            parts.append(
                f"large directories are read-only, so the job cannot create files in {names}"
            )
            parts += self._advice()
        if parts:
            send_problem("; ".join(parts), kind="order" if tells_of_order else "closed")

        self._has_told_of_order = self._has_data
        self._closed, self._patterns = [], []

    def _advice(self) -> list[str]:
        """Advice that names the ``--mount`` which makes a read-only directory writable, if any."""
        candidates = sorted(self._patterns)[:_TRIED_MAX]
        usable = (each for each in candidates if os.access(os.path.dirname(each), os.W_OK))
        pattern = next(usable, None)
        if pattern is None:
            return []

        option = "--mount " + shlex.quote(os.fsdecode(pattern))
        if len(self._closed) == 1:
            return [f"to allow that, add {option}"]
        return [f"to allow that in one, add for example {option}"]
