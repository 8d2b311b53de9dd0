"""Finds the files of site copies that a user's build can link to, and keeps account of the links.

``directories/logic/site.py`` has the rules.

Invariant: no file is handed out before a permit covers its segment.
"""

from __future__ import annotations

import os
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from itertools import groupby

from msgspec import Struct

from swarmcache.directories.logic.indexes import span_of
from swarmcache.directories.logic.overlaps import Size
from swarmcache.directories.logic.site import (
    SITE_UID,
    SiteLinks,
    SiteSegment,
    is_shareable,
    may_share,
)
from swarmcache.engine.wire.snapshot import DirectorySource, Entry, Segment
from swarmcache.store.building.copy_states import CopyState, Matches
from swarmcache.store.directories.registry import Registry
from swarmcache.store.files.user_files import UserFiles
from swarmcache.store.records.charges import entry_bytes
from swarmcache.store.records.record import CachedDirectory
from swarmcache.values.ids import NO_VERSION, Digest, VersionId

_TOKEN_BYTES = 8


class SiteFile(Struct, frozen=True):
    """The file ``theirs`` of a site copy, which can stand for the user's entry ``ours``."""

    ours: Entry
    copy: CopyState
    theirs: Entry

    @property
    def path(self) -> bytes:
        """Its path below root's directory of the cache."""
        return self.copy.record.path_of(self.theirs.name)

    @property
    def index(self) -> int:
        """Its segment in the site copy."""
        return self.copy.listing.index_of(self.theirs.name)


class SiteFiles:
    """The site copies on one disk, for one build. Thread-safe; methods block and raise LocalError.

    ``offered``: the segments of the build for which the site copies have files. ``permit_id``: the
    version id of their permit.
    """

    def __init__(
        self, disk: Registry, source: DirectorySource, wanted: Mapping[int, Segment]
    ) -> None:
        """Find the site copies that have files for the build.

        ``wanted``: the segments that the user's copy lacks, by index.
        """
        self.disk = disk
        self.offered: dict[int, Segment] = {}
        self.permit_id = NO_VERSION
        self._root = source.root
        self._permitted: set[Digest] = set()  # pack digests
        with disk.lock:
            self._copies = [
                CopyState(disk, cached.record, cached.listing)
                for cached in site_copies(disk, source, wanted.values())
            ]

        site_ids: set[CopyState] = set()
        with disk.gate.visit():
            for index, segment in wanted.items():
                found = self._find(segment)
                if found:
                    self.offered[index] = segment
                    site_ids.update(file.copy for file in found)
        self._copies = [copy for copy in self._copies if copy in site_ids]

    @contextmanager
    def held(self) -> Iterator[None]:
        """Keep the site copies from being evicted. Does not block."""
        uses = self.disk.replicas.uses
        with ExitStack() as stack:
            for copy in self._copies:
                uses.hold(copy.record.directory_id)
                stack.callback(uses.release, copy.record.directory_id)
            yield

    def permit(self, indexes: Iterable[int], permit_id: VersionId) -> None:
        """Record that the user may read the files of these offered segments. Does not block."""
        self.permit_id = permit_id
        self._permitted = {self.offered[index].pack_digest for index in indexes}

    def files_of(self, segment: Segment) -> list[SiteFile]:
        """What the site copies have of a segment; nothing unless it is permitted."""
        if segment.pack_digest not in self._permitted:
            return []
        with self.disk.gate.visit():
            return self._find(segment)

    def matches(self, segment: Segment) -> Iterator[tuple[CopyState, Matches]]:
        """``files_of``, by the segments of the site copies."""
        for (copy, index), files in groupby(self.files_of(segment), lambda f: (f.copy, f.index)):
            yield copy, Matches(index, [(file.ours, file.theirs) for file in files])

    def unlinked_among(self, files: Iterable[SiteFile], ours: UserFiles) -> Iterator[SiteFile]:
        """The files to which the user's copy has no link yet. Raises OSError."""
        for copy, its_files in groupby(files, lambda file: file.copy):
            with self.disk.files(copy.record.user) as of_root:
                for file in its_files:
                    own = ours.status(os.path.join(self._root, file.ours.name))
                    roots = of_root.status(file.path)
                    if own is None or roots is None or not os.path.samestat(own, roots):
                        yield file

    def _find(self, segment: Segment) -> list[SiteFile]:
        """Match a segment's files with written files of the site copies, ignoring permits."""
        if not self._copies:
            return []

        # A file behind a link may be at the link's target, or at the link's own name.
        entries = list(filter(is_shareable, segment.entries()))
        by_path = {entry.source: entry for entry in entries if entry.source}
        by_path |= {os.path.join(self._root, entry.name): entry for entry in entries}
        paths = sorted(by_path)

        found: dict[bytes, SiteFile] = {}
        for copy in self._copies:
            for path, theirs in copy.files_at(paths):
                file = SiteFile(by_path[path], copy, theirs)
                is_written = file.index in copy.record.checksums and copy.record.is_plain(theirs)
                if is_written and may_share(file.ours, self._root, theirs, copy.record.root):
                    found.setdefault(file.ours.name, file)
        return list(found.values())

    def site_links_for(self, files: Collection[SiteFile]) -> list[SiteLinks]:
        """The bytes and inodes that these files share with each segment of a site copy."""
        block_bytes = self.disk.charges.block_bytes
        sizes: defaultdict[tuple[CopyState, int], Size] = defaultdict(Size)
        for file in files:
            size_bytes = entry_bytes(file.theirs, file.copy.record, block_bytes, replica=False)
            sizes[file.copy, file.index] += Size(size_bytes, 1)

        return [
            SiteLinks(self._site_segment(copy, index), size.size_bytes, size.inodes)
            for (copy, index), size in sizes.items()
        ]

    def _site_segment(self, copy: CopyState, index: int) -> SiteSegment:
        """A site copy's ``SiteSegment``, which the first link to one of its files makes."""
        disk, record = self.disk, copy.record
        if index in record.site_segments:
            return record.site_segments[index]

        with disk.gate.visit():
            plain = list(filter(record.is_plain, copy.listing.segment(index).values()))
        block_bytes = disk.charges.block_bytes
        size_bytes = sum(entry_bytes(entry, record, block_bytes, replica=False) for entry in plain)
        site_segment = SiteSegment(
            record.directory_id, os.urandom(_TOKEN_BYTES), size_bytes, len(plain)
        )

        with disk.lock:
            site_segment = record.site_segments.setdefault(index, site_segment)
            cached = disk.get(record.directory_id)
            if cached is not None and cached.record is record:
                cached.saved = False
                disk.charges.update_site_links(record)
        return site_segment


def site_copies(
    disk: Registry, source: DirectorySource, segments: Iterable[Segment]
) -> list[CachedDirectory]:
    """The copies that may have files of these segments for the user of a source directory."""
    # Another daemon than root's could not check access, and its user could change the files.
    if os.geteuid() != SITE_UID or source.uid == SITE_UID:
        return []
    span = span_of(segment.ctime_range_ns for segment in segments if segment.pack_files)
    with disk.lock:
        users = disk.table.users(SITE_UID)
        copies = [it for user in users if span for it in disk.table.with_ctimes(user, *span)]
    return [
        cached
        for cached in sorted(copies, key=lambda cached: cached.record.created_s)
        if cached.record.home == source.home
    ]
