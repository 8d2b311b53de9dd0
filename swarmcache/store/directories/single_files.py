"""Handles requests for single files whose paths lie in the copy of a directory.

Both kinds of request use the same path in the cache.

Example: job A has cached ``/data``, and job B requests ``/data/x``. If ``x`` is unchanged, B gets
the directory's file. Otherwise a new replica replaces that file. A sees the name too, so the
directory holds the replica from then on (``Record.extra_replicas``).
"""

from __future__ import annotations

import logging
import os
from collections.abc import Sequence

from swarmcache.chunks import FileVersion, origin_with_identity
from swarmcache.directories.logic.plan import is_version
from swarmcache.engine.layout.user_tree import User
from swarmcache.engine.wire.snapshot import PACKED_FILE_MAX_BYTES, Entry, Kind
from swarmcache.errors import CacheDirUnusable, LocalError
from swarmcache.store.directories.checks import CopyCheck
from swarmcache.store.directories.dependents import redirect_extra_links
from swarmcache.store.directories.registry import Registry
from swarmcache.store.files.user_files import UserFiles, is_directory
from swarmcache.store.index.rows import Replica
from swarmcache.store.records.owners import outdated
from swarmcache.store.records.record import CachedDirectory
from swarmcache.store.replicas.user_links import Seen
from swarmcache.values.ids import VersionId
from swarmcache.values.paths import is_below, parent_of, with_ancestors

log = logging.getLogger(__name__)

NAME_MAX_BYTES = 255


def lookup_file(disk: Registry, version: FileVersion, user: User) -> str | None:
    """The user's copy of a file version, if a copy has it; counts as a use of the copy.

    If the version is held, the copy is kept until it is released. Raises LocalError.
    """
    for cached in disk.covering(user, version.path):
        entry = _plain_entry(disk, cached, version.path)
        if entry is None or cached.record.home != version.home or not is_version(entry, version):
            continue
        with disk.lock:
            if disk.replicas.uses.held(version.version_id):
                cached.held_files[version.version_id] = version.path
            if disk.note_used(cached):
                return os.fsdecode(disk.replicas.tree.path(user, version.path))
    return None


def source_of(disk: Registry, copy: FileVersion) -> FileVersion | None:
    """Make up a source version for a small file in a copy, by which ``lookup_file`` finds it.

    Its id is not that of the source: a user supplied the content, so it must not reach others.
    """
    for user in disk.table.users():
        top = disk.replicas.tree.directory(user)
        path = copy.path[len(top) :]
        for cached in disk.covering(user, path) if is_below(copy.path, top) else ():
            record = cached.record
            if (entry := _plain_entry(disk, cached, path)) is not None:
                file_id = f"tree-of-{record.user.uid}:{entry.inode}"
                origin = origin_with_identity(record.home, 0, file_id, entry.ctime_ns)
                return FileVersion(path, entry.size_bytes, entry.mtime_ns, origin)
    return None


def has_other_version(disk: Registry, version: FileVersion, user: User) -> bool:
    """Whether a copy has a small file at the path of a file version, but not that version."""
    entries = [cached.entry_at(version.path) for cached in disk.covering(user, version.path)]
    if all(entry is None or is_version(entry, version) for entry in entries):
        return False
    with disk.visiting(user, f"look at the copy of {os.fsdecode(version.path)}") as files:
        status = files.status(version.path)
        if status is None or not disk.editor.is_replaceable(files, version.path, status):
            return False
        return not disk.editor.replica_at(version.path, status)


def starting_with(disk: Registry, prefix: bytes, user: User) -> list[bytes]:
    """The paths of the user's replicas and listed entries that complete a name's beginning."""
    end = prefix + b"\xff" * NAME_MAX_BYTES
    pages = disk.replicas.index.entries_between(prefix, end, name=user.name, uid=user.uid)
    paths = {entry.replica.path for page in pages for entry in page if entry.links}
    for cached in disk.covering(user, parent_of(prefix)):
        record, listing = cached.record, cached.listing
        first, last = (listing.index_of(record.name_of(path) or b"") for path in (prefix, end))
        for index in range(max(first, 0), last + 1):
            paths.update(map(record.path_of, listing.segment(index)))

    return sorted(
        path for path in paths if path.startswith(prefix) and b"/" not in path[len(prefix) :]
    )


