"""A prefix as the source of a directory: its listing is the scan, and each file is one GET."""

from __future__ import annotations

import os
from collections import deque
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from swarmcache.directories.client.packs import PackReading
from swarmcache.directories.client.trees import Work
from swarmcache.directories.logic.scan_limits import THREADS_REMOTE
from swarmcache.engine.client.workers import TaskGroup
from swarmcache.engine.logic.further_requests import SLOW_SMALL_MAX, SMALL_PER_REQUEST, SlowRequests
from swarmcache.engine.logic.refusals import ITERATE
from swarmcache.engine.wire.directories import EntryUnreadable, Scan
from swarmcache.engine.wire.relay import Claim, ObjectVersion
from swarmcache.engine.wire.snapshot import ENTRIES_MAX, Entry, Kind, Snapshot, encode_snapshot
from swarmcache.errors import (
    NotCached,
    ReasonCode,
    SourceChanged,
    SourceFailed,
    SourceUnreadable,
    SwarmcacheError,
)
from swarmcache.inputs.buckets.bucket import pages, start_of_keys, version_with_data
from swarmcache.inputs.buckets.objects import (
    NO_ETAG,
    Listed,
    entries_of,
    prefix_of,
    version_from,
    version_in,
)
from swarmcache.inputs.buckets.relays import affordable_requests, open_relay
from swarmcache.inputs.buckets.urls import BucketUrl, ListedUrl
from swarmcache.inputs.patterns import Patterns
from swarmcache.system.clock import now_s
from swarmcache.values.units import rounded_size


