"""Writes the members of an archive into an empty directory.

No path is used before ``lstat`` has shown all its parents to be directories. A directory is never
replaced, and no call follows a link in the last component, so no write can pass through a link.

Invariant: nothing outside the directory is created or changed. Memory does not grow with the number
of members.
"""

from __future__ import annotations

import marshal
import os
import stat
import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from typing import IO

from swarmcache.errors import ArchiveRefused
from swarmcache.inputs.archives.compression import decode_streams, decoder_of
from swarmcache.inputs.archives.streams import ArchiveFile, Kind, Member, Stream, disk_bytes, shown
from swarmcache.inputs.archives.tar_reader import HEADER_BYTES, is_header, tar_members
from swarmcache.inputs.archives.variants import NoArchive
from swarmcache.inputs.archives.zip_reader import LOCAL_MAGIC, Index, ZipReader, find_index
from swarmcache.system.files.attributes import own_account
from swarmcache.system.logic.copy_modes import UNKNOWN, CopyModes, Rights, source_mode
from swarmcache.values.blocks import USUAL_BLOCK_BYTES
from swarmcache.values.paths import parent_of

PATH_MAX_BYTES = 4095  # as in Linux
KNOWN_DIRECTORIES_MAX = 2048  # each saves a call of lstat
PENDING_IN_MEMORY_BYTES = 1 << 20
_DIRECTORY_MODE = 0o755  # if the archive has none for it

_UNSUPPORTED = {
    b"7z\xbc\xaf\x27\x1c": "7z",
    b"Rar!\x1a\x07": "RAR",
    b"\x04\x22\x4d\x18": "LZ4",
    b"LZIP": "lzip",
    b"\x89LZO": "lzop",
    b"\x5d\0\0": "LZMA",
    b"\x1f\x9d": "compress (.Z)",
    b"!<arch>\n": "ar",
    b"07070": "cpio",
    b"\xc7\x71": "cpio",
}
_PROGRAMS = (b"\x7fELF", b"MZ", b"#!")  # what begins a self-extracting zip file
_SPLIT_ZIP = b"PK\7\x08"


