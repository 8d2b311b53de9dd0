"""The marks of the cache index on the replicas that are known to be outdated.

A replica is *outdated* once its source has been seen in another state. It is also *superseded* if
the node has stored a later state. A mark goes with its replica, and when a user gets a new link.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

from swarmcache.store.index.database import Database
from swarmcache.system.files.in_use import FILES_MAX
from swarmcache.values.ids import NO_VERSION, VersionId

_UNLINKED = "NOT EXISTS (SELECT 1 FROM link l WHERE l.version_id = outdated.version_id)"


class OutdatedMarks:
    """The queries. Thread-safe. Every method raises LocalError if the file fails."""

    def __init__(self, database: Database) -> None:
        self._database = database
        # An upgrade on a full disk cannot add the table. Nothing is marked until the next start.
        self._has_table = bool(database.rows("SELECT 1 FROM sqlite_master WHERE name = 'outdated'"))

    def mark(self, version_ids: Iterable[VersionId], *, superseded: bool) -> None:
        """Mark replicas as outdated. One that is superseded stays so."""
        for version_id in version_ids if self._has_table else ():
            self._database.write(
                "INSERT OR REPLACE INTO outdated SELECT version_id, ? OR coalesce(superseded, 0)"
                " FROM replica LEFT JOIN outdated USING (version_id) WHERE version_id = ?",
                superseded,
                version_id,
            )

    def clear(self, version_id: VersionId) -> None:
        """Remove the mark of a replica whose source has been seen in that state again."""
        if self.among([version_id]):
            self._database.write("DELETE FROM outdated WHERE version_id = ?", version_id)

    def among(self, version_ids: Sequence[VersionId]) -> set[VersionId]:
        """Those of a few replicas that are outdated."""
        return set(self._select(_one_of(version_ids), *version_ids))

    def unlinked_among(self, version_ids: Sequence[VersionId]) -> set[VersionId]:
        """Those of a few replicas that are outdated, and to which no user has a link."""
        return set(self._select(f"{_one_of(version_ids)} AND {_UNLINKED}", *version_ids))

    def superseded_at(self, path: bytes) -> set[VersionId]:
        """The superseded versions of one source."""
        of_source = "version_id IN (SELECT version_id FROM replica WHERE path = ?)"
        return set(self._select(f"superseded AND {of_source}", path))

    def unlinked_pages(self, *, superseded: bool) -> Iterator[list[VersionId]]:
        """The superseded replicas without a link, or the other outdated ones, a few at a time."""
        condition = f"superseded = ? AND version_id > ? AND {_UNLINKED} ORDER BY version_id LIMIT ?"
        after = NO_VERSION
        while page := self._select(condition, superseded, after, FILES_MAX):
            yield page
            after = page[-1]

    def _select(self, condition: str, *parameters: object) -> list[VersionId]:
        query = f"SELECT version_id FROM outdated WHERE {condition}"  # noqa: S608 (constants)
        rows = self._database.rows(query, *parameters) if self._has_table else []
        return [version_id for (version_id,) in rows]


def _one_of(version_ids: Sequence[VersionId]) -> str:
    return f"version_id IN ({', '.join('?' * len(version_ids))})"