class Prefix:
    """An open prefix or selection: the ``Tree`` of a session, whose ``fd`` is a relay.

    The first key that cannot be read becomes the ``failure`` of the URL, and ends the request.
    """

    fd = -1
    listed_count = 0

    def __init__(self, url: BucketUrl) -> None:
        """Raises SourceUnreadable."""
        self._url = url
        self._prefix = prefix_of(url.key)
        self.path = url.source_path
        self._slow_reads = SlowRequests()
        self.fd = open_relay(Claim(self.path))

    def __del__(self) -> None:
        if self.fd >= 0:
            os.close(self.fd)

    @property
    def further_threads_max(self) -> int:
        if self._slow_reads.count >= SLOW_SMALL_MAX:
            return 0
        return SMALL_PER_REQUEST * affordable_requests()

    def is_at(self, asked: bytes) -> bool:
        return True

    def scan(self, task: Scan, work: Work) -> bytes:
        if self._url.failure is not None:
            raise self._url.failure
        try:
            return encode_snapshot(self._entries(task, work))
        except SourceUnreadable as error:
            self._url.failure = SourceUnreadable(str(error))
            raise
        except NotCached as error:
            self._url.failure = NotCached(str(error), reason_code=error.reason_code)
            raise
        finally:
            self.listed_count = 0

    def read_pack(self, pack: PackReading, per_task: int, work: Work) -> memoryview:
        """Read the rest of a pack. It has one slot, and so at most ``THREADS_REMOTE`` requests."""
        offsets = deque(pack.unread)

        def read_files() -> None:
            try:
                while (offset := _take(offsets)) is not None:
                    self._read_file(pack, offset, work)
            finally:
                offsets.clear()  # a failure ends the other threads too

        group = TaskGroup(work.workers)
        for _ in range(min(len(offsets), THREADS_REMOTE)):
            group.submit(read_files)
        group.wait()
        return pack.data

    def name_of(self, entry: Entry) -> bytes:
        return self._url.below(entry.name, version_in(entry))

    def cause_of_failure(self, entry: Entry, name: bytes) -> type[SourceChanged | SourceFailed]:
        assert isinstance(name, ListedUrl)
        if name.failure is not None:
            return type(self._unreadable(entry, name.failure))
        return SourceChanged if name.has_changed else SourceFailed

    def _entries(self, task: Scan, work: Work) -> list[Entry]:
        """List the prefix, and return the entries of its copy."""
        inventory = self._list(task.capacity_bytes, work)

        # Ceph lists an object that Swift has stored in segments as empty.
        former = Snapshot(task.former).entries() if task.former and inventory.has_empty else ()
        corrected = self._versions_with_data(inventory.doubtful_keys(former), work)

        entries = entries_of(self._prefix, inventory.objects(corrected))
        if self._url.patterns and not entries:
            raise SourceUnreadable("no object matches its patterns")
        return entries

    def _list(self, capacity_bytes: int | None, work: Work) -> Inventory:
        bucket, patterns = self._url.bucket, self._url.patterns
        inventory = Inventory(self._prefix, patterns)
        start = start_of_keys(bucket, self._prefix, patterns)

        work.gate()
        for page in pages(bucket, start, lambda _: work.require_open()):
            self.listed_count += len(page.items)
            inventory.add(page.items)
            if not page.is_last:  # the daemon's refusal of a whole listing tells more
                inventory.require_fit(capacity_bytes)
            work.gate()
        return inventory

    def _versions_with_data(self, keys: list[str], work: Work) -> dict[str, ObjectVersion]:
        """Ask for objects that are listed as empty, and return the versions of those with data."""
        found = {}

        def ask(batch: list[str]) -> None:
            for key in batch:
                work.gate()
                version = version_with_data(self._url.bucket, key, lambda _: work.require_open())
                if version is not None:
                    found[key] = version

        group = TaskGroup(work.workers)
        for batch in work.workers.batches(keys, 1):
            group.submit(ask, batch)
        group.wait()
        return found

    def _read_file(self, pack: PackReading, offset: int, work: Work) -> None:
        entry = pack.unread[offset]
        key = self._prefix + entry.name.decode()
        work.gate()

        began_s = now_s()
        parts = self._url.bucket.read(
            key,
            version_in(entry),
            0,
            entry.size_bytes,
            lambda _: work.require_open(),
            self._url.outage,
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
        self._slow_reads.note(now_s() - began_s, now_s())

    def _unreadable(self, entry: Entry, cause: SwarmcacheError) -> EntryUnreadable:
        """Note that a key cannot be read. The daemon then asks for a new scan, which fails."""
        reason = f"the key {self._prefix + entry.name.decode()!r}: {cause}"
        self._url.failure = SourceUnreadable(reason)
        return EntryUnreadable(reason)


def _take(offsets: deque[int]) -> int | None:
    """The next offset, or None if all are taken. Thread-safe."""
    try:
        return offsets.popleft()
    except IndexError:
        return None


class Inventory:
    """The objects below a prefix that its ``patterns`` select, within the bounds of a copy.

    Invariant: of an object that is left out, nothing is checked or kept, so it cannot fail a copy.
    """

    def __init__(self, prefix: str, patterns: Patterns | None) -> None:
        self._prefix = prefix
        self._patterns = patterns
        self._with_data: list[Listed] = []
        self._size_bytes = 0
        self._empty: dict[str, ObjectVersion | None] = {}  # None if it has no ETag
        self._markers: set[str] = set()  # the empty objects that have others below their names

    def add(self, items: Iterable[dict[str, Any]]) -> None:
        """Take one page of the listing. Raises SourceUnreadable."""
        for item in items:
            key, is_empty = item["Key"], item.get("Size") == 0
            if is_empty and key.endswith("/"):
                continue

            self._note_markers_above(key)
            if self._patterns and not self._patterns.match(key.removeprefix(self._prefix)):
                continue

            if is_empty:
                self._empty[key] = version_from(item, "Size") if item.get("ETag") else None
            else:
                self._with_data.append(Listed(key, version_from(item, "Size")))
                self._size_bytes += item["Size"]

        if self._count > ENTRIES_MAX:
            raise SourceUnreadable(f"it has more than {ENTRIES_MAX} entries")

    def require_fit(self, capacity_bytes: int | None) -> None:
        """Raise NotCached if the objects so far are larger than the cache's disks."""
        if capacity_bytes is not None and self._size_bytes > capacity_bytes:
            raise NotCached(
                f"its first {self._count:,} objects have {rounded_size(self._size_bytes)},"
                f" but the cache's disks hold only {rounded_size(capacity_bytes)}",
                remedy=ITERATE,
                reason_code=ReasonCode.NO_SPACE,
            )

    @property
    def has_empty(self) -> bool:
        return bool(self._empty)

    def doubtful_keys(self, former: Iterable[Entry]) -> list[str]:
        """The keys that are listed as empty and have an ETag, but may have data.

        ``former``: the entries of an earlier scan, which has asked for its own empty objects.
        Entries without a mode come from a scan that asked only for a sample.
        """
        doubtful = {key: version for key, version in self._empty.items() if version is not None}
        for entry in former:
            key = self._prefix + entry.name.decode()
            if key not in doubtful:
                continue
            is_marker = entry.kind is Kind.DIRECTORY and key in self._markers
            is_confirmed = entry.mode != 0 and version_in(entry) == doubtful[key]
            if is_marker or is_confirmed:
                del doubtful[key]
        return list(doubtful)

    def objects(self, corrected: Mapping[str, ObjectVersion]) -> Iterator[Listed]:
        """Yield the objects, without folder markers. Raises SourceUnreadable.

        ``corrected``: the versions of those that are listed as empty, but have data.
        """
        yield from self._with_data
        for key, version in self._empty.items():
            if key in corrected:
                yield Listed(key, corrected[key])
            elif key in self._markers:
                continue
            elif version is None:
                raise SourceUnreadable(NO_ETAG)
            else:
                yield Listed(key, version)

    @property
    def _count(self) -> int:
        return len(self._with_data) + len(self._empty)

    def _note_markers_above(self, key: str) -> None:
        """Find the empty objects that are named like a directory of this key.

        They come first in a sorted listing. ``entries_of`` finds the others.
        """
        while self._empty and (key := key.rpartition("/")[0]):
            if key in self._empty:
                self._markers.add(key)
