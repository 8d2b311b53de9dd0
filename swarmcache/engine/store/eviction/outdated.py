"""Finds the outdated replicas and extractions that nothing uses, for the ``Evictor``.

An outdated copy goes before any other when room is needed. A superseded replica and an outdated
extraction go even without that need. Only a later state of a source supersedes an earlier one
(``FileVersion.succeeds``), so a node that sees an old state never removes the new one.

Invariant: nothing is offered that a user's link, a job's claim, a view or a mount has. The
``Remover`` checks pins, holds and open files, as for any victim.
"""

from __future__ import annotations

from collections.abc import Sequence

from swarmcache.directories.records.record import Record
from swarmcache.directories.store.extraction import has_additions, outdate_extractions
from swarmcache.directories.store.registry import Registry
from swarmcache.directories.views.view import tops_of_views
from swarmcache.system.files.disk_calls import disk_errors
from swarmcache.system.files.process_scan import scan_mounts
from swarmcache.values.ids import DirectoryId, VersionId

_UNLINKED_ROOT = b"//deleted"  # ends the root of a mount whose file has lost that name


class OutdatedCopies:
    """The outdated copies of one disk. Thread-safe. Methods are slow and raise LocalError."""

    def __init__(self, disk: Registry) -> None:
        self._disk = disk
        self._store = disk.replicas

    def unreachable_replicas(self, version_ids: Sequence[VersionId]) -> list[VersionId]:
        """Those of a few replicas that have no name in a user's directory, a view or a mount."""
        with disk_errors("find out which outdated copies jobs have"):
            statuses = {key: self._store.objects.status(key) for key in version_ids}
            nameless = [key for key, status in statuses.items() if status and status.st_nlink == 1]
            mounts = scan_mounts({self._store.use_check.file_system}) if nameless else ()

        roots = [mount.root for mount in mounts if mount.root.endswith(_UNLINKED_ROOT)]
        return [
            version_id
            for version_id, replica in self._store.index.find_all(nameless).items()
            if not any(root.endswith(replica.path + _UNLINKED_ROOT) for root in roots)
        ]

    def mark_unpacked(self, version_ids: Sequence[VersionId]) -> None:
        """Mark the extractions that the last users of these outdated replicas made from them."""
        users = self._store.index.charged(version_ids)
        states = {
            (user, version.path, version.changed_ns)
            for version, _ in filter(None, map(self._store.objects.manifest, version_ids))
            for user in users.get(version.version_id, ())
        }
        outdate_extractions(
            self._disk.holds.disks if states else (),
            lambda record: (record.user.name, record.source, record.source_changed_ns) in states,
        )

    def unreachable_extractions(self) -> list[DirectoryId]:
        """The outdated extractions that no job has claimed or has in its view.

        The claim of a job counts even while that has no process, as between two steps.
        """
        records = [cached.record for cached in self._disk.all() if cached.record.outdated]
        newest_s = self._store.newest_evictable_s()
        return [
            record.directory_id
            for record in records
            if record.used_s <= newest_s and not record.pinned_by
            if not self._disk.claims.keepers_of(record.user, record.root)
            if not self._is_in_view(record)
        ]

    def without_additions(self, directory_ids: Sequence[DirectoryId]) -> list[DirectoryId]:
        """Those extractions into which no job has written a file."""
        copies = filter(None, map(self._disk.get, directory_ids))
        return [c.record.directory_id for c in copies if not has_additions(self._disk, c.record)]

    def _is_in_view(self, record: Record) -> bool:
        with self._disk.visiting(record.user, "examine the views of jobs") as files:
            return any(files.status(top + record.root) for top in tops_of_views(files))
