"""Converts what earlier releases have stored in a cache directory, before its first request.

A migration must be safe to repeat, also after it was killed half way, and must have synced its
changes when it returns. To add one, list it here and raise ``cache_root.FORM``.
"""

from __future__ import annotations

import logging
import os
import zlib
from array import array
from collections import defaultdict
from collections.abc import Callable
from contextlib import suppress

import msgspec

from swarmcache.engine.layout.user_tree import User
from swarmcache.engine.logic.claims import Job
from swarmcache.errors import NoSpace
from swarmcache.store.directories.registry import Registry
from swarmcache.store.directories.status_checksums import entries_of, status_checksum
from swarmcache.store.files.cache_root import FORM
from swarmcache.store.files.user_files import UserFiles, is_directory
from swarmcache.store.records.record import PostponedRemoval, Record, Scope
from swarmcache.system.files.directory_identity import is_overlay
from swarmcache.system.files.disk_calls import Stamp, disk_errors
from swarmcache.values.paths import with_ancestors

log = logging.getLogger(__name__)


class _OldRecord(msgspec.Struct):
    contents: dict[bytes, list[int]] = {}  # by directory: the CRC-32 of each name


def _retire_extractions(registry: Registry) -> None:
    """Migration 1: retires the extractions of 0.14.0 and older, whose members lack their own modes.

    No request asks for them again (``UNPACKER_REVISION``). Each stays for the jobs that use it, and
    its pins pass to the next extraction of its source. Those of 0.3.0 also get a name and
    checksums: that release named the directory after the archive, and recorded only the names of
    the entries.
    """
    for cached in registry.all():
        record = cached.record
        if record.scope is not Scope.EXTRACTION or record.passes_pins_on:
            continue

        if record.complete and not record.status_checksums:
            old = msgspec.msgpack.decode(registry.records.encoded(record), type=_OldRecord)
            with registry.visiting(record.user, f"check {os.fsdecode(record.root)}") as files:
                record.status_checksums = _checksums(record, old, files)
        record.archive = record.archive or os.path.basename(record.root)
        record.passes_pins_on = True
        registry.save(cached)


def _checksums(record: Record, old: _OldRecord, files: UserFiles) -> dict[bytes, bytes]:
    """The status checksums of the recorded names; none if one of those is missing."""
    checksums = {}
    for directory in record.directory_hashes:
        names = set(old.contents.get(directory, ()))
        found = [
            (base, status)
            for base, status in entries_of(record, files, directory)
            if not base or zlib.crc32(base) in names
        ]
        if names - {zlib.crc32(base) for base, _ in found} or not (found or directory):
            return {}
        checksums[directory] = array("I", (status_checksum(*item) for item in found)).tobytes()
    return checksums


class _OldClaim(msgspec.Struct, tag="claim"):
    job: Job
    paths: list[bytes]


class _Remains(msgspec.Struct, tag="remains"):
    """The links that stand for an evicted copy. Only a whole directory has ``since_s``."""

    user: User
    path: bytes
    since_s: float
    size_bytes: int
    inodes: int


def _convert_claims(registry: Registry) -> None:
    """Migration 2: converts the journal of 0.15.0, whose claims are on paths instead of copies.

    The remains of a directory become an unfinished copy, which is removed with what was added to it
    once no job has a path in it. ``eviction/aliases.py`` removes the other links.
    """
    users = {user.uid: user for user in registry.replicas.tree.users()}
    roots: defaultdict[int, set[bytes]] = defaultdict(set)  # of the remains, by uid
    for line in registry.claims.read_journal():
        old = None
        with suppress(msgspec.DecodeError):
            old = msgspec.json.Decoder(_OldClaim | _Remains).decode(line)

        if isinstance(old, _OldClaim) and (user := users.get(old.job.uid)):
            for path in filter(registry.claims.keys_of(old.job).__contains__, old.paths):
                _claim_copies_at(registry, old.job, user, path)
        elif isinstance(old, _Remains) and old.since_s:
            _adopt(registry, old)
            roots[old.user.uid].add(old.path)

    for job in registry.claims.jobs():
        above = {each for path in registry.claims.keys_of(job) for each in with_ancestors(path)}
        registry.claims.claim(job, above & roots[job.uid])


def _claim_copies_at(registry: Registry, job: Job, user: User, path: bytes) -> None:
    directories = [each for each in registry.covering(user, path) if each.record.root == path]
    for cached in directories:
        registry.claim(job, frozenset(), cached)
    if not directories:
        registry.claims.claim(job, registry.claim_keys(user, path))


def _adopt(registry: Registry, remains: _Remains) -> None:
    if registry.directories_around(remains.user, remains.path):
        return

    record = Record(remains.user, remains.path, Scope.DIRECTORY)
    record.created_s = record.used_s = remains.since_s
    record.stored_bytes, record.inodes = remains.size_bytes, remains.inodes
    record.postponed = PostponedRemoval(parts={b""})
    cached = registry.acquire(record)
    try:
        registry.save(cached)
    finally:
        registry.release(cached)


def _unlink_former_replicas(registry: Registry) -> None:
    """Migration 2: removes the users' links to replicas that 0.15.0 has moved into ``partial/``.

    That release moved a suspect replica there for its check.
    """
    store = registry.replicas
    for partial in store.partials.listed():
        status = os.lstat(partial.version.version_id.hex(), dir_fd=store.partials.fd)
        if status.st_nlink > 1:
            store.tree.unlink_all(partial.version.path, Stamp.of(status).inode)


def _convert_from_0_15(registry: Registry) -> None:
    _unlink_former_replicas(registry)
    _convert_claims(registry)


def _drop_inodes_of_directories(registry: Registry) -> None:
    """Migration 3: on an overlay, takes the inode numbers of directories out of the records.

    0.16.0 recognised a directory by that number; see ``directory_identity.py``.
    """
    if not is_overlay(os.fstat(registry.replicas.root.fd).st_dev):
        return

    for cached in registry.all():
        record = cached.record
        with registry.visiting(record.user, f"check {os.fsdecode(record.root)}") as files:
            record.births = {name: files.birth(record.path_of(name)) for name in record.births}
            record.status_checksums = {
                directory: _without_inodes(record, files, directory)
                for directory in record.status_checksums
            }
        registry.save(cached)


def _without_inodes(record: Record, files: UserFiles, directory: bytes) -> bytes:
    """The status checksums of an extraction's directory, with today's for its subdirectories."""
    converted = {}
    for base, status in entries_of(record, files, directory):
        if is_directory(status):
            old_checksum = zlib.crc32(b"%s/%d %d" % (base, status.st_ino, status.st_mode))
            converted[old_checksum] = status_checksum(base, status)

    recorded = array("I", record.status_checksums[directory])
    return array("I", (converted.get(checksum, checksum) for checksum in recorded)).tobytes()


MIGRATIONS: dict[int, Callable[[Registry], None]] = {
    1: _retire_extractions,
    2: _convert_from_0_15,
    3: _drop_inodes_of_directories,
}
assert list(MIGRATIONS) == list(range(1, FORM + 1)), "each form has its migration"


def migrate(registry: Registry) -> None:
    """Bring a newly opened cache directory to today's form. Raises LocalError."""
    root = registry.replicas.root
    for number in root.form_marks.pending():
        try:
            with disk_errors(f"convert {root.own} to form {number}"):
                root.form_marks.begin(number)
                MIGRATIONS[number](registry)
                root.form_marks.end(number)
        except NoSpace as error:  # a daemon must start on a full disk, to make room
            log.warning("%s; the next start tries again", error)
            return
