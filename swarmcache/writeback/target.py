"""The place that a copied file takes, and the files that were seen there before it."""

from __future__ import annotations

import os
import stat
from contextlib import suppress

from msgspec import Struct

from swarmcache.chunks import TIME_STEP_NS_MAX, time_step_ns
from swarmcache.engine.client.files.source import Source, link_target_of, real_path_of
from swarmcache.engine.client.threads import current_names
from swarmcache.errors import CopyFailed
from swarmcache.system.linux import O_PATH
from swarmcache.writeback.session import copy_errors
from swarmcache.writeback.temp_files import LIST
from swarmcache.writeback.updates import notes_on_skip, status_of, stays_for_file

LATER_MTIME = "the source's mtime was not kept, so that caches notice the change"
WRITE_PROTECTED = "the destination is write-protected"
TAKEN = "another source has the same destination"


class SameFile(CopyFailed):
    """The destination is the file that the source's path leads to."""


class UpToDate(CopyFailed):
    """``--update`` leaves the destination alone. That ends the copy, but is no error."""

    def __init__(self, source: os.stat_result, there: os.stat_result) -> None:
        super().__init__("the destination is up to date")
        self.there = there
        self.notes = notes_on_skip(source, there)


def real_place(path: bytes, *, follow: bool) -> bytes:
    """Return the real path of a directory entry or, with ``follow``, of its target."""
    if follow:
        return real_path_of(path)
    directory, name = os.path.split(path)
    return os.path.join(real_path_of(directory or b"."), name)


class Predecessors(Struct):
    """The files that were seen at a target. A node may have cached any of them.

    ``latest_ns``: their latest mtime. ``clash``: one had the copy's size and its mtime or a later
    one, which an earlier clash may have caused.
    """

    clash: bool = False
    latest_ns: int = 0

    def add(self, there: os.stat_result, copy: os.stat_result) -> None:
        """Record a file that was seen at the target. ``copy``: the file that will replace it."""
        # The file system may round the copy's mtime down as far as this.
        kept_ns = copy.st_mtime_ns // TIME_STEP_NS_MAX * TIME_STEP_NS_MAX
        self.clash |= there.st_size == copy.st_size and there.st_mtime_ns >= kept_ns
        self.latest_ns = max(self.latest_ns, there.st_mtime_ns)

    def may_share(self, mtime_ns: int) -> bool:
        """Whether a cache could take a copy with this mtime for one of them."""
        return self.clash and mtime_ns <= self.latest_ns

    def later_than_all(self, earliest_ns: int) -> int:
        """The first mtime from ``earliest_ns`` on that their file system tells from theirs.

        A later one could pass the source's next version, which ``--update`` would then skip.
        """
        step_ns = time_step_ns(self.latest_ns)
        return max(earliest_ns, (self.latest_ns // step_ns + 1) * step_ns)


class Place:
    """The path of a copy. A plain ``Place`` is in a staged directory, which has no other writer.

    ``former``: the status of the last file seen there.
    """

    def __init__(self, path: bytes) -> None:
        self.path = path
        self.predecessors = Predecessors()
        self.former: os.stat_result | None = None

    @property
    def directory(self) -> bytes:
        return os.path.dirname(self.path) or b"."

    def recheck(self, source: os.stat_result) -> None:
        """Look for a file that another writer has put there. Raises CopyFailed.

        ``source``: the status of the version that is being copied.
        """

    def behind_link(self) -> os.stat_result | None:
        """The status of the file that the name leads to, if the copy replaces a symbolic link."""
        return None

    def is_write_protected(self) -> bool:
        """Whether the permissions of the ``former`` file forbid this user to write it."""
        return False


class Target(Place):
    """A place that other writers can reach: a name in an existing directory, which is kept open.

    With ``follow``, a symbolic link stays and its target is replaced, as with /bin/cp. Otherwise
    the link itself is replaced. With ``is_update``, each look at the name may raise UpToDate.
    """

    def __init__(
        self, destination: bytes, source: Source, *, follow: bool, is_update: bool = False
    ) -> None:
        """Open the destination's directory. Raises CopyFailed if no file can be created there."""
        super().__init__(destination)
        self._is_update = is_update
        self._is_link = False
        if follow:
            current_names().revalidate(destination)
        else:
            current_names().enter(self.directory)

        with copy_errors("use the destination"):
            try:
                there = os.stat(destination, follow_symlinks=follow)
            except FileNotFoundError:
                if os.path.basename(destination) in (b"", b".", b".."):
                    raise CopyFailed("the destination directory does not exist") from None
            else:
                self._look_at(there, os.fstat(source.fd))

            self.path = link_target_of(destination) if follow else destination
            self.name = os.fsdecode(os.path.basename(self.path))
            self.listable = True
            try:
                self.directory_fd = os.open(self.directory, LIST)
            except PermissionError:  # the directory may be writable but not listable
                self.listable = False
                self.directory_fd = os.open(self.directory, LIST | O_PATH)

    def _look_at(self, there: os.stat_result, source: os.stat_result) -> None:
        """Record the existing destination. Raises CopyFailed if it must not be replaced."""
        if os.path.samestat(there, source):
            raise SameFile("source and destination are the same file")
        if not (stat.S_ISREG(there.st_mode) or stat.S_ISLNK(there.st_mode)):
            kind = "a directory" if stat.S_ISDIR(there.st_mode) else "a special file"
            raise CopyFailed(f"the destination is {kind}")
        self._compare(there, source)

    def _compare(self, there: os.stat_result, source: os.stat_result) -> None:
        """Record a file at the destination as a predecessor of the copy."""
        if self._is_update and stays_for_file(source, self.path, there):
            raise UpToDate(source, there)
        self._is_link = stat.S_ISLNK(there.st_mode)
        if self._is_link:  # the link's target is cached under another path
            return

        self.former = there
        if not self._is_update:  # an update replaces no file that a cache could take it for
            self.predecessors.add(there, source)

    def behind_link(self) -> os.stat_result | None:
        status = status_of(self.path, follow=True) if self._is_link else None
        return status if status and stat.S_ISREG(status.st_mode) else None

    def is_write_protected(self) -> bool:
        former = self.former
        if former is None or (former.st_uid == os.geteuid() and former.st_mode & stat.S_IWUSR):
            return False
        if os.access(self.name, os.W_OK, dir_fd=self.directory_fd, effective_ids=True):
            return False

        try:  # a read-only mount has an error of its own
            return not os.statvfs(self.path).f_flag & os.ST_RDONLY
        except OSError:  # removed meanwhile
            return False

    def check_rights(self) -> None:
        """Raise CopyFailed now, before the wait for a slot, if the directory is not writable."""
        if self.predecessors.clash:  # the content may be identical, which needs no write
            return
        rights = os.W_OK | os.X_OK
        if not os.access(b".", rights, dir_fd=self.directory_fd, effective_ids=True):
            raise CopyFailed("the destination directory is not writable")

    def recheck(self, source: os.stat_result) -> None:
        with copy_errors("use the destination"), suppress(FileNotFoundError):
            there = os.stat(self.name, dir_fd=self.directory_fd, follow_symlinks=False)
            self._compare(there, source)

    def open(self) -> int:
        """Open the existing destination, for writing if its mode allows. Raises OSError."""
        flags = os.O_NOFOLLOW | os.O_CLOEXEC
        try:
            return os.open(self.name, os.O_RDWR | flags, dir_fd=self.directory_fd)
        except PermissionError:
            return os.open(self.name, os.O_RDONLY | flags, dir_fd=self.directory_fd)

    def close(self) -> None:
        os.close(self.directory_fd)
