"""The marks of the cache index that tell who has prefetched a replica.

A prefetch makes no link, and only its first requester is charged, until anyone gets a link. With a
mark, ``replicas`` lists the file for each user who has prefetched it, and the ``forget`` of another
user leaves it. Eviction ignores the marks. One goes with its replica, or once its user has a link.
"""

from __future__ import annotations

from collections.abc import Sequence

from swarmcache.store.index.database import Database
from swarmcache.system.files.in_use import FILES_MAX
from swarmcache.values.batches import batches
from swarmcache.values.ids import VersionId


class PrefetchMarks:
    """The queries. Thread-safe. Every method raises LocalError if the file fails."""

    def __init__(self, database: Database) -> None:
        self._database = database
        # An upgrade on a full disk cannot add the table. Nothing is marked until the next start.
        self._has_table = bool(database.rows("SELECT 1 FROM sqlite_master WHERE name = 'prefetch'"))

    def mark(self, version_id: VersionId, name: str) -> None:
        """Record a user's prefetch, unless the replica is absent or that user has a link to it."""
        if self._has_table:
            self._database.write(
                "INSERT OR IGNORE INTO prefetch SELECT version_id, ? FROM replica"
                " WHERE version_id = ? AND NOT EXISTS"
                " (SELECT 1 FROM link WHERE version_id = replica.version_id AND name = ?)",
                name,
                version_id,
                name,
            )

    def among(self, version_ids: Sequence[VersionId]) -> list[tuple[VersionId, str]]:
        """The marks on these replicas, as pairs of a version id and a user's name."""
        marks: list[tuple[VersionId, str]] = []
        query = "SELECT version_id, name FROM prefetch WHERE version_id IN ({})"
        for batch in batches(version_ids if self._has_table else (), FILES_MAX):
            marks += self._database.rows(query.format(", ".join("?" * len(batch))), *batch)
        return marks

    def withdraw(self, version_id: VersionId, name: str) -> None:
        """End the mark and the charge of a user who has no link to a replica.

        If no user is charged then, another user who has prefetched it is, so that it counts against
        someone's limit.
        """
        with self._database.transaction() as connection:
            row = (version_id, name)
            connection.execute("DELETE FROM requester WHERE version_id = ? AND name = ?", row)
            if self._has_table:
                connection.execute("DELETE FROM prefetch WHERE version_id = ? AND name = ?", row)
                connection.execute(
                    "INSERT INTO requester SELECT version_id, name FROM prefetch"
                    " WHERE version_id = ?"
                    " AND NOT EXISTS (SELECT 1 FROM charged WHERE version_id = ?) LIMIT 1",
                    (version_id, version_id),
                )
