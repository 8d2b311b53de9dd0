"""Puts single entries into a copy that jobs may be using.

Example: job A reads ``d/x`` through the link ``d``, while the request of job B makes ``d`` a
directory. B swaps in a link farm, a directory of links to the originals, and then replaces them one
by one.

Another request can lead a job into the tree at any time. So each file of a new copy is written
without a name (``O_TMPFILE``), and then linked. On ZFS such a link waits for a sync, so the file is
written under another name and renamed instead.

Invariant: a name changes by one rename, and only if no other request may have cached a later state
of it (``directories/logic/recency.py``). Both happen under the lock of the replicas, which
requests for single files take as well.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Mapping, Set
from contextlib import ExitStack
from functools import partial
from itertools import groupby

from swarmcache.directories.logic.layout import JOURNAL_SUFFIXES
from swarmcache.directories.logic.plan import Clearing
from swarmcache.directories.logic.recency import Winner
from swarmcache.engine.wire.snapshot import Entry, Kind, PackedFile
from swarmcache.errors import LocalError
from swarmcache.store.building.planning import is_replica_for
from swarmcache.store.building.site_files import SiteFile
from swarmcache.store.directories.checks import CopyCheck
from swarmcache.store.directories.job_indexes import Place, content_at, content_behind, content_of
from swarmcache.store.directories.registry import Registry
from swarmcache.store.directories.single_files import make_parents
from swarmcache.store.directories.surplus import winner_at
from swarmcache.store.files.open_paths import paths_in_use
from swarmcache.store.files.user_files import UserFiles, is_directory, is_writable
from swarmcache.store.logic.stale_indexes import UNKNOWN, Arrival, Content
from swarmcache.store.records.owners import ScanPrecedence, outdated
from swarmcache.store.records.record import Listing, Record, Scope
from swarmcache.system.files.descriptors import closing_fd
from swarmcache.system.files.disk_calls import write_all
from swarmcache.values.ids import VersionId
from swarmcache.values.locations import LINK_MTIME_NS


class Writer:
    """Changes the entries of one copy for a build. For one thread.

    Methods raise OSError and LocalError, and SourceChanged if the scan is outdated.
    """

    def __init__(
        self,
        disk: Registry,
        record: Record,
        listing: Listing,
        precedence: ScanPrecedence,
        files: UserFiles,
        before_copy: Callable[[Place, bool, Callable[[], Arrival]], None],
    ) -> None:
        """``before_copy``: that of ``JobIndexes``."""
        self._before_copy = before_copy
        self._disk = disk
        self._record = record
        self._listing = listing
        self._precedence = precedence
        self._files = files
        self._check = CopyCheck(disk, record, listing, files)
        self._attributes = self._check.attributes
        self.extra_links: dict[bytes, VersionId] = {}  # those that ``put_link`` has made or found
        self.replaced: list[bytes] = []  # the paths whose entries it has replaced or removed

    def make_root(self) -> None:
        """Create the copy's top directory. A job's file in its place stays, and the copy fails."""
        record = self._record
        for name in sorted(record.directory_hashes):
            self._files.make_removable(record.path_of(name))

        status = self._files.status(record.root)
        if not is_directory(status):
            self._require_newest(record.root)
        make_parents(self._disk, self._files, record.user, record.root)

        if status is not None and not is_directory(status):
            covering = self._disk.covering(record.user, record.root)
            is_listed = any(copy.entry_at(record.root) for copy in covering)
            # A job may be reading the original through a link here.
            if is_listed or self._files.link_text(record.root) == record.root:
                self.replaced.append(record.root)
                self._make_link_farm(b"")

    def clear(self, entry: Entry, clearing: Clearing) -> None:
        """Replace what is in an entry's way with a link farm or with a link to the original."""
        path = self._record.path_of(entry.name)
        self._require_newest(path)
        self.replaced.append(path)
        if clearing is Clearing.LINK_FARM:
            self._make_link_farm(entry.name)
            return

        self._remove_journals(entry)
        if entry.kind is not Kind.ORIGINAL:
            for path_below, _ in self._files.walk(path, lambda _: True):
                self._require_newest(path_below)

        if self._may_stay_a_directory(entry) and self._is_entered(path):
            return
        if entry.kind is Kind.FILE:  # the link will hide what the path has shown
            arrival = Arrival(Content(entry.size_bytes), _changed_ns(entry))
            self._before_copy(self._place(entry.name), True, lambda: arrival)
        source = entry.real_path(self._record.root)
        self._disk.editor.link_to_original(self._files, self._record, path, source)

    def _may_stay_a_directory(self, entry: Entry) -> bool:
        """Whether ``_link_from_within`` can stand in for the link of an entry."""
        return entry.kind is Kind.ORIGINAL or self._linked_directory(entry) is not None

    def _linked_directory(self, entry: Entry) -> bytes | None:
        """The name of the listed directory that a symbolic link leads to."""
        if entry.kind is not Kind.SYMLINK:
            return None
        name = os.path.normpath(os.path.join(os.path.dirname(entry.name), entry.target))
        target = self._listing.get(name)
        return name if target is not None and target.kind is Kind.DIRECTORY else None

    def _link_from_within(self, entry: Entry) -> None:
        """Let a directory in which a job works stand for a link: each name in it becomes one.

        The job has wider access than this scan, or has a part of the directory with a copy of the
        link's target. The directory itself is replaced once no process is in it.
        """
        top = self._record.path_of(entry.name)
        target = self._linked_directory(entry)
        present = dict(self._files.walk(top, lambda _: True))  # whether each path is a directory

        if target is None:
            source = entry.real_path(self._record.root)
            links = {path: source + path[len(top) :] for path in present if not present[path]}
        else:
            links = self._links_into(target, top, present)
            for path in reversed(present):
                if path not in links and not self._is_work_file(path):
                    self._disk.editor.remove(self._files, path)

        for path, text in links.items():
            self._replace_with_link(path, text)

    def _links_into(
        self, target: bytes, top: bytes, present: dict[bytes, bool]
    ) -> dict[bytes, bytes]:
        """The link texts, by path, that make ``top`` show the listed directory ``target``.

        The text is empty for a directory that stays one.
        """
        links: dict[bytes, bytes] = {}
        for listed in self._entries_below(target):
            path = top + listed.name[len(target) :]
            parent = os.path.dirname(path)
            if parent != top and not present.get(parent):
                continue  # a link above it leads there

            if present.get(path) and listed.kind is Kind.DIRECTORY:
                links[path] = b""
            else:
                links[path] = os.path.relpath(self._record.path_of(listed.name), parent)
        return links

    def _replace_with_link(self, path: bytes, text: bytes) -> None:
        """Put a symbolic link at a path, unless a directory or a job's file is there."""
        files = self._files
        if is_directory(files.status(path)) or self._is_work_file(path):
            return

        if text and files.link_text(path) != text:
            with files.new_symlink(text, LINK_MTIME_NS) as scratch:
                self._disk.editor.replace(files, path, scratch)

    def _is_work_file(self, path: bytes) -> bool:
        return self._disk.editor.is_work_file(self._files, path, self._files.status(path))

    def _is_entered(self, path: bytes) -> bool:
        """Whether a process uses a directory of the copy."""
        replicas = self._disk.replicas
        used = paths_in_use(replicas.root.path, replicas.use_check.file_system, named=False)
        return replicas.tree.path(self._record.user, path) in used

    def _entries_below(self, name: bytes) -> Iterator[Entry]:
        prefix = name + b"/" if name else b""
        segments = map(self._listing.segment, self._listing.indexes_below(name))
        return (
            entry
            for segment in segments
            for entry in segment.values()
            if entry.name.startswith(prefix)
        )

    def _make_link_farm(self, name: bytes) -> None:
        """Put a link farm at a name, unless a directory is there."""
        record = self._record
        path = record.path_of(name)
        if record.scope is Scope.SELECTION:  # like a single file, it knows only some of the names
            make_parents(self._disk, self._files, record.user, path + b"/.")
        if not is_directory(self._files.status(path)):
            self._disk.editor.make_link_farm(self._files, record, path, self._entries_below(name))

    def link_site_files(
        self, offered: list[SiteFile], pack: memoryview, files: list[PackedFile], *, fresh: bool
    ) -> list[SiteFile]:
        """Hard-link the ``offered`` files of site copies into the copy; return the linked ones.

        ``fresh``: no job can have been given any name in the copy.

        A file is left out if its content is not that in the pack, or if the user has got it singly.
        """
        content_of = {entry.name: pack[at : at + entry.size_bytes] for at, entry in files}
        linked: list[SiteFile] = []
        for root_user, site_files in groupby(offered, lambda file: file.copy.record.user):
            with self._disk.files(root_user) as of_root:
                for file in site_files:
                    data = content_of.get(file.ours.name)
                    if data is not None and self._link(file, data, of_root, fresh=fresh):
                        linked.append(file)
        return linked

    def _link(self, file: SiteFile, data: memoryview, of_root: UserFiles, *, fresh: bool) -> bool:
        """Hard-link one site file into the copy if it contains ``data``; True on success.

        ``of_root`` gives access to root's directory of the cache.
        """
        files = self._files
        path = self._record.path_of(file.ours.name)
        with ExitStack() as stack:
            try:
                fd = stack.enter_context(of_root.opened(file.path))
                status = os.fstat(fd)
                has_content = os.pread(fd, len(data), 0) == bytes(data)
            except OSError:  # the site copy has changed, or the disk cannot read it
                return False
            if not has_content or not files.is_copy(status, file.ours):
                return False
            if not self._attributes.can_be_linked(status, file.ours):
                return False
            if self._disk.editor.linked_replica(of_root, file.path):  # its ctime must stay
                return False

            if (
                fresh
                and self._precedence.winner(path) is Winner.THIS
                and files.link_open_file(fd, path)
            ):
                return True

            present = files.status(path)
            if present is not None and os.path.samestat(present, status):
                return True
            if self._disk.editor.replica_at(path, present):
                return False
            with files.new_link_to(fd) as scratch:
                self._put(file.ours, scratch)
        return True

    def put_pack(
        self,
        pack: memoryview,
        files: list[PackedFile],
        linked: Set[bytes],
        further_names: Mapping[bytes, list[Entry]],
        *,
        fresh: bool,
    ) -> list[Entry]:
        """Write small files of a pack, except those that are ``linked`` already.

        ``further_names``: by file, the hard links that would keep its former version on the disk.
        ``fresh``: no job can have been given any name in the copy, so no rename is needed.

        Returns the files that single requests have cached as replicas meanwhile.
        """
        writable = self._record.writable_among([entry.name for _, entry in files])
        present = set(linked)
        if fresh:
            owned = self._newest_among(files, skipped=writable | present)
            present |= self._files.create(
                self._record.root, pack, owned, self._attributes.by_rights
            )

        adopted = []
        for offset, entry in files:
            if entry.name not in present:
                data = pack[offset : offset + entry.size_bytes]
                if self._put_small(entry, data, writable=entry.name in writable):
                    adopted.append(entry)
                    continue
            for link in further_names.get(entry.name, ()):
                self.put_link(self._listing.index_of(link.name), link)
        return adopted

    def _newest_among(self, files: list[PackedFile], skipped: Set[bytes]) -> list[PackedFile]:
        precedence, path_of = self._precedence, self._record.path_of
        if skipped:
            files = [file for file in files if file[1].name not in skipped]
        if not precedence.contested:
            return files
        return [file for file in files if precedence.winner(path_of(file[1].name)) is Winner.THIS]

    def _put_small(self, entry: Entry, data: memoryview, *, writable: bool) -> bool:
        """Write a file from a pack, unless it is there. Returns whether a replica is there."""
        files = self._files
        path = self._record.path_of(entry.name)
        status = files.status(path)
        if writable and is_writable(status):
            return False

        is_alike = not writable and files.is_copy(status, entry)
        if status is not None and is_alike and files.read(path, len(data)) == bytes(data):
            index = self._listing.index_of(entry.name)
            version_id = self._disk.editor.replica_at(path, status)
            if version_id is None and self._attributes.correct_file(index, entry, status):
                return False
            if version_id is not None and is_replica_for(self._disk, version_id, entry):
                return True

        if status is not None and not writable:
            self._disk.editor.rescue_hidden_edit(files, path, entry, data.tobytes)
        self.put_file(entry, partial(write_all, data=data, offset_bytes=0), writable=writable)
        return False

    def put_file(
        self, entry: Entry, fill: Callable[[int], None], *, writable: bool, current: bool = False
    ) -> None:
        """Create a file, whose content ``fill`` writes to a descriptor.

        ``current``: the content was requested after the scan, so no state is later.
        """
        attributes = self._attributes.of(entry, writable=writable)
        with self._files.new_file(entry, fill, attributes) as scratch:
            self._put(entry, scratch, current=current)

    def put_link(self, index: int, entry: Entry) -> None:
        """Create a directory, a link, or the symbolic link that stands for a large file."""
        status = self._files.status(self._record.path_of(entry.name))
        if not self._check.is_intact(index, entry, status):
            self._create_link(entry, status)

        large = self._record.large_files.get(entry.target)
        if entry.kind is Kind.HARD_LINK and large is not None:
            self.extra_links[entry.name] = self._record.extra_links[entry.name] = large.version_id

    def _create_link(self, entry: Entry, status: os.stat_result | None) -> None:
        path = self._record.path_of(entry.name)
        if entry.kind is Kind.DIRECTORY:
            self._require_newest(path)
            self._files.directory(path, make=True)
            return

        text = self._check.link_text(entry)
        if text is not None:
            self._put_symlink(entry, text, status)
        elif entry.kind is Kind.HARD_LINK:
            self._put_hard_link(entry)

    def _put_symlink(self, entry: Entry, text: bytes, status: os.stat_result | None) -> None:
        if self._may_stay_a_directory(entry) and is_directory(status):
            self._link_from_within(entry)
            return

        with self._files.new_symlink(text, self._check.link_mtime_ns(entry)) as scratch:
            self._put(entry, scratch, current=entry.kind in (Kind.ORIGINAL, Kind.FILE))

    def _put_hard_link(self, entry: Entry) -> None:
        target = self._listing.get(entry.target)
        if target is None or target.kind is not Kind.FILE:
            path = os.fsdecode(self._record.path_of(entry.name))
            raise LocalError(f"the hard link {path!r} has no target in the snapshot")

        first = self._record.path_of(entry.target)
        with (
            self._disk.editor.changing_links(self._files, first),
            self._files.new_hard_link(first) as scratch,
        ):
            self._put(entry, scratch)

    def _put(self, entry: Entry, scratch: str, *, current: bool = False) -> None:
        """Rename a scratch file to the path of an entry."""
        path = self._record.path_of(entry.name)
        with self._disk.replicas.lock:
            status = self._files.status(path)
            if not current:
                self._require_newest_of(path, status)
            if is_directory(status):  # it has appeared since the plan
                raise outdated(path)
            if status is not None:
                self.replaced.append(path)
            if is_writable(status):
                self._remove_journals(entry)
            arrival = partial(self._arrival, entry, scratch)
            self._before_copy(self._place(entry.name), status is not None, arrival)
            self._disk.editor.replace(self._files, path, scratch)

    def _place(self, name: bytes) -> Place:
        return Place(self._disk, self._record.user, self._record.path_of(name))

    def _arrival(self, entry: Entry, scratch: str) -> Arrival:
        """What an entry's path shows once a scratch file or link is renamed to it."""
        file = self._listing.get(entry.target) if entry.kind is Kind.HARD_LINK else entry
        return Arrival(self._content_of(entry, scratch), _changed_ns(file))

    def _content_of(self, entry: Entry, scratch: str) -> Content:
        if entry.kind is Kind.HARD_LINK:
            return content_at(self._place(entry.target)) or UNKNOWN
        if (text := self._check.link_text(entry)) is not None:
            return content_behind(self._place(entry.name), text)

        flags, directory_fd = os.O_RDONLY | os.O_CLOEXEC, self._disk.replicas.root.partial_fd
        with closing_fd(os.open(scratch, flags, dir_fd=directory_fd)) as fd:
            return content_of(fd, self._disk)

    def _remove_journals(self, entry: Entry) -> None:
        """Remove the SQLite journals that a job has left beside a file that is to be replaced.

        SQLite would apply them to the database that replaces the job's.
        """
        for suffix in JOURNAL_SUFFIXES:
            name = entry.name + suffix
            path = self._record.path_of(name)
            if self._listing.get(name) is None and is_writable(self._files.status(path)):
                self._disk.editor.remove(self._files, path)

    def remove(self, path: bytes) -> None:
        """Remove a surplus file or empty directory, unless a later request has seen it."""
        with self._disk.replicas.lock:
            if (
                winner_at(self._disk, self._precedence, path, self._files.status(path))
                is Winner.THIS
            ):
                self._disk.editor.remove(self._files, path)
                if self._files.status(path) is None:  # a directory stays unless it is empty
                    self.replaced.append(path)

    def _require_newest(self, path: bytes) -> None:
        self._require_newest_of(path, self._files.status(path))

    def _require_newest_of(self, path: bytes, status: os.stat_result | None) -> None:
        """Raise SourceChanged unless this scan may change the entry at a path."""
        if winner_at(self._disk, self._precedence, path, status) is not Winner.THIS:
            raise outdated(path)


def _changed_ns(entry: Entry | None) -> int:
    """When the original of a file last changed; 0 for any other entry."""
    if entry is None or entry.kind is not Kind.FILE:
        return 0
    return entry.ctime_ns or entry.mtime_ns
