"""Removes the outdated copies that a client has found beside a new one.

``engine/client/files/siblings.py`` is the other side. It fetches those again that stay.
"""

from __future__ import annotations

import os

from swarmcache.directories.store.dependents import redirect_links
from swarmcache.directories.store.registry import Registry
from swarmcache.directories.store.stays import Stays
from swarmcache.directories.store.user_files import UserFiles, is_directory
from swarmcache.engine.layout.user_tree import User
from swarmcache.engine.wire.local import Outdated


def remove_outdated(disk: Registry, path: bytes, request: Outdated, user: User) -> bool:
    """Remove a user's copy as the request says. Returns whether it stays, still outdated.

    A job's own file is no copy. A directory still answers for its other files, and its next lookup
    notices the gap. Raises LocalError.
    """
    editor, replicas = disk.editor, disk.replicas
    # The lock keeps a new version from being linked between the check and the removal.
    with disk.visiting(user, f"remove the copy of {os.fsdecode(path)!r}") as files, replicas.lock:
        status = files.status(path)
        if status is None or status.st_ino not in request.inodes or is_directory(status):
            return False
        if editor.is_of_job(files, path, status) or editor.is_work_file(files, path, status):
            return False

        version_id = editor.replica_at(path, status)
        if version_id and disk.is_held_singly(version_id):
            return True
        if version_id and user.uid in replicas.index.pinned_by(version_id):
            return True
        if request.spare == "all" or (request.spare == "wanted" and _is_wanted(disk, files, path)):
            return True

        redirect_links(disk, files, user, [path])
        disk.owners.mark(user, path)
        editor.remove(files, path)
        owners = [cached for cached in disk.covering(user, path) if cached.owns(path)]
        for cached in owners:
            disk.note_replaced(cached, [path])

    for cached in owners:
        disk.save_replaced(cached)
    return False


def _is_wanted(disk: Registry, files: UserFiles, path: bytes) -> bool:
    """Whether a cached directory or a running job has a file, or the target of an alias."""
    user, replicas = files.user, disk.replicas
    if any(cached.shows(path) for cached in disk.covering(user, path)):
        return True

    path = (files.link_text(path) or path).removeprefix(replicas.tree.directory(user))
    if (start_s := replicas.hooks.job_start_s) is not None:  # a job's own cache has no claims
        version_id = disk.editor.replica_at(path, files.status(path))
        return bool(version_id and Stays(disk, start_s).why([version_id])[version_id].reasons)
    keys = disk.claim_keys(user, path)
    jobs = {job for key in keys for job in disk.claims.jobs_on([user.uid], key)}
    return bool(disk.claims.running_among(jobs))
