"""The ``objects/`` directory: each replica's data and manifest, named by version id.

Knows nothing of rows, users or trust, and takes no lock; ``replica_store`` does that. All names are
relative to one file descriptor, so changes to the path above do not matter.

Invariant: a manifest gets its name before its object and loses it after, so every object can be
verified.
"""

from __future__ import annotations

import errno
import os
import re
import stat
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress

from swarmcache.chunks import ChunkLayout, FileVersion, Manifest
from swarmcache.engine.layout.manifest_files import SUFFIX, decode_manifest, manifest_in
from swarmcache.errors import LocalError
from swarmcache.system.files.attributes import own_account, set_attributes
from swarmcache.system.files.descriptors import Ignoring, closing_fd
from swarmcache.system.files.disk_calls import OPEN_READ, Stamp, disk_errors, unlink_if_there
from swarmcache.system.files.process_scan import FileId
from swarmcache.system.files.quiet_read import digest_quietly, open_quietly
from swarmcache.system.files.read_ahead import Extent, read_ahead
from swarmcache.system.linux import O_PATH
from swarmcache.system.logic.copy_modes import NO_ID, UNKNOWN, CopyAttributes, CopyModes, Rights
from swarmcache.values.ids import Digest, VersionId

# Counted against ``max_usage`` for each copy: the file, its manifest and one directory.
INODES_PER_COPY = 3
VERSION_ID_NAME = re.compile("[0-9a-f]{64}")
_KEEP = O_PATH | os.O_NOFOLLOW | os.O_CLOEXEC


def object_name(version_id: VersionId) -> str:
    """An object's path below ``objects/``; its manifest's is that plus ``SUFFIX``."""
    name = version_id.hex()
    return f"{name[:2]}/{name}"


