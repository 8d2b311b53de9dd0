"""The copies that ``cp -r`` makes after its main copy. Each of them can be undone.

An entry is *late* if it has appeared or changed after the main copy. A *leaf* is a file or link.
Paths are real paths at the destination.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Iterator
from contextlib import suppress

from swarmcache.base.locations import COPY_PREFIX
from swarmcache.client.calls.threads import side_by_side
from swarmcache.client.connection.local_socket import reason_of
from swarmcache.client.cp.run import CopyOutcome
from swarmcache.client.cp.source_changes import GROWN, has_grown, is_log, is_rewritten
from swarmcache.client.cp.staging import Staging
from swarmcache.client.cp.temp_files import remove_staging
from swarmcache.client.cp.tree.ledger import Leaf, Ledger
from swarmcache.client.cp.tree.listing import Entry
from swarmcache.client.cp.tree.stager import Stager
from swarmcache.core.finished_results import parents


class LateCopies:
    """The changes to a ledger since the end of its main copy.

    ``set_aside``: the leaves of the main copy whose sources have changed, each with the temporary
    path to which it was moved. ``errors``: why the latest copy of a source has failed.
    """

    def __init__(self, ledger: Ledger, stager: Stager, staging: Staging) -> None:
        self.set_aside: dict[bytes, tuple[Leaf, bytes]] = {}
        self.errors: dict[bytes, str] = {}
        self._ledger = ledger
        self._stager = stager
        self._staging = staging
        self._main_leaves = dict(ledger.leaves)
        self._main_directories = set(ledger.directories)

    def leaves(self) -> dict[bytes, Leaf]:
        """The late leaves that have a copy."""
        leaves = self._ledger.leaves.items()
        return {path: leaf for path, leaf in leaves if leaf is not self._main_leaves.get(path)}

    def directories(self) -> set[bytes]:
        """The late directories that are new at the destination."""
        directories = self._ledger.directories
        return {
            path for path in directories.keys() - self._main_directories if directories[path].unit
        }

    def stage(self, entries: list[Entry]) -> None:
        """Copy what a listing has found. An entry that fails is in the next listing again."""
        with self._ledger.ignoring_failures():
            failures = list(self._stager.stage_listed(entries))

        self.errors = {failure.source: failure.error for failure in failures}
        for path, leaf in self.leaves().items():
            if leaf.source in self.errors:
                self._stager.unstage(path)

    def unstage_outdated(self) -> None:
        """Undo the copies whose sources have changed, so that the next pass copies them again."""
        late = self.leaves()
        watched = {
            path: leaf
            for path, leaf in self._ledger.leaves.items()
            if (path in late or leaf.unit.is_directory) and self._will_be_published(leaf)
        }

        statuses = side_by_side(status_of, [leaf.source for leaf in watched.values()])
        for (path, leaf), status in zip(watched.items(), statuses, strict=True):
            if status is None or not _is_outdated(leaf, status):  # a removal does no harm
                continue

            if path in late:
                self._stager.unstage(path)
            else:
                self._put_aside(path, leaf)

    def _will_be_published(self, leaf: Leaf) -> bool:
        return leaf.source not in self._ledger.growing and not self._ledger.withheld_by(leaf.unit)

    def _put_aside(self, path: bytes, leaf: Leaf) -> None:
        """Move a copy out of its new directory. It is restored if no later copy succeeds."""
        name = os.fsencode(f"{COPY_PREFIX}earlier-{len(self.set_aside)}")
        with suppress(OSError):  # the earlier copy stays
            aside = self._staging.path_for(os.path.join(os.path.dirname(leaf.unit.path), name))
            os.rename(leaf.staged, aside)
            self.set_aside[path] = self._ledger.remove_leaf(path), aside

    def remove(self, paths: set[bytes]) -> Iterator[CopyOutcome]:
        """Remove late leaves, and late directories with their contents. Yields the failures."""

        def is_removed(path: bytes) -> bool:
            return path in paths or not paths.isdisjoint(parents(path))

        for path in filter(is_removed, self.leaves()):
            self._stager.unstage(path)

        for path in sorted(filter(is_removed, self.directories()), reverse=True):
            directory = self._ledger.remove_directory(path)
            try:
                remove_staging(directory.path)
            except OSError as error:
                reason = reason_of(error)
                yield self._ledger.fail(directory.source, directory.target, reason, directory.unit)

    def restore(self, path: bytes) -> Iterator[CopyOutcome]:
        """Put back a copy that was set aside. Yields the failure, if any."""
        leaf, aside = self.set_aside[path]
        try:
            os.rename(aside, leaf.staged)
        except OSError as error:
            yield self._ledger.fail(leaf.source, leaf.target, reason_of(error), leaf.unit)
        else:
            self._ledger.restore_leaf(path, leaf)


def status_of(source: bytes) -> os.stat_result | None:
    """The status of an entry of a source directory; None if it is gone."""
    try:
        return os.lstat(source)
    except OSError:
        return None


def _is_outdated(leaf: Leaf, status: os.stat_result) -> bool:
    """Whether a source differs from its copy. A log that has only grown gets a note instead."""
    read = leaf.written.source_status if leaf.written else leaf.status
    if not has_grown(read, status):
        return is_rewritten(read, status)

    if leaf.written and stat.S_ISREG(status.st_mode) and is_log(leaf.source):
        leaf.written.outcome.note(GROWN)
        return False
    return True
