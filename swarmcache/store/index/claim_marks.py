"""The marks of the cache index on the replicas that running jobs have claimed.

A mark is stored as the negative sign of the column ``last_used_s``. It takes the row out of the
range that searches for victims read and add up, so their cost does not grow with the claims. The
time itself stays, so the end of a job adds nothing to a copy's age.

Only this module knows of the sign. Other queries read and write the column through the expressions
below, so a time in Python is never negative, and a mark is a boolean.

Marks only save work: a missing one never lets a claimed copy go.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterator, Mapping, Set

from swarmcache.store.index.database import Database
from swarmcache.values.ids import VersionId

# SQL for the tables ``replica`` and ``charge``. Each ``?`` is a time of use.
USED_S = "abs(last_used_s)"
IS_MARKED = "last_used_s < 0"
SET_USED_S = f"last_used_s = ? * CASE WHEN {IS_MARKED} THEN -1 ELSE 1 END"
SET_USED_S_AND_UNMARK = "last_used_s = ?"
# These are ranges of the SQL indexes. Within them, the column is the time itself.
UNMARKED_USED_BY = "last_used_s BETWEEN 0 AND ?"
UNMARKED_USED_AFTER = "last_used_s > ?"

_PAGE_ROWS = 256


class ClaimMarks:
    """The queries. Thread-safe. Every method raises LocalError if the file fails."""

    def __init__(self, database: Database) -> None:
        self._database = database

    def update(self, uids_by_path: Mapping[bytes, Collection[int]]) -> None:
        """Mark exactly those versions of these sources to which one of their uids has a link."""
        with self._database.transaction() as connection:
            connection.executemany(
                "UPDATE replica SET last_used_s = -last_used_s WHERE path = ?"
                " AND (last_used_s < 0) != EXISTS (SELECT 1 FROM link l"
                " WHERE l.version_id = replica.version_id AND instr(?, ',' || l.uid || ','))",
                [(path, f",{','.join(map(str, uids))},") for path, uids in uids_by_path.items()],
            )
        self._database.shorten_log()

    def paths(self) -> list[bytes]:
        """The sources of all marked replicas."""
        rows = self._database.slow_rows("SELECT path FROM replica WHERE last_used_s < 0")
        return [path for (path,) in rows]

    def marked_bytes(self, user: str, paths: Set[bytes]) -> int:
        """The size of the marked replicas of these sources, to which a user has links.

        Beyond a page of them, all marked replicas of that user count, whose sum needs only the
        user's other rows. So the cost does not grow with the claims.
        """
        if len(paths) > _PAGE_ROWS:
            query = (
                "SELECT stored_bytes - (SELECT total(stored_bytes) FROM charge"
                " WHERE name = ?1 AND last_used_s >= 0) FROM usage WHERE name = ?1"
            )
            rows = self._database.slow_rows(query, user)
        else:
            query = "SELECT stored_bytes FROM replica WHERE path = ? AND last_used_s < 0"
            rows = [row for path in list(paths) for row in self._database.rows(query, path)]
        return sum(int(size_bytes) for (size_bytes,) in rows)

    def pages(self, newest_s: float, top: bytes) -> Iterator[list[tuple[float, VersionId, int]]]:
        """``CacheIndex.eviction_pages`` for the marked replicas below a directory."""
        query = (
            "SELECT -last_used_s, version_id, stored_bytes FROM replica INDEXED BY replica_by_use"
            " WHERE (last_used_s, version_id) < (?, ?) AND last_used_s >= ?"
            " AND path > ? AND path < ? ORDER BY last_used_s DESC, version_id DESC LIMIT ?"
        )
        limits = (-newest_s, top + b"/", top + b"0", _PAGE_ROWS)  # "0" follows "/"
        before = (-math.ulp(0), b"")
        while page := self._database.rows(query, *before, *limits):
            yield page
            before = (-page[-1][0], page[-1][1])
