"""Lists and removes the partial files of all cache directories, for ``rm`` and ``forget``."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TypeVar

from swarmcache.directories.store.catalog import select
from swarmcache.engine.store.cache_dir import CacheDir
from swarmcache.engine.store.downloads.partial_files import ListedPartial
from swarmcache.values.ids import VersionId

Result = TypeVar("Result")


class PartialCatalog:
    """The partial files on these disks. Methods block, and raise LocalError."""

    def __init__(self, disks: Sequence[CacheDir]) -> None:
        self._disks = disks

    def listed(self) -> list[ListedPartial]:
        by_disk = self._on_each(lambda disk: disk.partials.listed())
        return [partial for partials in by_disk for partial in partials]

    def incomplete_directories(self) -> list[bytes]:
        """The sources of the directories whose copies are not complete."""
        records = [copy.record for copy in select(self._disks, b"/", None)]
        return [record.root for record in records if not record.complete]

    def is_pinned(self, version_id: VersionId) -> bool:
        """Whether a file has a pin, as a corrupt copy may have during its repair."""
        return any(self._on_each(lambda disk: disk.index.pinned_by(version_id)))

    def remove(self, version_id: VersionId) -> bool:
        """Remove a partial file unless a download has it open; True if it did."""
        return any(self._on_each(lambda disk: disk.partials.remove_if_closed(version_id)))

    def _on_each(self, call: Callable[[CacheDir], Result]) -> list[Result]:
        results = []
        for disk in self._disks:
            with disk.gate.visit():
                results.append(call(disk))
        return results
