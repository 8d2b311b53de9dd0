"""The one object that replaces and removes entries in the users' directories of a disk.

Requests for files and for directories use the same paths, and jobs write there too. So each change
first asks whose the entry is (``directories/logic/provenance.py``), and keeps the index in step.

Example: job A writes a result over the cached ``x``, and job B then requests the directory. B gets
the original's ``x``, and the result gets another name.

Invariant: a request never destroys what a job has written. That either stays, or is *rescued*: it
gets a name below ``REPLACED_DIRECTORY``, from where ``run`` saves it. Only ``erase`` discards it,
when a copy is evicted or removed.
"""

from __future__ import annotations

import itertools
import os
import stat
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from functools import partial

from swarmcache.chunks import FileVersion
from swarmcache.directories.logic.provenance import Provenance, has_mtime
from swarmcache.engine.layout.object_files import object_name
from swarmcache.engine.layout.user_tree import User
from swarmcache.engine.wire.layers import LAYER_NAME
from swarmcache.engine.wire.snapshot import Entry, Kind
from swarmcache.errors import CacheDirUnusable, LocalError
from swarmcache.store.directories.trash import SwapPaths
from swarmcache.store.files.user_files import UserFiles, is_directory, is_writable
from swarmcache.store.index.rows import Replica
from swarmcache.store.records.record import Record
from swarmcache.store.replicas.replica_store import ReplicaStore
from swarmcache.store.replicas.user_links import Seen, UserLinks
from swarmcache.system import clock
from swarmcache.system.copies import REPLACED_DIRECTORY
from swarmcache.system.files.disk_calls import Stamp, disk_errors, unlink_if_there
from swarmcache.system.logic.copy_modes import NO_ID
from swarmcache.values.ids import VersionId
from swarmcache.values.paths import parent_of, with_ancestors

_NOT_SAVED = (b"/__pycache__", b"/" + LAYER_NAME)


