"""Makes the entries of a scan in any order, and hands them out sorted.

Until then each is encoded as one byte string: name, NUL, hard link key and entry. These sort by
name, and take half the memory of objects.
"""

from __future__ import annotations

import errno
import os
import stat
import threading
from collections.abc import Callable, Iterator
from functools import cache
from typing import NamedTuple

import msgspec
from blake3 import blake3

from swarmcache.chunks import sparse_data_bytes
from swarmcache.directories.client.root import Root
from swarmcache.engine.wire.directories import Scan
from swarmcache.engine.wire.snapshot import (
    ENTRY_PATH_MAX_BYTES,
    PACKED_FILE_MAX_BYTES,
    Entry,
    Kind,
    decode_segment,
    split_segments,
)
from swarmcache.system import open_files
from swarmcache.system.files.attributes import known_group, may_hide_acl, rights_of
from swarmcache.system.logic.copy_modes import NO_ID, Rights, is_owners_program, source_mode
from swarmcache.system.workers.operations import FILE, Fingerprint, StatusFields

FILE_KEY_BYTES = 16
ENTRIES_PER_STEP = 4096

Examined = tuple[bytes, StatusFields]  # with the name in the tree

_UNIQUE = bytes(FILE_KEY_BYTES)  # the hard link key of an entry that has no other name
_ARRAY = b"\xdd"  # in MessagePack, followed by a length of four bytes
_READABLE_BY_OTHERS = stat.S_IRGRP | stat.S_IROTH
_READABLE_BY_ALL = 0o444
_TIME_END_NS = 2**63
_TOO_DEEP = f"it is nested too deeply: a path in it has more than {ENTRY_PATH_MAX_BYTES:,} bytes"
_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(list[Entry]).decode


class Status(NamedTuple):
    """What a scan needs of an ``lstat``, in the order of ``fields_of``."""

    st_mode: int
    st_ino: int
    st_dev: int
    st_nlink: int
    st_uid: int
    st_size: int
    st_blocks: int
    st_mtime_ns: int
    st_ctime_ns: int
    st_gid: int


class ScannedFiles:
    """Makes the entries of regular files: their rights, and what their hard links share.

    It adds them to ``records``. ``sparse``: see ``Snapshot``.
    """

    def __init__(self, root: Root, task: Scan) -> None:
        self._root = root
        self._task = task
        self._uid = os.geteuid()
        self._known_modes = _KnownModes(task.former)
        self.records = _EncodedEntries(self._known_modes)
        self.sparse: dict[bytes, int] = {}

    def needs_no_call(self, status: Status) -> bool:
        """Whether ``add`` neither waits nor fails."""
        plain = stat.S_ISREG(status.st_mode) and abs(status.st_mtime_ns) < _TIME_END_NS
        mode_tells_all = self._mode_grants_reading(status) and not may_hide_acl(status.st_mode)
        return plain and not self._task.careful and mode_tells_all

    def add(self, name: bytes, source: bytes, status: Status) -> None:
        """Record a regular file. Raises OSError if it cannot be read."""
        if self._task.careful or not self._is_readable(source or name, status):
            fd = open_files.track(os.open(source or name, FILE, dir_fd=self._root.fd))
            try:
                os.read(fd, 1)
            finally:
                open_files.close(fd)
        if abs(status.st_mtime_ns) >= _TIME_END_NS:
            raise OSError(0, "its modification time is out of range")

        rights = self._rights(source or name, status).for_reader(self._uid, status.st_uid)
        stable = self._task.stable_inodes and status.st_dev == self._root.status.st_dev
        entry = Entry(
            name,
            Kind.FILE,
            status.st_size,
            status.st_mtime_ns,
            status.st_ctime_ns,
            status.st_ino if stable else 0,
            bool(status.st_mode & 0o111),
            source=source,
            mode=rights.mode,
            group=rights.group,
            own_program=rights.own_program,
        )
        if entry.large and (data_bytes := sparse_data_bytes(status)) is not None:
            self.sparse[name] = data_bytes
        # A large file from outside is stored once in any case, under its real path.
        linked = entry.packed if source else status.st_nlink > 1
        self.records.add(entry, _file_key(source, status) if linked else None)

    def _rights(self, path: bytes, status: Status) -> Rights:
        """The rights of a file. ``getxattr`` takes no directory descriptor, hence ``/proc``."""
        if may_hide_acl(status.st_mode):
            fingerprint = (status.st_size, status.st_mtime_ns, status.st_ctime_ns, status.st_ino)
            if (mode := self._known_modes.mode_of(fingerprint, status.st_mode)) is not None:
                return Rights(mode, known_group(status.st_gid))

        reachable = os.path.join(b"/proc/self/fd/%d" % self._root.fd, path)
        return rights_of(status.st_mode, status.st_gid, reachable)

    def _is_readable(self, path: bytes, status: Status) -> bool:
        """Whether the user may read a file, judged without opening it.

        If an ACL denies it nevertheless, the pack fails and the next scan is ``careful``.

        Access through a group is checked at the source. The mode does not tell which group an ACL
        admits, and when a user leaves it the file does not change, so a peer would send its pack.
        """
        if self._mode_grants_reading(status):
            return True
        is_own = status.st_uid == self._uid
        return not is_own and os.access(path, os.R_OK, dir_fd=self._root.fd, effective_ids=True)

    def _mode_grants_reading(self, status: Status) -> bool:
        needed = stat.S_IRUSR if status.st_uid == self._uid else _READABLE_BY_OTHERS
        return status.st_mode & needed == needed