def _plain_entry(disk: Registry, cached: CachedDirectory, path: bytes) -> Entry | None:
    """The entry at a path, if it is a read-only small file that is intact."""
    record = cached.record
    with disk.visiting(record.user, f"look at the copy of {os.fsdecode(path)}") as files:
        entry = cached.entry_at(path) if cached.ready else None
        if entry is None or not record.is_plain(entry):
            return None
        disk.replicas.root.check_mounted()
        check = CopyCheck(disk, record, cached.listing, files)
        intact = check.is_intact(cached.listing.index_of(entry.name), entry, files.status(path))
        return entry if intact and cached.record is record else None


def link_download(
    disk: Registry,
    replica: Replica,
    version: FileVersion,
    seen_s: float | None,
    requesters: Sequence[User],
    waiting: Sequence[User],
) -> dict[int, str]:
    """Link the replica that a download or a repair has finished; returns the paths by uid.

    The ``requesters`` have just seen the source. The ``waiting`` users have not, so they get a link
    only if ``UserLinks.fillable`` allows it. Needs the lock of the replicas. Raises LocalError.
    """
    others = [user for user in dict.fromkeys(waiting) if user not in requesters]
    allowed = [user for user in others if disk.editor.links.fillable(user, [version])]
    seen = None if seen_s is None else (version, seen_s)
    paths, failed = link_replica(disk, replica, [*allowed, *requesters], seen)
    for uid, error in failed.items():
        log.warning("no link for uid %d: %s", uid, error)
    return paths


def take_given_up(disk: Registry, user: User, directory: bytes) -> list[bytes]:
    """The hidden files of a directory that no repair will link for a user who still keeps them.

    Each is returned once, for the client to request it. Raises LocalError.
    """
    store, paths = disk.replicas, []
    with store.lock:
        for version_id, hidden in store.hidden_in(directory).items():
            replica = store.index.find(version_id) if user in hidden.given_up else None
            hidden.given_up.discard(user)
            if replica is None or user not in store.index.links(version_id):
                continue
            if (
                user.uid in store.index.pinned_by(version_id)
                or any(cached.shows(replica.path) for cached in disk.covering(user, replica.path))
                or disk.claims.jobs_on([user.uid], replica.path)
            ):
                paths.append(replica.path)
    return paths


def link_replica(
    disk: Registry, replica: Replica, users: Sequence[User], seen: Seen | None = None
) -> tuple[dict[int, str], dict[int, LocalError]]:
    """Link a replica for these users; returns the paths and the errors, each by uid.

    ``seen``: the version that the request saw at the source, and when; None for a file from ``cp``.
    Needs the lock of the replicas. Raises LocalError if the index fails.
    """
    refused: dict[int, LocalError] = {}
    for user in users:
        try:
            _make_way(disk, user, replica, seen)
        except LocalError as error:
            refused[user.uid] = error

    paths, failed = disk.editor.link(replica, [u for u in users if u.uid not in refused], seen)
    return paths, refused | failed


def _make_way(disk: Registry, user: User, replica: Replica, seen: Seen | None) -> None:
    """Prepare the copies of directories for a link to a replica.

    The copies that show the path hold the replica from now on, since their jobs see the name.
    Raises SourceChanged if one has a later state of the path, and CacheDirUnusable if the link
    would take other names from a job.
    """
    path = replica.path
    copies = disk.covering(user, path)
    owners = [cached for cached in copies if cached.owns(path)]
    if copies:
        if seen is not None:
            for scan in disk.history.scans_after(user, path, seen[1]):
                if scan.covers(path) and not is_version(scan.state(path), seen[0]):
                    raise outdated(path)
        _clear(disk, user, path, owners[0] if owners else None)

    if seen is not None:
        _rescue_hidden_edit(disk, user, owners, seen[0], replica)

    if not all(seen and is_version(owner.entry_at(path), seen[0]) for owner in owners):
        disk.history.note_current(user, path)
        with disk.visiting(user, f"replace the copy of {os.fsdecode(path)!r}") as files:
            if disk.editor.is_link(
                files, path
            ):  # only a replica's further names can be symbolic links
                redirect_extra_links(disk, files, path)

    # New files from ``cp`` are not held: a job's checkpoints would fill the cache.
    hosts = [cached for cached in copies if cached.shows(path)] if seen else owners
    former = _held_versions(disk, path) - {replica.version_id}
    holders = dict.fromkeys(hosts, disk) | _holders_of(disk, user, former)
    for cached, its_disk in holders.items():
        # A further hard link keeps showing the version that it was made for.
        released = former.difference(cached.record.extra_links.values()) & cached.kept
        _hold_extra_replica(its_disk, cached, replica, released)