class ObjectFiles:
    """The objects of one cache directory. As thread-safe as the file system.

    Methods raise LocalError if the disk fails, unless they say OSError.
    """

    def __init__(self, fd: int) -> None:
        """``fd``: the directory ``objects/``; the caller keeps ownership."""
        self.fd = fd
        # Set for the cache of one job, whose copies are writable: when that job began.
        self.editable_since_ns: int | None = None
        self.modes = CopyModes(own_account())

    # --- metadata ---------------------------------------------------------------------------------

    def status(self, version_id: VersionId) -> os.stat_result | None:
        """The object's stat result; None if it is missing or not a regular file."""
        with disk_errors("stat a replica"):
            try:
                status = os.stat(object_name(version_id), dir_fd=self.fd, follow_symlinks=False)
            except FileNotFoundError:
                return None
        return status if stat.S_ISREG(status.st_mode) else None

    def stamp(self, version_id: VersionId) -> Stamp | None:
        """The object's stamp; None if it is missing."""
        status = self.status(version_id)
        return None if status is None else Stamp.of(status)

    def restamp(self, version_id: VersionId, former: Stamp, path: bytes) -> Stamp:
        """The stamp after a change of links. Raises LocalError if more than the ctime changed.

        ``path``: the source, for that error's message.
        """
        stamp = self.stamp(version_id)
        if stamp is None or not stamp.same_but_for_ctime(former):
            raise LocalError(
                f"the copy of {os.fsdecode(path)} was modified while it was being linked"
            )
        return stamp

    def inode(self, version_id: VersionId) -> int:
        """The object's inode; 0 if it is missing."""
        stamp = self.stamp(version_id)
        return 0 if stamp is None else stamp.inode

    def ids(self, version_ids: Iterable[VersionId]) -> dict[VersionId, FileId]:
        """Device and inode of each object that is here."""
        found = {key: self.status(key) for key in version_ids}
        return {key: (s.st_dev, s.st_ino) for key, s in found.items() if s is not None}

    def read_s(self, version_id: VersionId) -> float:
        """The object's atime, which the mount may not maintain; 0 if it is missing."""
        status = self.status(version_id)
        return 0.0 if status is None else status.st_atime

    def set_read(self, version_id: VersionId, read_s: float) -> None:
        """Set the object's atime. Changes its ctime."""
        status = self.status(version_id)
        if status is not None:
            times_ns = (int(read_s * 1e9), status.st_mtime_ns)
            with disk_errors("change the times of a replica"):
                os.utime(object_name(version_id), ns=times_ns, dir_fd=self.fd)

    def attributes_for(self, version: FileVersion) -> CopyAttributes:
        """The mode, group and owner of a version's replica."""
        rights = Rights(version.mode, version.group)
        return self.modes.of_file(rights, version.executable, version.sole_reader)

    def has_attributes(self, status: os.stat_result, version: FileVersion) -> bool:
        """Whether an object has the attributes for its source, as far as those are known."""
        if version.mode == UNKNOWN:
            return version.executable in (None, bool(status.st_mode & stat.S_IXUSR))
        return self.attributes_for(version).are_those_of(status)

    def correct_attributes(self, version: FileVersion) -> None:
        """Give an object the attributes for its source. Changes its ctime if they differ."""
        status = self.status(version.version_id)
        if status is None or self.has_attributes(status, version):
            return
        with ExitStack() as stack, disk_errors("change the mode of a replica"):
            if not status.st_mode & stat.S_IRUSR:  # after a job's chmod
                os.chmod(object_name(version.version_id), stat.S_IRUSR, dir_fd=self.fd)
            fd, stamp = self.open_in(stack, version.version_id)
            if stamp is not None:
                set_attributes(fd, self.attributes_for(version))

    def finish(self, fd: int, mtime_ns: int, version: FileVersion | None = None) -> None:
        """Give a complete file its source's mtime and the attributes of a copy. Raises OSError.

        If the source was not examined, the file's present rights stand for those of the source.
        """
        status = os.fstat(fd)
        if status.st_mtime_ns != mtime_ns:
            os.utime(fd, ns=(status.st_atime_ns, mtime_ns))

        if version is None or version.executable is None:
            present = Rights(stat.S_IMODE(status.st_mode) | stat.S_IRUSR, status.st_gid)
            set_attributes(fd, self.modes.of_file(present, executable=None))
        else:
            set_attributes(fd, self.attributes_for(version))

    def owner(self, version_id: VersionId) -> int:
        """The user to whom the daemon has given an object; ``NO_ID`` if it is its own."""
        status = self.status(version_id)
        is_given = status is not None and status.st_uid != self.modes.daemon.uid
        return status.st_uid if status is not None and is_given else NO_ID

    def manifest(self, version_id: VersionId) -> tuple[FileVersion, Manifest] | None:
        """The decoded manifest; None if it is missing, corrupt or another file's."""
        name = object_name(version_id) + SUFFIX
        with disk_errors(f"read {name}"):
            try:
                fd = os.open(name, OPEN_READ, dir_fd=self.fd)
            except FileNotFoundError:
                return None
            with closing_fd(fd):
                data = read_if_sound(fd, os.fstat(fd).st_size)
        decoded = decode_manifest(manifest_in(data, version_id))
        return decoded if decoded and decoded[0].version_id == version_id else None

    def has_manifest(self, version_id: VersionId) -> bool:
        """Whether a manifest file exists, valid or not."""
        with disk_errors("stat a manifest"), suppress(FileNotFoundError):
            os.stat(object_name(version_id) + SUFFIX, dir_fd=self.fd, follow_symlinks=False)
            return True
        return False

    # --- reading ------------------------------------------------------------------------------

    def open(self, version_id: VersionId) -> int:
        """Open an object so that it does not count as use, see ``quiet_read``.

        Raises OSError; FileNotFoundError also while it is being evicted.
        """
        return open_quietly(object_name(version_id), self.fd)

    def read_ahead(self, version_ids: Iterable[VersionId], suffix: str = "") -> None:
        """Queue the reads of whole objects, or with ``SUFFIX`` of their manifests. Never fails."""

        @contextmanager
        def opened(version_id: VersionId) -> Iterator[Extent]:
            with closing_fd(open_quietly(object_name(version_id) + suffix, self.fd)) as fd:
                yield fd, 0, max(os.fstat(fd).st_size, 1)

        read_ahead(list(version_ids), opened)

    def open_in(self, stack: ExitStack, version_id: VersionId) -> tuple[int, Stamp | None]:
        """``open`` for the lifetime of ``stack``; (-1, None) if it is missing. Raises OSError."""
        try:
            fd = self.open(version_id)
        except FileNotFoundError:
            return -1, None
        stack.callback(os.close, fd)
        return fd, Stamp.of(os.fstat(fd))

    def open_to_sync(self, stack: ExitStack, version_id: VersionId) -> list[int]:
        """Open all that must be synced for an object to survive a power cut, the object first.

        Raises OSError.
        """
        name = object_name(version_id)
        fds = []
        for path in (name, name + SUFFIX, name[:2]):
            fds.append(open_quietly(path, self.fd))
            stack.callback(os.close, fds[-1])
        return [*fds, self.fd]

    def bad_chunks(
        self, version_id: VersionId, fd: int, after_piece: Callable[[int], None]
    ) -> list[int]:
        """The chunks of an open object that do not match their digests. Very slow. Raises OSError.

        Returns [0] if it cannot be checked: no object (``fd`` is -1), no manifest, or a wrong size.
        """
        decoded = self.manifest(version_id) if fd >= 0 else None
        if decoded is None or os.fstat(fd).st_size != decoded[0].size_bytes:
            return [0]
        manifest = decoded[1]
        return [
            chunk
            for chunk, digest in enumerate(manifest.digests)
            if _digest(fd, manifest.layout, chunk, after_piece) != digest
        ]

    # --- changing -----------------------------------------------------------------------------

    def enter(
        self,
        call: Callable[..., None],
        source: str,
        from_fd: int,
        version_id: VersionId,
        suffix: str = "",
    ) -> None:
        """Give a staged file its name here, with ``os.rename`` or ``os.link``. Raises OSError.

        ``suffix`` is set for a manifest, which must be entered before its object.
        """
        target = object_name(version_id) + suffix
        fds = {"src_dir_fd": from_fd, "dst_dir_fd": self.fd}
        try:
            call(source, target, **fds)
        except FileNotFoundError:  # one of the 256 directories, missing only at first
            with suppress(FileExistsError):  # made by another thread just now
                os.mkdir(target[:2], 0o700, dir_fd=self.fd)
            call(source, target, **fds)
        except FileExistsError:  # a manifest left by a power cut; link does not replace it
            os.unlink(target, dir_fd=self.fd)
            call(source, target, **fds)

    def keep(self, version_id: VersionId) -> int:
        """An O_PATH descriptor that keeps the inode alive after unlink; -1 on failure.

        It does not count as an open file for leases.
        """
        try:
            return os.open(object_name(version_id), _KEEP, dir_fd=self.fd)
        except OSError:
            return -1

    def remove(self, version_id: VersionId) -> None:
        """Remove an object and its manifest, if they exist."""
        name = object_name(version_id)
        with disk_errors(f"remove {name}"):
            unlink_if_there(name, self.fd)
            unlink_if_there(name + SUFFIX, self.fd)


def read_if_sound(fd: int, size_bytes: int) -> bytes:
    """The first bytes of a file; empty on EIO, such as a bad sector. Raises other OSErrors."""
    with Ignoring(errno.EIO):
        return os.pread(fd, size_bytes, 0)
    return b""


def _digest(
    fd: int, layout: ChunkLayout, chunk: int, after_piece: Callable[[int], None]
) -> Digest | None:
    """The digest of a chunk; None on EIO, such as a bad sector. Raises other OSErrors."""
    with Ignoring(errno.EIO):
        begin, length = layout.offset_bytes(chunk), layout.length_bytes(chunk)
        return digest_quietly(fd, begin, length, after_piece)
    return None
