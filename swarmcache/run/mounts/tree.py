"""The copy of one directory, with the policy's verdict on each entry of its snapshot.

A verdict says whether the job sees the copy or the original. The verdicts fill a tree of
``Directory`` objects, from which the caller chooses those to mount *whole*. Other files are mounted
singly. A *blocked* directory cannot be mounted whole.

Nearly all entries of a dataset are *ordinary* files, for which no rule has an exception. Those of
one directory are judged together.
"""

from __future__ import annotations

import os
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from itertools import chain, compress, groupby

from msgspec import Struct

from swarmcache.directories.logic.layout import JOURNAL_SUFFIXES, is_in_any, layout_of
from swarmcache.directories.logic.orders import OrderedDirectory, Orders
from swarmcache.engine.client.threads import side_by_side
from swarmcache.engine.wire.snapshot import Entry, Kind, decode_segment, orders_in, valid_segments
from swarmcache.run.exclusions import Exclusions
from swarmcache.run.logic.hub_records import is_store, repository_of
from swarmcache.run.logic.mount_policy import (
    Candidate,
    Project,
    Treatment,
    decide,
    exceptional_among,
)
from swarmcache.run.logic.mounts import SHARD_MIN_BYTES, Directory
from swarmcache.run.logic.protocol import Mount
from swarmcache.run.mounts.copy_check import Listing, is_noexec, list_copy, needs_exec
from swarmcache.system.copies import user_directory_of
from swarmcache.values.paths import is_within, with_ancestors

# uv installs a project again if the ctime of one of these has changed.
_PROJECT_FILES = (b"pyproject.toml", b"setup.py", b"setup.cfg")
_FILE_KINDS = (Kind.FILE, Kind.HARD_LINK)
_DIRECTORY = Kind.DIRECTORY  # on Python 3.11, looking a member up costs more than a call


class Job(Struct, frozen=True):
    """What the planning of mounts needs from its job."""

    exclusions: Exclusions
    is_written: Callable[[bytes], bool]  # whether it may have written at or below a path
    on_progress: Callable[[], None]


