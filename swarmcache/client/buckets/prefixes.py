"""A prefix as the source of a directory: its listing is the scan, and each file is one GET."""

from __future__ import annotations

import os
from collections.abc import Iterator

from swarmcache.client.buckets.listing import pages
from swarmcache.client.buckets.objects import Listed, entries_of, prefix_of, version_in
from swarmcache.client.buckets.relays import open_relay
from swarmcache.client.buckets.urls import BucketUrl, ListedUrl
from swarmcache.client.directories.packs import Pack
from swarmcache.client.directories.trees import Work
from swarmcache.client.directories.workers import TaskGroup
from swarmcache.core.directories.snapshot import Entry, encode_snapshot
from swarmcache.errors import SourceChanged, SourceFailed, SourceUnreadable, SwarmcacheError
from swarmcache.protocol.directories import EntryUnreadable, Scan
from swarmcache.protocol.relay import Claim


class Prefix:
    """An open prefix: the ``Tree`` of a session, whose ``fd`` is a relay.

    The first key that cannot be read becomes the ``failure`` of the URL, and ends the request.
    """

    fd = -1

    def __init__(self, url: BucketUrl) -> None:
        """Raises SourceUnreadable."""
        self._url = url
        self._prefix = prefix_of(url.key)
        self.path = url.source_path
        self.fd = open_relay(Claim(self.path))

    def __del__(self) -> None:
        if self.fd >= 0:
            os.close(self.fd)

    def is_at(self, asked: bytes) -> bool:
        return True

    def scan(self, task: Scan, work: Work) -> bytes:
        if self._url.failure is not None:
            raise self._url.failure
        try:
            return encode_snapshot(entries_of(self._prefix, self._listing(work)))
        except SourceUnreadable as error:
            self._url.failure = SourceUnreadable(str(error))
            raise

    def read_pack(self, pack: Pack, per_task: int, work: Work) -> memoryview:
        group = TaskGroup(work.workers)
        for offset in list(pack.unread):
            group.submit(self._read_file, pack, offset, work)
        group.wait()
        return pack.data

    def name_of(self, entry: Entry) -> bytes:
        return self._url.below(entry.name, version_in(entry))

    def cause_of_failure(self, entry: Entry, name: bytes) -> type[SourceChanged | SourceFailed]:
        assert isinstance(name, ListedUrl)
        if name.failure is not None:
            return type(self._unreadable(entry, name.failure))
        return SourceChanged if name.has_changed else SourceFailed

    def _listing(self, work: Work) -> Iterator[Listed]:
        work.gate()
        for page in pages(self._url.bucket, self._prefix, lambda _: work.require_open()):
            yield from page
            work.gate()

    def _read_file(self, pack: Pack, offset: int, work: Work) -> None:
        entry = pack.unread[offset]
        key = self._prefix + entry.name.decode()
        work.gate()

        parts = self._url.bucket.read(
            key, version_in(entry), 0, entry.size_bytes, lambda _: work.require_open()
        )
        position = offset
        try:
            for part in parts:
                pack.data[position : position + len(part)] = part
                position += len(part)
                work.step()
        except SourceChanged as error:
            raise SourceChanged(f"{key!r} in it changed after the listing") from error
        except SourceUnreadable as error:
            raise self._unreadable(entry, error) from error
        del pack.unread[offset]

    def _unreadable(self, entry: Entry, cause: SwarmcacheError) -> EntryUnreadable:
        """Note that a key cannot be read. The daemon then asks for a new scan, which fails."""
        reason = f"the key {self._prefix + entry.name.decode()!r}: {cause}"
        self._url.failure = SourceUnreadable(reason)
        return EntryUnreadable(reason)