class TreeEditor:
    """Changes the entries of all users on one disk. Paths are those of the sources.

    Thread-safe. Methods raise LocalError, and those that take ``files`` also OSError.
    """

    def __init__(self, replicas: ReplicaStore) -> None:
        self.links = UserLinks(replicas)
        self.swap_paths = SwapPaths()
        # Whether this is a job's own daemon. There, rescued entries stay until the job has saved
        # them. Otherwise they belong to the copy in which they were.
        self.is_for_run = False
        self.on_replica_replaced: Callable[[User, bytes], None] = lambda user, path: None
        # Is told the user, the replica, and whether its link replaces an entry.
        self.before_link: Callable[[User, Replica, bool], None] = lambda *_: None
        self._replicas = replicas
        self._copies = replicas.copies
        self._half_linked: set[str] = set()  # scratch links that a disk failure may have left

    def files(self, user: User, *, chmod: bool = True) -> UserFiles:
        root, tree, objects = self._replicas.root, self._replicas.tree, self._replicas.objects
        return UserFiles(root, tree, user, chmod=chmod, modes=objects.modes)

    # --- whose an entry is ----------------------------------------------------------------------

    def is_of_job(self, files: UserFiles, path: bytes, status: os.stat_result | None) -> bool:
        """Whether a job has made or changed the entry at a path. Never for a directory."""
        if status is None or is_directory(status):
            return False
        link_text = files.link_text(path) if stat.S_ISLNK(status.st_mode) else None
        found = self._copies.provenance(
            files.user, path, status, link_text or b"", self._stamps_of(path)
        )
        return found is Provenance.JOB

    def _stamps_of(self, path: bytes) -> Iterator[Stamp]:
        index = self._replicas.index
        for replica in index.find_all(list(index.versions_of(path))).values():
            yield replica.stamp

    def is_work_file(self, files: UserFiles, path: bytes, status: os.stat_result | None) -> bool:
        """Whether a job may go on writing a file: its own, or one that a copy declares writable.

        Only a request for the whole directory replaces such a file.
        """
        if not is_writable(status):
            return False
        is_declared = self._copies.declaring_writable(files.user, path) is not None
        return self.is_of_job(files, path, status) or (
            is_declared and not self.replica_at(path, status)
        )

    def is_replaceable(self, files: UserFiles, path: bytes, status: os.stat_result) -> bool:
        """Whether a request for a single file may replace the regular file at its path."""
        if not stat.S_ISREG(status.st_mode) or self.is_work_file(files, path, status):
            return False
        return bool(self.replica_at(path, status)) or (files.user, path) in self._copies

    def replica_at(self, path: bytes, status: os.stat_result | None) -> VersionId | None:
        """The version id of the replica, if the file at a path is a link to one."""
        if status is None or not stat.S_ISREG(status.st_mode) or status.st_nlink < 2:
            return None
        inode = Stamp.of(status).inode
        versions = self._replicas.index.versions_of(path).items()
        return next(
            (version_id for version_id, replica_inode in versions if replica_inode == inode), None
        )

    def is_link(self, files: UserFiles, path: bytes) -> bool:
        return self.replica_at(path, files.status(path)) is not None

    def extra_link_at(
        self, user: User, path: bytes, status: os.stat_result | None
    ) -> VersionId | None:
        """The version id of the replica of another path, if a file is a further hard link to it."""
        if status is None or not stat.S_ISREG(status.st_mode) or status.st_nlink < 2:
            return None
        inode, objects = Stamp.of(status).inode, self._replicas.objects
        extra_link_ids = self._copies.extra_link_ids(user, path)
        return next((each for each in extra_link_ids if objects.inode(each) == inode), None)

    def linked_replica(self, files: UserFiles, path: bytes) -> VersionId | None:
        """The version id of the replica at a path, under its own name or a further one."""
        status = files.status(path)
        return self.replica_at(path, status) or self.extra_link_at(files.user, path, status)

    @contextmanager
    def changing_links(self, files: UserFiles, path: bytes) -> Iterator[None]:
        """Let the block add or remove a hard link to the file at a path, even to a replica."""
        with self._replicas.lock, ExitStack() as stack:
            if version_id := self.linked_replica(files, path):
                stack.enter_context(self.links.restamping(version_id))
            yield

    @contextmanager
    def _removing_extra_links(self, files: UserFiles, paths: Iterable[bytes]) -> Iterator[None]:
        """Let the block replace or remove paths that may be further hard links to replicas."""
        found = {self.extra_link_at(files.user, path, files.status(path)) for path in paths}
        with self._replicas.lock, self.links.restamping_all(sorted(filter(None, found))):
            yield

    def remove_extra_link(self, files: UserFiles, path: bytes) -> None:
        """Remove the file at a path if it is a further hard link to a replica."""
        if self.extra_link_at(files.user, path, files.status(path)):
            self._discard(files, path)

    def _rescue(self, files: UserFiles, path: bytes) -> None:
        """Rescue an entry that is about to be replaced or removed, if it is a job's."""
        is_wanted = self.is_for_run or self._copies.covering(files.user, path)
        if is_wanted and self.is_of_job(files, path, files.status(path)):
            self.keep_for_job(files, path)

    def rescue_all(self, user: User, top: bytes) -> None:
        """Before a command removes a copy: rescue the results that ``run`` has yet to save."""
        if not self.is_for_run:
            return
        with disk_errors("keep the files of a job"), self.files(user) as files:
            below = files.walk(top, lambda path: not path.endswith(_NOT_SAVED))
            for path in itertools.chain([top], (path for path, _ in below)):
                self._rescue(files, path)

    def keep_for_job(self, files: UserFiles, path: bytes) -> None:
        """Rescue an entry, whatever the records say of it.

        That changes its ctime. So its atime takes the former one, which tells a job whether the
        entry is from before its start.
        """
        name, former = _free_rescued_path(files, path), files.status(path)
        try:
            with files.new_hard_link(path) as scratch:
                files.rename(scratch, name)
        except PermissionError:  # only root may link the file of another user
            files.move(path, name)

        if former is not None:
            _note_last_change(files, name, former.st_ctime_ns)

    def rescue_hidden_edit(
        self, files: UserFiles, path: bytes, entry: Entry, content: Callable[[], bytes]
    ) -> None:
        """Rescue a small file that has the size and mtime of an entry, but not its ``content``.

        A job that can write the file may have restored the mtime. This skips a file last changed
        before the boot, whose data a crash has lost, and a replica, which has its own digests.
        """
        status = files.status(path)
        if status is None or not stat.S_ISREG(status.st_mode):
            return
        if status.st_size != entry.size_bytes or not has_mtime(status.st_mtime_ns, entry.mtime_ns):
            return
        if status.st_uid != files.user.uid or status.st_ctime_ns < clock.booted_ns():
            return

        if not self.replica_at(path, status) and files.read(path, entry.size_bytes) != content():
            self.keep_for_job(files, path)

    def rescue_unlinked(self, user: User, path: bytes, fd: int) -> None:
        """Rescue an open file that was at a path."""
        with (
            disk_errors("keep an edited copy"),
            self.files(user) as files,
            files.new_link_to(fd) as scratch,
        ):
            files.rename(scratch, name := _free_rescued_path(files, path))
            _note_last_change(files, name, os.fstat(fd).st_ctime_ns)

    # --- links to replicas; the caller has the lock of the replicas -------------------------------

    def link(
        self, replica: Replica, users: Sequence[User], seen: Seen | None = None
    ) -> tuple[dict[int, str], dict[int, LocalError]]:
        """Link a replica for these users; returns the paths and the errors, each by uid.

        With ``seen``, the source as just examined, it also corrects the replica's attributes.
        """
        paths: dict[int, str] = {}
        failed: dict[int, LocalError] = {}
        with self.links.linking(replica, users) as linked:
            if seen is not None:
                self._correct_attributes(replica, seen[0])
            for user in users:
                try:
                    paths[user.uid] = self._link_one(replica, user)
                    linked.append(user)
                except LocalError as error:
                    failed[user.uid] = error
        return paths, failed

    def _correct_attributes(self, replica: Replica, version: FileVersion) -> None:
        """Give a replica the attributes for its source.

        An owner can write to it, so other users lose their links before ``sole_reader`` owns it.
        """
        index, tree = self._replicas.index, self._replicas.tree
        if self._replicas.objects.owner(replica.version_id) not in (NO_ID, version.sole_reader):
            return

        for user in index.links(replica.version_id):
            if version.sole_reader not in (NO_ID, user.uid):
                tree.unlink(user, replica.path, replica.stamp.inode)
                index.unlink(replica.version_id, user)
        self._replicas.objects.correct_attributes(version)

    def _link_one(self, replica: Replica, user: User) -> str:
        """Create one user's link, in place of any other version, and return its path."""
        tree, path = self._replicas.tree, replica.path
        shown = os.fsdecode(tree.path(user, path))
        if self._replicas.objects.owner(replica.version_id) not in (NO_ID, user.uid):
            raise CacheDirUnusable("its copy belongs to another user, who could change it")

        object_at = (object_name(replica.version_id), self._replicas.objects.fd)
        scratch = replica.version_id.hex() + ".link"
        scratch_at = (scratch, self._replicas.partials.fd)
        self.clear_scratch()
        self._half_linked.add(scratch)
        with disk_errors(f"link {shown}"), self.files(user) as files:
            replaceable = self._release(files, replica)
            if replaceable or files.status(path) is None:
                self.before_link(user, replica, bool(replaceable))
            with self._removing_extra_links(files, [path]):
                link = partial(tree.link, user, path, object_at, scratch_at, replaceable)
                self._put(user, path, link)
        self._half_linked.discard(scratch)
        return shown

    def _release(self, files: UserFiles, replica: Replica) -> list[int]:
        """The inode at a replica's path, if a link may replace it. Rescues a job's entry first."""
        status = files.status(replica.path)
        if status is None or Stamp.of(status).inode == replica.stamp.inode:
            return []
        # On the file server, too, the later of two writes would stay.
        is_listed = stat.S_ISREG(status.st_mode) and (files.user, replica.path) in self._copies
        is_overwritten = is_listed and replica.stamp.mtime_ns > status.st_ctime_ns
        is_link = stat.S_ISLNK(status.st_mode)
        if not (is_link or is_overwritten or self.is_replaceable(files, replica.path, status)):
            return []

        self._rescue(files, replica.path)
        return [Stamp.of(status).inode]

    def unlink(self, replica: Replica, user: User, *, outdated: bool = False) -> None:
        """Remove one user's link. ``outdated``: if it was the last, make the replica evictable."""
        self.rescue_edit(replica, user)
        with self.links.unlinking([replica], user, outdated=outdated):
            self._replicas.tree.unlink(user, replica.path, replica.stamp.inode)

    def rescue_edit(self, replica: Replica, user: User) -> None:
        """Before a user's link goes: rescue the replica if a job of ``run`` has edited it."""
        if self.is_for_run:
            with disk_errors("keep an edited copy"), self.files(user) as files:
                if self.is_link(files, replica.path):
                    self._rescue(files, replica.path)

    def clear_scratch(self) -> None:
        """Remove the scratch links that a disk error in ``link`` has left."""
        with self._replicas.lock, disk_errors("remove a scratch link"):
            for name in list(self._half_linked):
                unlink_if_there(name, self._replicas.partials.fd)
                self._half_linked.discard(name)

    def make_directories(self, path: bytes, user: User) -> None:
        """Create the parent directories of a user's path, unlinking obsolete copies in the way."""
        self._put(user, path, lambda: self._replicas.tree.make_directories(user, path))

    def _put(self, user: User, path: bytes, put: Callable[[], None]) -> None:
        """Run ``put``, which creates the user's entry for ``path``. If a file at the source has
        become a directory or the reverse, the obsolete copies are unlinked and ``put`` is retried.
        """
        try:
            put()
        except CacheDirUnusable:
            if not self._unlink_obsolete(user, path):
                raise
            put()

    def _unlink_obsolete(self, user: User, path: bytes) -> bool:
        """Unlink the user's copies of files above or below ``path``, which can no longer exist at
        the source. Returns whether there were any."""
        index = self._replicas.index
        has_unlinked = False
        with self._replicas.lock:
            above = itertools.chain(*map(index.versions_of, with_ancestors(parent_of(path))))
            below = index.entries(path + b"/", name=user.name, uid=user.uid)
            linked = (entry.replica for page in below for entry in page if entry.links)
            for replica in itertools.chain(map(index.find, above), linked):
                if replica is not None and not self._replicas.uses.held(replica.version_id):
                    self.unlink(replica, user)
                    has_unlinked = True
        return has_unlinked

    # --- replacing --------------------------------------------------------------------------------

    def replace(self, files: UserFiles, path: bytes, scratch: str) -> None:
        """Rename a scratch file to a path, in place of anything but a directory."""
        with self._replicas.lock:
            self._rescue(files, path)
            former = files.status(path)
            if former is None or former.st_nlink == 1:  # no replica, so the index stays as it is
                files.rename(scratch, path)
                return

            version_id = self.replica_at(path, former)
            with self._removing_extra_links(files, [path]), self._unlinking(files, [path]):
                files.rename(scratch, path)
            if version_id:
                self._note_replaced(version_id, former, files.status(path))
                self.on_replica_replaced(files.user, path)

    def _note_replaced(
        self, version_id: VersionId, former: os.stat_result, new: os.stat_result | None
    ) -> None:
        """Update a replica's outdated mark after a file of a directory has taken its path."""
        if new is None or not stat.S_ISREG(new.st_mode):
            return
        outdated = self._replicas.index.outdated
        if new.st_mtime_ns > former.st_mtime_ns:
            outdated.mark([version_id], superseded=True)
        elif (new.st_size, new.st_mtime_ns) == (former.st_size, former.st_mtime_ns):
            outdated.clear(version_id)  # it may be the same version, as in a writable copy

    def link_to_original(
        self, files: UserFiles, record: Record, path: bytes, source: bytes
    ) -> None:
        """Replace anything in a copy by a link to its source, which is always whole and current."""
        with files.new_symlink(source) as scratch:
            if not is_directory(files.status(path)):
                self.replace(files, path, scratch)
                return
            with self.swap_paths.new(record) as hidden_path:
                files.rename(scratch, hidden_path)
                self._swap_in(files, path, hidden_path)

    def make_link_farm(
        self, files: UserFiles, record: Record, path: bytes, entries: Iterable[Entry]
    ) -> None:
        """Replace a file or link by a directory in which these entries link to their sources.

        A link to a directory that becomes a directory thus keeps the names below it throughout.
        """
        with self.swap_paths.new(record) as hidden_path:
            files.directory(hidden_path, make=True)
            for entry in entries:
                place = hidden_path + record.path_of(entry.name)[len(path) :]
                if entry.kind is Kind.DIRECTORY:
                    files.directory(place, make=True)
                else:
                    with files.new_symlink(entry.real_path(record.root)) as scratch:
                        files.rename(scratch, place)
            self._swap_in(files, path, hidden_path)

    def _swap_in(self, files: UserFiles, path: bytes, hidden_path: bytes) -> None:
        """Exchange ``hidden_path`` and ``path``.

        In the tree that is swapped out, links to replicas become symbolic links to their sources.
        """
        found = [path, *(below for below, _ in files.walk(path, lambda _: True))]
        for name in found:
            self._rescue(files, name)

        linked = [name for name in found if self.linked_replica(files, name)]
        with self._removing_extra_links(files, linked), self._unlinking(files, linked):
            files.exchange(hidden_path, path)
            for link in linked:
                with files.new_symlink(link) as scratch:
                    files.rename(scratch, hidden_path + link[len(path) :])

    def _unlinking(self, files: UserFiles, paths: Iterable[bytes]) -> AbstractContextManager[None]:
        """A context in which to replace paths, so that the index forgets their replica links.

        The user's pins on those replicas are removed at once.
        """
        index = self._replicas.index
        ids = filter(None, (self.replica_at(path, files.status(path)) for path in paths))
        replicas = list(filter(None, map(index.find, ids)))
        for replica in replicas:
            index.unpin(replica.version_id, files.user.uid)
        return self.links.unlinking(replicas, files.user, outdated=True)

    # --- removing ---------------------------------------------------------------------------------

    def remove(self, files: UserFiles, path: bytes) -> None:
        """Remove a file, a link or an empty directory."""
        if is_directory(files.status(path)):
            files.rmdir(path)
        else:
            self._rescue(files, path)
            self._discard(files, path)

    def remove_added(self, files: UserFiles, path: bytes) -> bool:
        """``remove`` for a file that a job has added, which needs no lock; whether it is gone."""
        self._rescue(files, path)
        files.unlink(path)
        return files.status(path) is None

    def _discard(self, files: UserFiles, path: bytes) -> None:
        """Remove a file or link. A replica stays for other users and nodes, without this user's
        pin and first in line for eviction."""
        with self._replicas.lock:
            version_id = self.replica_at(path, files.status(path))
            replica = self._replicas.index.find(version_id) if version_id else None
            if replica is None:
                with self._removing_extra_links(files, [path]):
                    files.unlink(path)
                return

            self._replicas.index.unpin(replica.version_id, files.user.uid)
            with self.links.unlinking([replica], files.user, outdated=True):
                self._replicas.tree.unlink(files.user, path, replica.stamp.inode)

    def erase(
        self,
        files: UserFiles,
        top: bytes,
        stays: Callable[[bytes], bool] | None = None,
        take: Callable[[bytes], bool] | None = None,
    ) -> None:
        """Remove a file or a directory with its content, including what a job has added.

        ``stays`` names the exceptions, which must include the links to replicas. ``take`` is
        offered each directory first, and returns whether it has taken it whole.
        """
        unlink = partial(self._discard, files) if stays is None else files.unlink
        for _ in files.removing(
            top, unlink, stays or (lambda _: False), lambda path: not (take and take(path))
        ):
            pass

    def erase_rescued(
        self, files: UserFiles, root: bytes, kept_roots: Sequence[bytes] = ()
    ) -> None:
        """Remove what was rescued from a copy, unless it is also from one of the ``kept_roots``."""
        top = rescued_path(root)
        if self.is_for_run or files.status(top) is None:
            return

        kept = set(map(rescued_path, kept_roots))
        self.erase(files, top, lambda path: not kept.isdisjoint(with_ancestors(path)))
        for directory in with_ancestors(top):
            files.rmdir(directory)


def _note_last_change(files: UserFiles, rescued: bytes, changed_ns: int) -> None:
    """Store a time as the atime of a rescued entry, if that is a regular file of the user's."""
    if (status := files.status(rescued)) is None or not stat.S_ISREG(status.st_mode):
        return
    with suppress(OSError), files.opened(rescued) as fd:  # the time only chooses a message
        status = os.fstat(fd)
        if status.st_uid == files.user.uid:
            os.utime(fd, ns=(changed_ns, status.st_mtime_ns))


def _free_rescued_path(files: UserFiles, path: bytes) -> bytes:
    first = rescued_path(path)
    names = itertools.chain([first], (b"%s.~%d~" % (first, n) for n in itertools.count(1)))
    return next(name for name in names if files.status(name) is None)


def rescued_path(path: bytes) -> bytes:
    """Where a job's entry is kept after a request has replaced or removed it."""
    return b"/" + REPLACED_DIRECTORY + path