class Tree:
    """A cached directory. Call ``judge`` first. Paths are those of the originals."""

    def __init__(self, root: bytes, copy: bytes, snapshot: bytes, job: Job) -> None:
        """Raises BadMessage if the snapshot is invalid."""
        self.root = root
        self.top = Directory(root)
        self.noexec_programs: set[bytes] = set()  # they stay originals
        self.left_out_count = 0  # of the entries that are not copied, since they stay originals
        self.databases: list[bytes] = []  # they stay originals, because each has a journal
        self._has_exclusions = False
        self._copy = copy
        self._disk = user_directory_of(copy)
        self._is_noexec = is_noexec(copy)
        self._compressed: list[bytes] = []  # the segments
        self._orders = orders_in(snapshot)
        self._job = job

        self._directories = {root: self.top}  # without those in ``_originals``
        self._real_paths: dict[bytes, bytes] = {}  # of the directories behind links out of the tree
        self._originals: set[bytes] = set()
        self._linked_files: dict[bytes, bytes] = {}  # the cached file that each leads to
        self._links: set[bytes] = set()  # the symbolic links of the snapshot
        self._names_hashes: Counter[bytes] = Counter()  # by directory: the sum over its names

        self._segments: dict[bytes, set[int]] = defaultdict(set)  # with each directory's entries
        self.layout = layout_of(chain.from_iterable(self._load(snapshot)))

    def _load(self, snapshot: bytes) -> Iterator[list[tuple[bytes, bool]]]:
        """Validate and keep each segment. Yields its paths, and whether each is a directory."""
        start = self.root + b"/"
        for compressed, entries, _ in valid_segments(snapshot):
            self._compressed.append(compressed)
            self._job.on_progress()
            yield [(start + entry.name, entry.kind is _DIRECTORY) for entry in entries]

    def entries(self) -> Iterator[tuple[bytes, Entry]]:
        return self._entries_of(range(len(self._compressed)))

    def entries_outside_wholes(self) -> Iterator[tuple[bytes, Entry]]:
        """The entries of the directories that the job sees on the file server."""
        parents = {directory.path for directory in self.top.visible() if not directory.whole}
        for path, entry in self._entries_around(parents):
            if os.path.dirname(path) in parents:
                yield path, entry

    def outside_files(self) -> Iterator[tuple[bytes, bytes]]:
        """The path and copy of each large file in a whole mount that is a link out of the tree."""
        wholes = {directory.path for directory in self.top.visible() if directory.whole}
        for path, target in self._linked_files.items():
            is_outside = not is_within(target, self._copy) and path not in self._originals
            if is_outside and is_in_any(path, wholes):
                yield path, target

    def _entries_around(self, directories: Iterable[bytes]) -> Iterator[tuple[bytes, Entry]]:
        """The entries of these directories, and the others in the same segments."""
        indexes = {index for path in directories for index in self._segments.get(path, ())}
        return self._entries_of(sorted(indexes))

    def _entries_of(self, segments: Iterable[int]) -> Iterator[tuple[bytes, Entry]]:
        for index in segments:
            for entry in self._decode(index):
                yield self.root + b"/" + entry.name, entry

    def _decode(self, segment: int) -> list[Entry]:
        self._job.on_progress()
        return decode_segment(self._compressed[segment])

    def copy_of(self, path: bytes) -> bytes:
        return self._copy + path.removeprefix(self.root)

    def real_path_of(self, directory: Directory) -> bytes:
        return self._real_paths.get(directory.path, directory.path)

    def directory_paths(self) -> Iterable[bytes]:
        return self._directories.keys()

    def is_emptied(self) -> bool:
        """Whether exclusions have left no file to mount."""
        return self._has_exclusions and not any(each.files for each in self._directories.values())

    def count_small_files(self) -> int:
        """How many of the files that may be mounted are no shards. It decodes all entries."""
        files = {path: entry for path, entry in self.entries() if entry.kind in _FILE_KINDS}
        shards = {entry.name for entry in files.values() if entry.size_bytes >= SHARD_MIN_BYTES}
        return sum(
            (entry.target if entry.kind is Kind.HARD_LINK else entry.name) not in shards
            for path, entry in files.items()
            if os.path.dirname(path) in self._directories and path not in self._originals
            if not repository_of(path)  # a ``local_dir`` has a record for each shard
        )

    def packages(self) -> list[Directory]:
        """The installed packages that may be mounted."""
        paths = sorted(self.layout.packages & self._directories.keys())
        return [self._directories[path] for path in paths]

    def entries_of_open_packages(self) -> Iterator[tuple[bytes, Entry]]:
        """What packages have outside of whole mounts, unless the job is meant to write it."""
        visible = {each.path for each in self.top.visible() if not (each.whole or each.one_mount)}
        parents = {path for path in visible if is_in_any(path, self.layout.packages)}

        written = self._originals - self.noexec_programs
        for path, entry in self._entries_around({*parents, *map(os.path.dirname, parents)}):
            is_inside = path in parents or os.path.dirname(path) in parents
            is_left = path in written or _is_compiler_cache(path)
            if is_inside and entry.kind is not Kind.ORIGINAL and not is_left:
                yield path, entry

    def judge(self, project: Project) -> None:
        """Fill ``top`` with what may be mounted."""
        self.top.one_mount = (
            decide(Candidate(self.root), self.layout, project) is Treatment.ONE_MOUNT
        )

        for parent, entries in self._siblings():
            name_start = len(parent.path) - len(self.root)
            names = [entry.name[name_start:] for entry in entries]
            self._names_hashes[parent.path] += sum(map(hash, names))

            for entry in self._add_ordinary_files(parent, entries, project):
                path = self.root + b"/" + entry.name
                if entry.kind in (Kind.SYMLINK, Kind.ORIGINAL):
                    self._links.add(path)
                self._add(parent, path, entry, project)

        expected_links = set(map(self.copy_of, self._links))
        for directory in self._directories.values():
            self._job.on_progress()
            self._check_copy(directory, expected_links)
        self._keep_hub_stores_open()

    def _keep_hub_stores_open(self) -> None:
        """Let the job add a commit to each repository of a Hub cache that it can write to.

        Otherwise a loader falls back to the old commit. The mounts that this takes do not count
        against the input's budget, so that they close no other directory.
        """
        stores = [
            directory
            for directory in self._directories.values()
            if is_store(directory.path) or is_store(self.real_path_of(directory))
            if not is_in_any(directory.path, self.layout.container_roots)
        ]
        are_writable = side_by_side(partial(os.access, mode=os.W_OK), [it.path for it in stores])
        for store in compress(stores, are_writable):
            store.blocked = store.has_own_budget = True

    def _siblings(self) -> Iterator[tuple[Directory, list[Entry]]]:
        """Each run of entries with the same parent, unless that is in an original."""
        for index in range(len(self._compressed)):
            runs = groupby(self._decode(index), lambda entry: entry.name.rpartition(b"/")[0])
            for parent_name, entries in runs:
                parent_path = self.root + b"/" + parent_name if parent_name else self.root
                self._segments[parent_path].add(index)
                if parent_path in self._directories:
                    yield self._directories[parent_path], list(entries)

    def _add_ordinary_files(
        self, parent: Directory, entries: list[Entry], project: Project
    ) -> list[Entry]:
        """The fast path: add a directory's ordinary files at once, if they may be mounted.

        Returns the entries that need a check of their own.
        """
        if self._is_noexec:  # the content of each file matters
            return entries

        start = self.root + b"/"
        files = [entry for entry in entries if entry.kind in _FILE_KINDS and not entry.source]
        paths = [start + entry.name for entry in files]
        apart = exceptional_among(paths, self.layout, project)
        apart |= self._job.exclusions.excluded_among(self.root, paths)
        if apart:
            files = [entry for entry in files if start + entry.name not in apart]
        if (
            not files
            or self._verdict(start + files[0].name, files[0], project) is not Treatment.COPY
        ):
            return entries

        parent.files += len(files)
        if len(files) == len(entries):
            return []
        added = {entry.name for entry in files}
        return [entry for entry in entries if entry.name not in added]

    def _add(self, parent: Directory, path: bytes, entry: Entry, project: Project) -> None:
        """Judge one entry, and record what follows for its parent directory."""
        verdict = self._verdict(path, entry, project)
        if verdict is Treatment.RECENT_WORK:  # the job must be able to replace it
            parent.blocked = True

        # A container's root can have no mount inside, and its links must not resolve on the host.
        if self.layout.container_roots and (verdict is Treatment.ORIGINAL or entry.source):
            self._protect_container_root(parent, entry, verdict)

        if entry.kind is Kind.ORIGINAL:  # under a mount, this link would lead to itself
            parent.blocked = True
            self.left_out_count += verdict is Treatment.ORIGINAL
        elif entry.kind is Kind.SYMLINK:  # its target has a verdict of its own
            parent.has_links = True
        elif entry.kind is Kind.DIRECTORY and verdict is not Treatment.ORIGINAL:
            directory = Directory(path, has_own_budget=path in project.named)
            directory.one_mount = verdict is Treatment.ONE_MOUNT
            parent.children.append(directory)
            self._directories[path] = directory
            if entry.source:
                self._real_paths[path] = entry.source
        elif verdict is Treatment.COPY:
            parent.files += 1
        else:
            self._originals.add(path)
            if self._stays_for_journal(path, entry, project):
                self.databases.append(path)

    def _stays_for_journal(self, path: bytes, entry: Entry, project: Project) -> bool:
        """Whether an original is a database that would be mounted if it had no journal."""
        if path not in self.layout.open_databases or path.endswith(JOURNAL_SUFFIXES):
            return False
        if self._job.exclusions.excludes(self.root, entry.name, entry.source):
            return False
        return not is_in_any(path, project.recent_work) or is_in_any(path, project.named)

    def _verdict(self, path: bytes, entry: Entry, project: Project) -> Treatment:
        is_file = entry.kind in _FILE_KINDS
        is_excluded = self._job.exclusions.excludes(self.root, entry.name, entry.source)
        if is_excluded and not self._job.exclusions.is_log(entry.source or path):
            self._has_exclusions = True

        candidate = Candidate(path, is_file and not entry.size_bytes, is_excluded)
        verdict = decide(candidate, self.layout, project)

        if self._is_noexec and verdict is Treatment.COPY and needs_exec(self.copy_of(path)):
            self.noexec_programs.add(path)
            return Treatment.ORIGINAL
        return verdict

    def _protect_container_root(self, parent: Directory, entry: Entry, verdict: Treatment) -> None:
        """In a container's root, block ``parent`` if the entry is an original or leads out."""
        for root in self.layout.container_roots.intersection(with_ancestors(parent.path)):
            real_root = self._real_paths.get(root, root)
            if verdict is Treatment.ORIGINAL or not is_within(entry.source, real_root):
                parent.blocked = True

    def _check_copy(self, directory: Directory, links: set[bytes]) -> None:
        """Block a directory whose copy would not show its source.

        ``links``: the paths in the copy that should be symbolic links.
        """
        listing = list_copy(self.copy_of(directory.path), links)
        if listing is None:
            directory.blocked = True
            directory.files = 0
            return

        has_other_names = listing.names_hash != self._names_hashes[directory.path]
        if has_other_names or self._job.is_written(directory.path):
            directory.blocked = True

        for name, target in listing.linked_files.items():
            path = directory.path + b"/" + name
            self._linked_files[path] = target
            directory.has_links = True
            # The link is relative. From the mount point it leads to the original of its target,
            # unless that is on another disk.
            if not is_within(target, self._disk):
                directory.blocked = True

    def is_shown_by(self, other_copy: bytes, wholes: Iterable[bytes]) -> bool:
        """Whether another copy has the judged names and links at and below ``wholes``."""

        def in_copy(path: bytes) -> bytes:
            return other_copy + path.removeprefix(self.root)

        links = set(map(in_copy, (*self._links, *self._linked_files)))
        for path in self._directories_in(set(wholes)):
            self._job.on_progress()
            listing = list_copy(in_copy(path), links)
            if listing is None or listing != Listing(self._names_hashes[path]):
                return False
        return True

    def _directories_in(self, wholes: set[bytes]) -> list[bytes]:
        return [path for path in self._directories if is_in_any(path, wholes)]

    def listings(self, wholes: Iterable[bytes]) -> list[OrderedDirectory] | None:
        """How the file server lists the directories of data at and below ``wholes``, parents first.

        None if the snapshot lacks the order of one.
        """
        paths = [it for it in self._directories_in(set(wholes)) if not self.layout.is_software(it)]
        start = len(self.root) + 1
        found = {path: OrderedDirectory(path[start:], [], set()) for path in sorted(paths)}
        for path, entry in self._entries_around(paths):
            parent, _, name = path.rpartition(b"/")
            if directory := found.get(parent):
                directory.names.append(name)
                if entry.kind is _DIRECTORY:
                    directory.subdirectories.add(name)

        orders = Orders.decode(self._orders)
        is_known = all(orders.arrange(each.name, each.names) for each in found.values())
        return list(found.values()) if is_known else None

    def single_mounts(self) -> Iterator[Mount]:
        """The mounts of the files that are in no directory that is mounted whole."""
        parents = {directory.path for directory in self.top.visible() if directory.has_singles}
        for path, entry in self._entries_around(parents):
            parent, _, name = path.rpartition(b"/")
            if parent not in parents or entry.kind not in _FILE_KINDS:
                continue
            if name in _PROJECT_FILES or path in self._originals or _is_compiler_cache(path):
                continue

            if path not in self._linked_files:
                yield Mount(path, path, self.copy_of(path), self._disk, entry.size_bytes)
            elif self._linked_files[path]:
                yield file_mount(path, self._linked_files[path])

    def whole_mounts(self, directories: list[Directory]) -> list[Mount]:
        """The mounts of these directories, and of the outside files that they link to."""
        wholes = {}
        for directory in directories:
            point, copy = self.real_path_of(directory), self.copy_of(directory.path)
            wholes[directory.path] = Mount(point, directory.path, copy, self._disk, is_whole=True)

        for path in self._originals:
            for top in wholes.keys() & set(with_ancestors(path)):
                wholes[top].originals.append(os.path.relpath(path, top))

        mounts = list(wholes.values())
        for path, target in self.outside_files():
            if is_in_any(path, wholes.keys()):
                mounts.append(file_mount(target.removeprefix(self._disk), target))
        return mounts


def _is_compiler_cache(path: bytes) -> bool:
    """Whether a file is in ``__pycache__`` but no bytecode, as numba's index is.

    Such a program fails if it cannot replace its file, where Python just goes on.
    """
    return os.path.dirname(path).endswith(b"/__pycache__") and not path.endswith(b".pyc")


def file_mount(path: bytes, copy: bytes) -> Mount:
    """The mount of a cached file. Raises OSError."""
    return Mount(path, path, copy, user_directory_of(copy), os.path.getsize(copy))