class Unpacker:
    """Unpacks one archive into ``root``, and counts its files, bytes and inodes.

    ``reserve(space_bytes, inodes)`` is called with the new totals before anything is created. That
    space is in the disk's blocks. ``size_bytes`` is in blocks of the usual size, so that the limit
    refuses the same archives on every disk.

    A member gets its own mode, as far as a copy can have it. ``editable``: see ``CopyModes``.
    """

    def __init__(
        self,
        file: ArchiveFile,
        root: str,
        reserve: Callable[[int, int], None],
        *,
        editable: bool = False,
    ) -> None:
        self.files = 0
        self.size_bytes = 0
        self.inodes = 0
        self._space_bytes = 0
        self._block_bytes = _block_bytes_in(root)
        self._file = file
        self._limits = file.limits
        self._root = os.fsencode(root) + b"/"
        self._reserve = reserve
        self._modes = CopyModes(own_account(), editable)
        self._directories = {b""}  # some of those that were checked

    def unpack(self) -> None:
        """Create all members. Raises ArchiveRefused and OSError."""
        # Directories get their times last, because each new entry changes them.
        directory = os.fsdecode(self._root)
        os.chown(directory, -1, os.getegid())  # the daemon has made it
        os.chmod(directory, _DIRECTORY_MODE)
        with tempfile.SpooledTemporaryFile(PENDING_IN_MEMORY_BYTES, dir=directory) as pending:
            try:
                for member in _read_members(self._file, self._block_bytes, self._reserve):
                    self._add(member, pending)
            except MemoryError as error:
                raise ArchiveRefused(
                    "its decompression needs more memory than this process may have",
                    remedy="raise the job's memory limit",
                ) from error

            end = pending.tell()
            pending.seek(0)
            while pending.tell() < end:
                record = pending.read(int.from_bytes(pending.read(2)))
                name, mtime_ns, *rights = marshal.loads(record)  # noqa: S302  # by ``_add``
                self._set_rights(name, Rights(*rights))
                self._set_time(name, mtime_ns)

    def _add(self, member: Member, pending: IO[bytes]) -> None:
        """Create one member. A directory's name, mtime and rights are appended to ``pending``."""
        name, kind = _relative(member.name), member.kind
        if kind is Kind.SPECIAL:
            raise ArchiveRefused(
                f"its member {shown(name)} is a device, FIFO or other special file"
            )
        if kind is Kind.DIRECTORY:
            if not self._make_directories(name) and name:
                self._count(inodes=0)  # so that the limit ends repetitions
            record = marshal.dumps((name, member.mtime_ns, *self._rights_of(member, stat.S_IFDIR)))
            pending.write(len(record).to_bytes(2) + record)
        elif not name or (member.name.endswith(b"/") and kind is Kind.FILE):
            raise _both_kinds(member.name)
        else:
            self._make_directories(parent_of(name))
            self.files += 1
            if kind is Kind.FILE:
                self._write(name, member)
                return
            self._count()
            if kind is Kind.SYMLINK:
                self._symlink(name, member.target)
                self._set_time(name, member.mtime_ns)
            else:
                self._link(name, _relative(member.target))

    def _rights_of(self, member: Member, file_type: int) -> Rights:
        """A member's mode, for the user's own group. Jobs with any umask share the result.

        Archives from Windows let all write everything, which a copy back must not pass on.
        """
        mode = source_mode(file_type | stat.S_IMODE(member.mode)) if member.mode else UNKNOWN
        if mode & stat.S_IWOTH:
            mode &= ~(stat.S_IWGRP | stat.S_IWOTH)
        return Rights(mode, os.getegid())

    def _set_rights(self, name: bytes, rights: Rights) -> None:
        if rights.mode != UNKNOWN:
            os.chmod(self._root + name, self._modes.of_directory(rights, self._modes.daemon).mode)

    def _set_time(self, name: bytes, mtime_ns: int) -> None:
        self._limits.on_step()
        with suppress(PermissionError, OverflowError):  # the daemon may own the top
            os.utime(self._root + name, ns=(mtime_ns, mtime_ns), follow_symlinks=False)

    def _count(self, file: Member | None = None, *, inodes: int = 1) -> None:
        """Add an entry to the totals, check the size limit, and reserve the space.

        ``file`` is None for an entry without data, such as a directory or link.
        """
        self.size_bytes += _space_of(file, USUAL_BLOCK_BYTES) if file else USUAL_BLOCK_BYTES
        self._space_bytes += _space_of(file, self._block_bytes) if file else USUAL_BLOCK_BYTES
        self.inodes += inodes

        self._limits.check_size(self.size_bytes)
        self._reserve(self._space_bytes, self.inodes)

    def _mode(self, name: bytes) -> int:
        """The ``st_mode`` of an entry, or zero if it does not exist."""
        try:
            return os.lstat(self._root + name).st_mode
        except FileNotFoundError:
            return 0

    def _make_directories(self, name: bytes) -> bool:
        """Create a directory and its parents, and return whether any was missing."""
        unknown, made = [], False
        while name not in self._directories:
            unknown.append(name)
            name = parent_of(name)
        for directory in reversed(unknown):
            if made or not (mode := self._mode(directory)):
                self._count()
                os.mkdir(self._root + directory, _DIRECTORY_MODE)
                made = True
            elif not stat.S_ISDIR(mode):
                raise ArchiveRefused(
                    f"it has members below {shown(directory)}, which is not a directory"
                )
            if len(self._directories) >= KNOWN_DIRECTORIES_MAX:
                self._directories = {b""}
            self._directories.add(directory)
        return made

    def _remove(self, name: bytes) -> None:
        """Remove an earlier member of this name, which a later one replaces."""
        if stat.S_ISDIR(mode := self._mode(name)):
            raise _both_kinds(name)
        if mode:
            os.unlink(self._root + name)

    def _symlink(self, name: bytes, target: bytes) -> None:
        if not target or b"\0" in target or len(target) > PATH_MAX_BYTES:
            raise ArchiveRefused(f"its link {shown(name)} has the invalid target {shown(target)}")
        self._remove(name)
        os.symlink(target, self._root + name)

    def _link(self, name: bytes, first: bytes) -> None:
        """Make ``name`` a hard link to the earlier member ``first``."""
        self._make_directories(parent_of(first))  # checks the parents
        if not (mode := self._mode(first)) or stat.S_ISDIR(mode):
            problem = f"its hard link {shown(name)} leads to no earlier file: {shown(first)}"
            raise ArchiveRefused(problem)
        if first != name:
            self._remove(name)
            os.link(self._root + first, self._root + name, follow_symlinks=False)

    def _write(self, name: bytes, member: Member) -> None:
        """Write a regular file. Like cached files, it is never setuid or setgid."""
        extents = member.extents
        self._count(member)
        flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL
        rights = self._rights_of(member, stat.S_IFREG)
        mode = self._modes.of_file(rights, executable=bool(member.mode & 0o111)).mode
        try:
            fd = os.open(self._root + name, flags, mode)
        except FileExistsError:
            self._remove(name)
            fd = os.open(self._root + name, flags, mode)
        try:
            if extents is not None:
                os.ftruncate(fd, member.size_bytes)

            # Spread the content over the extents. A file without holes has a single one.
            places = _pairs((0, member.size_bytes) if extents is None else extents)
            offset = left_bytes = 0
            for data in member.content:
                self._limits.on_step()
                piece = memoryview(data)
                while piece:
                    while not left_bytes:
                        offset, left_bytes = next(places)
                    done_bytes = os.pwrite(fd, piece[:left_bytes], offset)
                    piece = piece[done_bytes:]
                    offset, left_bytes = offset + done_bytes, left_bytes - done_bytes
            os.fchmod(fd, mode)  # whatever the umask is
            with suppress(OverflowError):
                os.utime(fd, ns=(member.mtime_ns, member.mtime_ns))
        finally:
            os.close(fd)


