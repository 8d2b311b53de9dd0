"""Collects the entries of a scan in any order, and hands them out sorted.

A *record* is a byte string: name, NUL, hard link key and encoded entry. Records sort by name, and
take half the memory of objects.
"""

from __future__ import annotations

import errno
import os
import stat
from collections.abc import Callable, Iterator
from functools import cache

import msgspec

from swarmcache.directories.client.known_modes import KnownModes
from swarmcache.directories.workers.operations import StatusFields
from swarmcache.engine.wire.snapshot import ENTRY_PATH_MAX_BYTES, PACKED_FILE_MAX_BYTES, Entry, Kind
from swarmcache.system.files.attributes import known_group, may_hide_acl
from swarmcache.system.logic.copy_modes import is_owners_program

FILE_KEY_BYTES = 16
ENTRIES_PER_STEP = 4096

Examined = tuple[bytes, StatusFields]  # with the name in the tree

_UNIQUE = bytes(FILE_KEY_BYTES)  # the hard link key of an entry that has no other name
_ARRAY = b"\xdd"  # in MessagePack, followed by a length of four bytes
_READABLE_BY_ALL = 0o444
_TIME_END_NS = 2**63
_TOO_DEEP = f"it is nested too deeply: a path in it has more than {ENTRY_PATH_MAX_BYTES:,} bytes"
_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(list[Entry]).decode


@cache
def _is_public_file(st_mode: int) -> bool:
    return stat.S_ISREG(st_mode) and st_mode & _READABLE_BY_ALL == _READABLE_BY_ALL


class ScanRecords:
    """The records of one scan. Several threads may add to them."""

    def __init__(self, known_modes: KnownModes) -> None:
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
            marks = (size_bytes, mtime_ns, ctime_ns, inode if stable_inodes else 0)
            is_ordinary = _is_public_file(st_mode) and links == 1
            in_range = size_bytes <= PACKED_FILE_MAX_BYTES and 0 <= mtime_ns < _TIME_END_NS
            if not (is_ordinary and in_range and device == root_device):
                mode = None
            elif may_have_acl(st_mode):
                mode = self._known_modes.mode_of(marks, st_mode)
            else:
                mode = st_mode & 0o777

            if mode is None:
                others.append((name, fields))
            else:
                rights = (mode, group_of(gid), uid == reader_uid and is_program(mode))
                entry = Entry(name, file_kind, *marks, st_mode & 0o111 > 0, b"", b"", *rights)
                records.append(name + separator + _encode(entry))

        self.unsorted.extend(records)
        return others

    def names(self) -> list[bytes]:
        return [record[: record.index(0)] for record in self.unsorted]

    def take_entries(self, step: Callable[[], object]) -> Iterator[Entry]:
        """Consume the records in order. Further names of an inode become hard links.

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
    """Decode sorted records in one call. ``last``: the name before them. Raises OSError."""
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
