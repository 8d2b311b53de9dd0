"""Handles the outdated copies that a client has found beside a new one.

``engine/client/files/siblings.py`` is the other side. It fetches those again that stay.

Example: job A has got ``x.bam`` and ``x.bai``. Both change, and job B requests only ``x.bam``. Its
tools would find the old index beside it, so that is removed, or fetched again if A still runs.

Functions and methods raise LocalError.
"""

from __future__ import annotations

import os

from swarmcache.chunks import FileVersion
from swarmcache.engine.layout.user_tree import User
from swarmcache.engine.logic.claims import Job
from swarmcache.engine.wire.local import Outdated, Treatment
from swarmcache.store.directories.dependents import redirect_links
from swarmcache.store.directories.registry import Registry
from swarmcache.store.directories.single_files import has_other_version
from swarmcache.store.files.user_files import is_directory
from swarmcache.store.records.record import CachedDirectory
from swarmcache.store.stays import Stays
from swarmcache.values.paths import parent_of


class OutdatedSiblings:
    """Carries out one ``Outdated`` request on one disk."""

    def __init__(self, disk: Registry, user: User, request: Outdated) -> None:
        self._disk = disk
        self._user = user
        self._request = request
        self._readers = Readers(disk, user)

    def treat(self, path: bytes) -> bool:
        """Remove or note the copy at a path. Returns whether it stays, still outdated.

        A job's own file is no copy. A directory still answers for its other files, and its next
        lookup notices the gap.
        """
        disk, user, treatment = self._disk, self._user, self._request.treatment
        editor, replicas = disk.editor, disk.replicas
        may_go = treatment is Treatment.REMOVE or (
            treatment is Treatment.REMOVE_UNWANTED and not self._readers.may_read(path)
        )

        # The lock keeps a new version from being linked between the check and the removal.
        with disk.visiting(user, f"remove {os.fsdecode(path)!r}") as files, replicas.lock:
            status = files.status(path)
            if status is None or status.st_ino not in self._request.inodes or is_directory(status):
                return False
            if editor.is_of_job(files, path, status) or editor.is_work_file(files, path, status):
                return False

            if treatment in (Treatment.NOTE, Treatment.NOTE_FOR_ALL):
                disk.unrenewed.note(files, path, for_all=treatment is Treatment.NOTE_FOR_ALL)
            version_id = editor.replica_at(path, status)
            is_pinned = version_id and user.uid in replicas.index.pinned_by(version_id)
            if not may_go or is_pinned or (version_id and disk.is_held_singly(version_id)):
                return True

            redirect_links(disk, files, user, [path])
            disk.history.note_current(user, path)
            editor.remove(files, path)
            owners = [cached for cached in disk.covering(user, path) if cached.owns(path)]
            for cached in owners:
                disk.note_replaced(cached, [path])

        for cached in owners:
            disk.save_replaced(cached)
        return False


class Readers:
    """Tells which of a user's copies on one disk a job may read. For one request."""

    def __init__(self, disk: Registry, user: User) -> None:
        self._disk = disk
        self._user = user
        self._stays = Stays(disk, disk.replicas.newest_evictable_s())
        self._wanted: dict[CachedDirectory, bool] = {}
        self._runs: dict[Job, bool] = {}

    def may_read(self, path: bytes) -> bool:
        """Whether a job may read a file, or the target of an alias."""
        disk, user = self._disk, self._user
        showing = (cached for cached in disk.covering(user, path) if cached.shows(path))
        if any(map(self._is_wanted_directory, showing)):
            return True

        with disk.visiting(user, f"look at {os.fsdecode(path)!r}") as files:
            path = (files.link_text(path) or path).removeprefix(disk.replicas.tree.directory(user))
            version_id = disk.editor.replica_at(path, files.status(path))
        if disk.replicas.hooks.job_start_s is not None:  # a job's own cache has no claims
            return bool(version_id and self._stays.why([version_id])[version_id].is_kept)
        claimants = (disk.claims.jobs_on([user.uid], key) for key in disk.claim_keys(user, path))
        return any(map(self._any_runs, claimants))

    def _any_runs(self, jobs: set[Job]) -> bool:
        """Whether one of these jobs has a process. Each is examined once, since that is slow."""
        if unknown := jobs - self._runs.keys():
            running = self._disk.claims.running_among(unknown)
            self._runs |= {job: job in running for job in unknown}
        return any(self._runs[job] for job in jobs)

    def _is_wanted_directory(self, cached: CachedDirectory) -> bool:
        """Whether anything keeps a directory, or a job that is between two steps has it.

        Less is needed than for a single file. A job fails if that is missing, but it would list a
        directory with holes and notice nothing.
        """
        if cached not in self._wanted:
            disk, key = self._disk, cached.record.directory_id
            self._wanted[cached] = bool(
                disk.claims.jobs_on([self._user.uid], cached.record.claim_key)
                or self._stays.why([key])[key].is_kept
                or disk.in_use([key])
            )
        return self._wanted[cached]


def has_unrenewed(disk: Registry, user: User, directory: bytes, changed_ns: int) -> bool:
    """Whether a directory has a noted copy that was made before a source changed."""
    if not disk.unrenewed.has_notes_in(user, directory):
        return False
    with disk.visiting(user, f"look at {os.fsdecode(directory)!r}") as files, disk.replicas.lock:
        return disk.unrenewed.any_made_before(files, directory, changed_ns)


def defer_if_wanted(disk: Registry, user: User, version: FileVersion) -> None:
    """Defer the replacement of the user's copy of another version, if a job may read it."""
    path = version.path
    if _shows_other_version(disk, user, version) and Readers(disk, user).may_read(path):
        with disk.visiting(user, f"look at {os.fsdecode(path)!r}") as files, disk.replicas.lock:
            disk.unrenewed.defer(files, path)


def note_deferred(disk: Registry, user: User, path: bytes) -> None:
    """Let the note of a deferred copy concern the files beside it, like that of any other."""
    if not disk.unrenewed.has_notes_in(user, parent_of(path)):
        return
    with disk.visiting(user, f"look at {os.fsdecode(path)!r}") as files, disk.replicas.lock:
        if disk.unrenewed.is_noted(files, path):
            disk.unrenewed.note(files, path)


def has_noted_other_version(disk: Registry, user: User, version: FileVersion) -> bool:
    """Whether the user has a noted copy at the path of a version, and it is not that version."""
    path = version.path
    if not disk.unrenewed.has_notes_in(user, parent_of(path)):
        return False
    with disk.visiting(user, f"look at {os.fsdecode(path)!r}") as files, disk.replicas.lock:
        is_noted = disk.unrenewed.is_noted(files, path)
    return is_noted and _shows_other_version(disk, user, version)


def _shows_other_version(disk: Registry, user: User, version: FileVersion) -> bool:
    with disk.visiting(user, f"look at {os.fsdecode(version.path)!r}") as files:
        linked_id = disk.editor.replica_at(version.path, files.status(version.path))
    if linked_id is not None:
        return linked_id != version.version_id
    return has_other_version(disk, version, user)