def _file_key(real_path: bytes, status: Status) -> bytes:
    """A key that is equal for all names of one file.

    It includes the size and times, since Btrfs subvolumes behind one export repeat inode numbers.
    """
    fingerprint = (
        status.st_dev,
        status.st_ino,
        status.st_size,
        status.st_mtime_ns,
        status.st_ctime_ns,
    )
    only_name = real_path if status.st_nlink < 2 else b""
    return blake3(b"%d %d %d %d %d " % fingerprint + only_name).digest(FILE_KEY_BYTES)


class _KnownModes:
    """The modes that an earlier scan has found for the files of a tree, with their ACLs applied.

    Reading an ACL costs a file server one call for each file, where the rest of a scan costs one
    for each hundred. A new ACL changes the ctime, so that of an unchanged file need not be read
    again.

    Thread-safe. The snapshot is decoded on first use, since most trees never need it.
    """

    def __init__(self, snapshot: bytes) -> None:
        """``snapshot``: that of the earlier scan; empty if there is none."""
        self._snapshot = snapshot
        self._lock = threading.Lock()
        self._modes: dict[int, int] | None = None  # by the hash of the fingerprint, to save memory

    def mode_of(self, fingerprint: Fingerprint, st_mode: int) -> int | None:
        """The mode for the copy of a file; None if the file is new or has changed."""
        if self._modes is None:
            self._load()
        assert self._modes is not None
        mode = self._modes.get(hash(fingerprint))
        # A server with whole seconds may have kept the ctime through a chmod.
        return None if mode is None or mode & ~source_mode(st_mode) else mode

    def _load(self) -> None:
        with self._lock:
            if self._modes is None:
                self._modes = {
                    hash(entry.fingerprint): entry.mode
                    for segment in (split_segments(self._snapshot) if self._snapshot else ())
                    for entry in decode_segment(segment)
                    # A scan that recorded no group has not applied the ACL either.
                    if entry.kind is Kind.FILE and entry.inode and entry.group != NO_ID
                }


@cache
def _is_public_file(st_mode: int) -> bool:
    return stat.S_ISREG(st_mode) and st_mode & _READABLE_BY_ALL == _READABLE_BY_ALL


class _EncodedEntries:
    """The encoded entries of one scan. Several threads may add to them."""

    def __init__(self, known_modes: _KnownModes) -> None:
        self._known_modes = known_modes
        self.unsorted: list[bytes] = []

    def add(self, entry: Entry, key: bytes | None = None) -> None:
        """Record an entry. ``key``: what all names of its file have, if there may be several."""
        self.unsorted.append(b"".join((entry.name, b"\0", key or _UNIQUE, _encode(entry))))

    def add_ordinary(
        self, examined: list[Examined], root_device: int, stable_inodes: bool
    ) -> list[Examined]:
        """Record the small files on a device that have one name, are public and need no call.

        These are most files of most trees, so this is one loop. Returns the other entries.
        """
        file_kind, separator = Kind.FILE, b"\0" + _UNIQUE
        group_of, may_have_acl = cache(known_group), cache(may_hide_acl)
        is_program, reader_uid = cache(is_owners_program), os.geteuid()
        records, others = [], []
        for name, fields in examined:
            st_mode, inode, device, links, uid, size_bytes, _, mtime_ns, ctime_ns, gid = fields
            fingerprint = (size_bytes, mtime_ns, ctime_ns, inode if stable_inodes else 0)
            is_ordinary = _is_public_file(st_mode) and links == 1
            in_range = size_bytes <= PACKED_FILE_MAX_BYTES and 0 <= mtime_ns < _TIME_END_NS
            if not (is_ordinary and in_range and device == root_device):
                mode = None
            elif may_have_acl(st_mode):
                mode = self._known_modes.mode_of(fingerprint, st_mode)
            else:
                mode = st_mode & 0o777

            if mode is None:
                others.append((name, fields))
            else:
                rights = (mode, group_of(gid), uid == reader_uid and is_program(mode))
                entry = Entry(name, file_kind, *fingerprint, st_mode & 0o111 > 0, b"", b"", *rights)
                records.append(name + separator + _encode(entry))

        self.unsorted.extend(records)
        return others

    def names(self) -> list[bytes]:
        return [record[: record.index(0)] for record in self.unsorted]

    def take_entries(self, step: Callable[[], object]) -> Iterator[Entry]:
        """Consume the entries in order. Further names of an inode become hard links.

        ``step`` is called now and then, to show that the scan advances. Raises OSError.
        """
        first_names: dict[bytes, bytes] = {}
        self.unsorted.sort(reverse=True)
        last = b""
        while self.unsorted:
            step()
            batch = self.unsorted[: -ENTRIES_PER_STEP - 1 : -1]
            del self.unsorted[-ENTRIES_PER_STEP:]
            if entries := _entries_of(batch, last, first_names):
                last = entries[-1].name
            yield from entries


def _entries_of(records: list[bytes], last: bytes, first_names: dict[bytes, bytes]) -> list[Entry]:
    """Decode sorted entries in one call. ``last``: the name before them. Raises OSError."""
    encoded = []
    for record in records:
        name, _, rest = record.partition(b"\0")
        if name == last:  # a listing may repeat a name while its directory changes
            continue
        if len(name) > ENTRY_PATH_MAX_BYTES:
            raise OSError(errno.ENAMETOOLONG, _TOO_DEEP)

        last, key = name, rest[:FILE_KEY_BYTES]
        first = name if key == _UNIQUE else first_names.setdefault(key, name)
        if first is name:
            encoded.append(rest[FILE_KEY_BYTES:])
        else:
            encoded.append(_encode(Entry(name, Kind.HARD_LINK, target=first)))
    return _decode(b"".join([_ARRAY, len(encoded).to_bytes(4), *encoded]))
