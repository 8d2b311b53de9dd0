"""Tells a job's entries from swarmcache's, in a process other than the daemon.

It reads the snapshots and, since the daemon locks the index, the manifests from which that is
built. So it also works after the daemon has died. A daemon under another account keeps its records
to itself. Its entries are recognised by their owner instead.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from functools import cached_property
from glob import escape, glob
from operator import attrgetter

from swarmcache.directories.logic.provenance import Provenance
from swarmcache.engine.layout.object_files import VERSION_ID_NAME, ObjectFiles
from swarmcache.engine.layout.user_tree import User
from swarmcache.errors import LocalError
from swarmcache.store.records.given import Ledger, read_given
from swarmcache.store.records.record import CachedDirectory
from swarmcache.store.records.table import CopyTable, RecordFiles, read_records
from swarmcache.system.files.descriptors import closing_fd
from swarmcache.system.files.directory_identity import UNKNOWN_BIRTH, birth_of
from swarmcache.system.files.disk_calls import OPEN_DIRECTORY, Stamp
from swarmcache.system.linux import O_PATH
from swarmcache.values.ids import VersionId
from swarmcache.values.locations import OWN_DIRECTORY
from swarmcache.values.views import behind_view, view_of

_state_of = attrgetter("st_ino", "st_size", "st_mtime_ns")  # equal to ``Given.in_view``


class RecordReader:
    """The records of this user's directory in a cache. What cannot be read counts as unrecorded.

    For one thread at a time.
    """

    def __init__(self, user_directory: bytes) -> None:
        """Raises OSError if the directory is gone."""
        cache, name = os.path.split(os.fsdecode(user_directory))
        self._top = user_directory
        self._user = User(os.geteuid(), name)
        self._daemon_uid = os.lstat(user_directory).st_uid
        self._copies = CopyTable(self._daemon_uid)
        self._objects_path = f"{cache}/{OWN_DIRECTORY}/objects"
        self._objects: ObjectFiles | None = None
        self._given: dict[bytes, Ledger] = {}  # by view
        self._sources: dict[bytes, dict[tuple[object, bytes], bytes]] = {}  # by view, state, name
        self._resources = ExitStack()

        with suppress(OSError):
            self._objects = ObjectFiles(self._open(self._objects_path))
            files = RecordFiles(self._open(cache))
            for record in read_records(cache):
                self._copies.add(CachedDirectory(record, files.listing(record)))

    def _open(self, directory: str) -> int:
        fd = os.open(directory, OPEN_DIRECTORY)
        self._resources.callback(os.close, fd)
        return fd

    def close(self) -> None:
        self._resources.close()

    def has_made(self, directory: bytes) -> bool:
        """Whether the daemon has made a directory, even under another name. Raises OSError.

        It is sticky until it gets its original's mode, and recorded from then on.
        """
        with closing_fd(os.open(directory, O_PATH | os.O_NOFOLLOW)) as fd:
            return bool(os.fstat(fd).st_mode & stat.S_ISVTX) or birth_of(fd) in self._births

    @cached_property
    def _births(self) -> set[int]:
        records = (cached.record for cached in self._copies.by_id.values())
        return {birth for record in records for birth in record.births.values()} - {UNKNOWN_BIRTH}

    def is_of_job(self, path: bytes, status: os.stat_result) -> bool:
        """Whether a job has made or changed the file or link at a path in the user's directory."""
        source, view = behind_view(path).removeprefix(self._top), view_of(path)
        if view and self.given_in(os.path.dirname(path))(os.path.basename(path), status):
            return False
        if view and self._is_in_renamed_directory(view, source, status):
            return False

        link_text = b""
        with suppress(OSError):
            link_text = os.readlink(path)

        # Snapshots describe the shared paths, and not what a view has in their place.
        copies = CopyTable(self._daemon_uid) if view else self._copies
        with suppress(LocalError):
            found = copies.provenance(
                self._user, source, status, link_text, self._replica_at(source, status)
            )
            return found is Provenance.JOB
        return True

    def given_in(self, directory: bytes) -> Callable[[bytes, os.stat_result], bool]:
        """For a directory of a view: a quick test of whether a name is as the daemon gave it."""
        view = view_of(directory)
        given, start = self._given_to(view), directory.removeprefix(view) + b"/"
        return lambda name, status: (given.get(start + name) or ())[:3] == _state_of(status)

    def _is_in_renamed_directory(self, view: bytes, source: bytes, status: os.stat_result) -> bool:
        """Whether an entry is unchanged, and was given in a directory that is no longer there."""
        if view not in self._sources:
            given = self._given_to(view).items()
            self._sources[view] = {(it.in_view, os.path.basename(at)): at for at, it in given if it}

        former = self._sources[view].get((_state_of(status), os.path.basename(source)))
        return former is not None and not os.path.lexists(view + os.path.dirname(former))

    def _given_to(self, view: bytes) -> Ledger:
        if view not in self._given:
            self._given[view] = {}
            with suppress(OSError):
                self._given[view] = read_given(self._open(os.fsdecode(view)))
        return self._given[view]

    def _replica_at(self, source: bytes, status: os.stat_result) -> Iterator[Stamp]:
        """Yield what was recorded of a file, if it is a link to a replica of this source."""
        if self._objects is None or status.st_nlink < 2 or status.st_ino not in self._version_ids:
            return

        decoded = self._objects.manifest(self._version_ids[status.st_ino])
        if decoded is not None and (version := decoded[0]).path == source:
            yield Stamp(version.size_bytes, version.mtime_ns, 0, Stamp.of(status).inode)

    @cached_property
    def _version_ids(self) -> dict[int, VersionId]:
        """The version id of each replica, by its inode."""
        found = {}
        for directory in glob(f"{escape(self._objects_path)}/??"):
            with suppress(OSError), os.scandir(directory) as entries:
                objects = (entry for entry in entries if VERSION_ID_NAME.fullmatch(entry.name))
                found.update(
                    {entry.inode(): VersionId(bytes.fromhex(entry.name)) for entry in objects}
                )
        return found