def _rescue_hidden_edit(
    disk: Registry,
    user: User,
    owners: list[CachedDirectory],
    version: FileVersion,
    replica: Replica,
) -> None:
    """Rescue a small file that a job has edited without a change of its size or mtime.

    Only a replica of the version that was copied can show that, since any other differs anyway.
    """
    entries = (owner.entry_at(version.path) for owner in owners)
    entry = next((each for each in entries if is_version(each, version)), None)
    if entry is None or entry.size_bytes > PACKED_FILE_MAX_BYTES:
        return

    def content() -> bytes:
        with open(disk.replicas.objects.open(replica.version_id), "rb") as file:
            return file.read()

    with disk.visiting(user, f"keep the edits of {os.fsdecode(version.path)!r}") as files:
        disk.editor.rescue_hidden_edit(files, version.path, entry, content)


def hold_prefetched(disk: Registry, version: FileVersion, replica: Replica) -> None:
    """Let the site copies that await a large file hold it, so that it stays as long as they do."""
    for cached in disk.all():
        entry = cached.awaited.pop(version.path, None)
        if cached.record.staged and is_version(entry, version):
            disk.set_used(cached)
            _hold_extra_replica(disk, cached, replica, set())


def _held_versions(disk: Registry, path: bytes) -> set[VersionId]:
    versions = disk.replicas.index.versions_of(path) if disk.holds.holders else {}
    return {version_id for version_id in versions if version_id in disk.holds.holders}


def _holders_of(disk: Registry, user: User, ids: set[VersionId]) -> dict[CachedDirectory, Registry]:
    """The user's copies on any disk that hold one of these replicas, if only behind a link."""
    holders = disk.holds.holders_of(ids).items()
    return {cached: its_disk for cached, its_disk in holders if cached.record.user == user}


def _clear(disk: Registry, user: User, path: bytes, owner: CachedDirectory | None) -> None:
    """Clear the directories and links that are in the way of a link at a path.

    ``owner``: a copy that lists the path.
    """
    with disk.visiting(user, f"replace the copy of {os.fsdecode(path)!r}") as files:
        make_parents(disk, files, user, path)
        status = files.status(path)
        if owner is not None and is_directory(status):
            disk.editor.link_to_original(files, owner.record, path, path)
            for cached in (owner, *disk.overlapping(owner)):
                disk.note_replaced(cached, [path])

        record = disk.replicas.copies.declaring_writable(user, path)
        if record is not None and disk.editor.is_work_file(files, path, status):
            root = os.fsdecode(record.root)
            raise CacheDirUnusable(f"it is a writable file in the copy of {root!r}: get that")


def make_parents(disk: Registry, files: UserFiles, user: User, path: bytes) -> None:
    """Where a copy has a file or a link above a path, put a directory.

    A link to the original stays while its copy is in use: a job reads the files beside the path
    through it, and they cannot be listed. Raises CacheDirUnusable then.
    """
    for parent in with_ancestors(parent_of(path)):
        status = files.status(parent)
        if status is None:
            continue
        if is_directory(status):
            return
        owners = [cached for cached in disk.covering(user, parent) if cached.owns(parent)]
        if files.link_text(parent) == parent and any(is_in_use(disk, cached) for cached in owners):
            raise CacheDirUnusable(
                f"a job uses a copy in which {os.fsdecode(parent)!r} is a link to the original"
            )
        if owners:
            disk.history.note_current(user, parent)
            disk.editor.make_link_farm(files, owners[0].record, parent, ())
        for cached in owners:
            if (entry := cached.entry_at(parent)) and entry.kind is not Kind.DIRECTORY:
                disk.note_replaced(cached, [parent])
        return


def is_in_use(disk: Registry, cached: CachedDirectory) -> bool:
    """Whether a client holds a copy, or a process uses it."""
    directory_id = cached.record.directory_id
    return disk.replicas.uses.held(directory_id) or bool(disk.in_use([directory_id]))


def _hold_extra_replica(
    disk: Registry, cached: CachedDirectory, replica: Replica, former: set[VersionId]
) -> None:
    """Keep a file that was fetched singly for as long as its cached directory stays.

    The ``former`` versions of the file are released, unless the directory is busy.
    """
    record = cached.record
    with disk.lock:
        if replica.version_id in cached.kept:
            return
        record.extra_replicas.append(replica.version_id)
        record.large_bytes += replica.stored_bytes
        cached.saved = False
    disk.holds.add(cached, [replica.version_id])
    if former and not cached.busy:
        freed = disk.replicas.index.find_all(list(former)).values()
        with disk.lock:
            record.large_bytes = max(0, record.large_bytes - sum(old.stored_bytes for old in freed))
            record.extra_replicas = [key for key in record.extra_replicas if key not in former]
        disk.holds.keep_only(cached, cached.kept - former)
