"""Decides the mode, group and owner of a copy, so that ``cp`` or ``rsync`` of it changes no rights.

A copy has its original's mode and group. Root's daemon keeps a file as its own wherever those two
let the reader use it, so that users can share it. Any other file belongs to its one reader.

Invariant: apart from its owner, who can always read it, a copy admits no user whom its original
keeps out. No file is setuid, setgid or sticky.
"""

from __future__ import annotations

import stat
from collections.abc import Collection
from typing import NamedTuple, Protocol

UNKNOWN = 0  # as the mode of an original
NO_ID = -1  # as a uid or gid: unknown, or as for ``chown``, whichever the copy has
_READ_BY_ALL = 0o444
_WRITE_BY_ALL = 0o222
_EXECUTE_BY_ALL = 0o111
_OF_FILES = 0o777
_OF_DIRECTORIES = 0o3777


class Rights(NamedTuple):
    """The mode and group of an original. The group's bits are its own, not the mask of an ACL.

    ``own_program``: the reader owns the original, and ``is_owners_program`` holds for its mode.
    """

    mode: int = UNKNOWN
    group: int = NO_ID
    own_program: bool = False

    def for_reader(self, reader_uid: int, owner_uid: int) -> Rights:
        """These rights of a file, with ``own_program`` set for one reader."""
        return self._replace(own_program=reader_uid == owner_uid and is_owners_program(self.mode))

    def admit(self, groups: Collection[int]) -> bool:
        """Whether a reader in these groups can use a copy that belongs to another user."""
        if self.mode == UNKNOWN:
            return True
        mode = self.mode if self.group != NO_ID else without_group(self.mode)
        granted = mode >> 3 if self.group in groups else mode
        needed = stat.S_IROTH | (stat.S_IXOTH if self.own_program else 0)
        return granted & needed == needed

    @property
    def are_private(self) -> bool:
        """Whether only its owner could read a copy."""
        to_read = Rights(self.mode, self.group)
        return not (to_read.admit(()) or to_read.admit([self.group]))


class Account(NamedTuple):
    """A user and all their groups."""

    uid: int
    groups: Collection[int] = ()

    def can_set(self, group: int) -> bool:
        """Whether this user can give a group to a file."""
        return group != NO_ID and (self.uid == 0 or group in self.groups)


class _Status(Protocol):
    """The part of a file's status that ``CopyAttributes`` describes."""

    @property
    def st_mode(self) -> int: ...
    @property
    def st_uid(self) -> int: ...
    @property
    def st_gid(self) -> int: ...


class CopyAttributes(NamedTuple):
    """What a copy gets. Without an ``owner``, a new one is the daemon's."""

    mode: int
    group: int = NO_ID
    owner: int = NO_ID

    def are_those_of(self, status: _Status) -> bool:
        return (
            stat.S_IMODE(status.st_mode) == self.mode
            and self.group in (NO_ID, status.st_gid)
            and self.owner in (NO_ID, status.st_uid)
        )

    def open_alike(self, status: _Status) -> bool:
        """``are_those_of``, but any group will do if it has the same rights as others."""
        is_indifferent = without_group(self.mode) == self.mode
        return (self._replace(group=NO_ID) if is_indifferent else self).are_those_of(status)


def source_mode(st_mode: int) -> int:
    """The bits of an original that a copy can have; never ``UNKNOWN``."""
    kept = _OF_DIRECTORIES if stat.S_ISDIR(st_mode) else _OF_FILES
    return st_mode & kept | stat.S_IRUSR


def is_owners_program(mode: int) -> bool:
    """Whether a file's owner can execute it, but not all users, as after ``chmod u+x``."""
    return bool(mode & stat.S_IXUSR) and mode & _EXECUTE_BY_ALL != _EXECUTE_BY_ALL


def without_group(mode: int) -> int:
    """The mode for a copy in another group: that and others get only what both of them had."""
    common = mode >> 3 & mode & stat.S_IRWXO
    return mode & (stat.S_ISVTX | stat.S_IRWXU) | common << 3 | common


