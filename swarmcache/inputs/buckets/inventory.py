"""Collects the selected objects of a listing, within the bounds of a copy. No I/O."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from swarmcache.engine.wire.relay import ObjectVersion
from swarmcache.engine.wire.snapshot import ENTRIES_MAX, Entry, Kind
from swarmcache.errors import NotCached, ReasonCode, SourceUnreadable
from swarmcache.inputs.buckets.objects import NO_ETAG, Listed, version_from, version_in
from swarmcache.inputs.patterns import Patterns
from swarmcache.values.units import rounded_size


class Inventory:
    """The objects below a prefix that its ``patterns`` select.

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