def _relative(name: bytes) -> bytes:
    """Normalise a member's name; b"" is the top directory. Raises ArchiveRefused."""
    if len(name) > PATH_MAX_BYTES or b"\0" in name:
        raise ArchiveRefused(f"the name of its member {shown(name)} is too long or has a zero byte")
    parts = name.split(b"/")
    if b"" in parts or b"." in parts:
        parts = [part for part in parts if part not in (b"", b".")]
    if (parts and name.startswith(b"/")) or b".." in parts:
        raise ArchiveRefused(f"its member {shown(name)} leads outside the directory")
    return b"/".join(parts)


def _both_kinds(name: bytes) -> ArchiveRefused:
    return ArchiveRefused(f"its member {shown(name)} is both a directory and a file")


def _pairs(extents: Sequence[int]) -> Iterator[tuple[int, int]]:
    numbers = iter(extents)
    return zip(numbers, numbers, strict=True)


def _space_of(member: Member, block_bytes: int) -> int:
    """The space for a regular file. A sparse one takes the blocks that its extents touch."""
    if member.extents is None:
        return disk_bytes(member.size_bytes, block_bytes)

    blocks = end = 0
    for offset, length in _pairs(member.extents):
        if length:
            first, end = max(end, offset // block_bytes), -(-(offset + length) // block_bytes)
            blocks += end - first
    return disk_bytes(blocks * block_bytes, block_bytes)


def _block_bytes_in(directory: str) -> int:
    """The block size for new files in a directory; at least the usual one. Raises OSError.

    ZFS reports its largest block, and a network file system its unit of transfer. So a large size
    is checked with a file of one byte.
    """
    reported_bytes = os.statvfs(directory).f_frsize
    if reported_bytes <= USUAL_BLOCK_BYTES:
        return USUAL_BLOCK_BYTES

    with tempfile.TemporaryFile(dir=directory, buffering=0) as probe:
        probe.write(b"1")
        taken_bytes = 512 * os.fstat(probe.fileno()).st_blocks
    return reported_bytes if taken_bytes >= reported_bytes else USUAL_BLOCK_BYTES


def _read_members(
    file: ArchiveFile, block_bytes: int, on_total: Callable[[int, int], None]
) -> Iterator[Member]:
    """Return the members in order. The format is recognised by content, not by name.

    ``on_total`` gets their space and number, if an index has them. Raises ArchiveRefused, OSError
    and MemoryError, also while iterating.
    """
    head = file.read(0, HEADER_BYTES)
    stream = Stream(file.pieces(0, file.size_bytes))
    if is_header(head):  # first, since its last member may be a zip file
        return tar_members(stream, end_is_known=False)
    if decoder_of(head) is not None:
        return _compressed_tar_members(Stream(decode_streams(stream, file.limits)))
    for magic, name in _UNSUPPORTED.items():
        if head.startswith(magic):
            raise ArchiveRefused(f"the {name} format is unsupported", remedy="use tar or zip")

    index = _index_of_only_volume(file) if head.startswith(_SPLIT_ZIP) else find_index(file)
    if index is not None:
        if index.shift_bytes and not head.startswith(_PROGRAMS):
            raise ArchiveRefused("it ends with a zip file, but begins with data of another kind")
        reader = ZipReader(file, index)
        on_total(*reader.measure(block_bytes))
        return reader.members()

    if head.startswith(LOCAL_MAGIC):
        problem = "the zip file has no index, so it is truncated or the first volume of several"
        raise ArchiveRefused(problem)
    if not head:
        raise NoArchive("it is empty, and so neither a tar file nor a zip file")
    return tar_members(stream, end_is_known=False)  # one without members, or a refusal


def _index_of_only_volume(file: ArchiveFile) -> Index:
    """The index of a zip file that is marked as split, provided that it is complete.

    ``zip -s`` marks its first volume also if that is the only one. Raises ArchiveRefused.
    """
    with suppress(ArchiveRefused):  # about the index of a member that is a zip file itself
        if (index := find_index(file)) is not None and not index.shift_bytes:
            return index
    raise ArchiveRefused("it is the first volume of a split zip file", remedy="join it: zip -s 0")


def _compressed_tar_members(stream: Stream) -> Iterator[Member]:
    head = stream.peek(HEADER_BYTES)
    if any(head) and not is_header(head) and head[257:262] != b"ustar":
        if decoder_of(head) is not None or head.startswith(LOCAL_MAGIC):
            raise ArchiveRefused("it is compressed twice", remedy="decompress it once")
        raise ArchiveRefused("it is compressed, but its content is no tar file")
    return tar_members(stream, end_is_known=True)
