"""Finds the top-level entries of a project in which the user has recently changed something.

The coordinator takes a short look before the copy, once for all nodes, so that what it finds is not
copied. Each node then searches the snapshot, which is complete and costs the file server nothing.

A *project* is a mounted directory that contains the working directory. The job is likely to write
where the user has recently worked, so those entries are not mounted.
"""

from __future__ import annotations

import os
import stat
import time
from collections import defaultdict, deque
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from itertools import islice

from swarmcache.directories.logic.layout import Layout, is_environment
from swarmcache.run.logic.mount_policy import GIT, RECENT_DAYS

# These bound the operations at the file server, which are made without a slot.
_LISTED_MAX = 20_000
_TOP_LEVEL_MAX = 500
_ENTRIES_MAX = 2000  # below all top-level entries together
_ENTRIES_PER_TOP_MAX = 200
_OWNERS_PER_TOP_MAX = 8


class RecentWork:
    """The test for a recent change by the user."""

    def __init__(self, working_directory: bytes) -> None:
        self._since_ns = time.time_ns() - RECENT_DAYS * 86400 * 10**9
        self._uids = {os.geteuid()}
        # A file server may show the user under another id, as with root squash or sshfs.
        with suppress(OSError):
            if os.access(working_directory, os.W_OK):
                self._uids.add(os.stat(working_directory).st_uid)

    def is_change(self, status: os.stat_result) -> bool:
        return status.st_mtime_ns >= self._since_ns and status.st_uid in self._uids

    def at_source(self, root: bytes, named: Collection[bytes]) -> Iterator[bytes]:
        """The entries in which a short search finds a change, apart from the ``named`` ones."""
        names = _names_in(root, _LISTED_MAX)
        if is_environment(names):
            return

        paths = {root + b"/" + name for name in names - {GIT}}.difference(named)
        tops = sorted(paths, key=directories_first)[:_TOP_LEVEL_MAX]
        for top in tops:
            if self._has_change(top, min(_ENTRIES_PER_TOP_MAX, _ENTRIES_MAX // len(tops))):
                yield top

    def _has_change(self, top: bytes, entries_max: int) -> bool:
        """Whether the user has recently changed one of the first entries at or below ``top``.

        The search is breadth first, through links but not into environments.
        """
        pending = deque([top])
        for _ in range(entries_max):
            if not pending:
                break

            path = pending.popleft()
            try:
                status = os.stat(path)
            except OSError:
                continue

            names = _names_in(path, _ENTRIES_PER_TOP_MAX) if stat.S_ISDIR(status.st_mode) else set()
            if is_environment(names):
                continue

            children = [path + b"/" + name for name in sorted(names - {GIT})]
            if self.is_change(status) and not _holds_environments(children):
                return True
            pending += children
        return False

    def in_snapshot(
        self, root: bytes, mtimes_ns: Iterable[tuple[bytes, int]], layout: Layout
    ) -> set[bytes]:
        """The entries with a change, given the mtime of each path in the project."""
        hold_software = set(map(os.path.dirname, layout.environments | layout.packages))
        changes: dict[bytes, list[bytes]] = defaultdict(list)  # by top-level entry
        for path, mtime_ns in mtimes_ns:
            if mtime_ns < self._since_ns or path in hold_software or layout.is_software(path):
                continue

            names = path.removeprefix(root + b"/").split(b"/")
            top = root + b"/" + names[0]
            if GIT not in names and len(changes[top]) < _OWNERS_PER_TOP_MAX:
                changes[top].append(path)

        # A snapshot has no owners, so a sample is looked up. Beyond the limit, any change counts.
        sampled = islice(changes.items(), _TOP_LEVEL_MAX)
        of_others = {top for top, paths in sampled if not any(map(self._is_own, paths))}
        return changes.keys() - of_others

    def _is_own(self, path: bytes) -> bool:
        try:
            return os.stat(path).st_uid in self._uids
        except OSError:
            return True


def directories_first(path: bytes) -> tuple[bool, bytes]:
    """A sort key. To spare the file server, it takes a name without a dot for a directory."""
    return b"." in os.path.basename(path), path


def _holds_environments(children: list[bytes]) -> bool:
    """Whether a directory, such as ``envs``, has changed because an environment was put there."""
    return bool(children) and is_environment(_names_in(children[-1], _ENTRIES_PER_TOP_MAX))


def _names_in(directory: bytes, count_max: int) -> set[bytes]:
    with suppress(OSError), os.scandir(directory) as entries:
        return {entry.name for entry in islice(entries, count_max)}
    return set()