def modes_of_copies(st_mode: int) -> set[int]:
    """All modes that a copy of an original with this ``st_mode`` may be given."""
    full = source_mode(st_mode)
    modes = {full, without_group(full)}
    if stat.S_ISDIR(st_mode):
        return {each | stat.S_IRWXU for mode in modes for each in (mode, mode & ~stat.S_ISGID)}

    modes |= {mode | stat.S_IXUSR for mode in modes if full & _EXECUTE_BY_ALL}
    return {each for mode in modes for each in (mode, mode & ~_WRITE_BY_ALL, mode | stat.S_IWUSR)}


def needs_own_version(rights: Rights, owner_uid: int, reader: Account) -> bool:
    """Whether root's daemon must keep a reader's replica apart from that of all others.

    The replica of a private file belongs to the original's owner. That of any other is root's.
    """
    if rights.are_private:
        return reader.uid != owner_uid
    return reader.uid != 0 and not rights.admit(reader.groups)


class CopyModes(NamedTuple):
    """The attributes of the copies in the cache of ``daemon``.

    Jobs share a cache's files, so those lack write permission. In the cache of a single job they
    are ``editable``, and keep it. If the cache ``is_kept``, a job may have left either kind.
    """

    daemon: Account
    editable: bool = False
    is_kept: bool = False

    def owner_for(self, rights: Rights, reader: Account) -> int:
        """The user who must own a file to use it; ``NO_ID`` if it can stay the daemon's."""
        return NO_ID if rights.admit(reader.groups) else self._as_owner(reader)

    def of_file(
        self, rights: Rights, executable: bool | None, owner: int = NO_ID
    ) -> CopyAttributes:
        """The attributes of a cached file. ``owner``: see ``owner_for``."""
        mode, group, _ = self._like(_of_file(rights, executable))
        return CopyAttributes(mode if self.editable else mode & ~_WRITE_BY_ALL, group, owner)

    def of_writable_file(self, rights: Rights, executable: bool, reader: Account) -> CopyAttributes:
        """The attributes of a file that its one reader may write, whatever its original allows."""
        mode, group, _ = self._like(_of_file(rights, executable))
        return CopyAttributes(mode | stat.S_IWUSR, group, self._as_owner(reader))

    def of_directory(self, rights: Rights, reader: Account) -> CopyAttributes:
        """The attributes of a directory. Its reader owns it, and can add files."""
        mode, group, _ = self._like(rights)
        if not reader.can_set(group):  # new files would get a group that their owner is not in
            mode &= ~stat.S_ISGID
        return CopyAttributes(mode | stat.S_IRWXU, group, self._as_owner(reader))

    def may_be_of_copy(self, st_mode: int, executable: bool) -> bool:
        """Whether a regular file with this mode may be a copy, if only by an earlier release."""
        may_be_writable = self.editable or self.is_kept
        forbidden = ~_OF_FILES if may_be_writable else ~_OF_FILES | _WRITE_BY_ALL
        mode = st_mode ^ stat.S_IFREG  # leaves just the permission bits only for a regular file
        owners = stat.S_IRUSR | (stat.S_IXUSR if executable else 0)
        return not mode & forbidden and mode & (stat.S_IRUSR | stat.S_IXUSR) == owners

    def _like(self, rights: Rights) -> CopyAttributes:
        if self.daemon.can_set(rights.group):
            return CopyAttributes(rights.mode, rights.group)
        return CopyAttributes(without_group(rights.mode))

    def _as_owner(self, reader: Account) -> int:
        """Only root can give a file away."""
        return reader.uid if self.daemon.uid == 0 != reader.uid else NO_ID


def _of_file(rights: Rights, executable: bool | None) -> Rights:
    """A file's rights, with those that the owner of a copy needs."""
    if rights.mode == UNKNOWN:
        return Rights(_READ_BY_ALL | stat.S_IWUSR | (_EXECUTE_BY_ALL if executable else 0))
    needed = stat.S_IRUSR | (stat.S_IXUSR if executable else 0)
    return Rights(rights.mode & _OF_FILES | needed, rights.group)
