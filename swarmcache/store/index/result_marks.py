"""The marks of the cache index that tell where a user's ``cp`` has written.

Each *written directory* has the time of its latest result. ``cache_directory/results.py`` says why.

Invariant: ``latest_below`` never becomes earlier by the dropping of a directory.
"""

from __future__ import annotations

import math
import sqlite3
from collections.abc import Collection

from swarmcache.store.index.database import Database

# Per user. The time of a dropped one applies to all directories, which only costs further scans.
DIRECTORIES_MAX = 16384
_EVERYWHERE = b"*"  # in place of a directory


class ResultMarks:
    """The queries. Thread-safe. Every method raises LocalError if the file fails."""

    def __init__(self, database: Database) -> None:
        self._database = database
        # An upgrade on a full disk cannot add the table. Nothing is marked until the next start.
        self._has_table = bool(database.rows("SELECT 1 FROM sqlite_master WHERE name = 'written'"))

    def mark(self, uid: int, directories: Collection[bytes], written_s: float) -> None:
        """Record that a user has written into these directories, at a time of the wall clock."""
        if not self._has_table:
            return

        with self._database.transaction() as connection:
            _mark_directories(connection, uid, directories, written_s)
            _drop_oldest(connection, uid)

    def latest_below(self, uid: int, root: bytes) -> float:
        """When a user last wrote a result at any depth of a directory; minus infinity if never."""
        if not self._has_table:
            return -math.inf

        ((latest_s,),) = self._database.rows(
            "SELECT max(written_s) FROM ("
            " SELECT written_s FROM written WHERE uid = ?1 AND directory IN (?2, ?3) UNION ALL"
            " SELECT written_s FROM written WHERE uid = ?1 AND directory >= ?4 AND directory < ?5)",
            uid,
            _EVERYWHERE,
            root,
            root.rstrip(b"/") + b"/",
            root.rstrip(b"/") + b"0",  # "0" follows "/"
        )
        return -math.inf if latest_s is None else float(latest_s)


def _mark_directories(
    connection: sqlite3.Connection, uid: int, directories: Collection[bytes], written_s: float
) -> None:
    connection.executemany(
        "INSERT OR REPLACE INTO written SELECT ?1, ?2, max(?3, coalesce(max(written_s), ?3))"
        " FROM written WHERE uid = ?1 AND directory = ?2",
        [(uid, directory, written_s) for directory in directories],
    )


def _drop_oldest(connection: sqlite3.Connection, uid: int) -> None:
    """Drop a user's directories beyond the limit."""
    dropped = connection.execute(
        "SELECT directory, written_s FROM written WHERE uid = ? AND directory != ?"
        " ORDER BY written_s DESC LIMIT -1 OFFSET ?",
        (uid, _EVERYWHERE, DIRECTORIES_MAX),
    ).fetchall()
    if not dropped:
        return

    keys = [(uid, directory) for directory, _ in dropped]
    connection.executemany("DELETE FROM written WHERE uid = ? AND directory = ?", keys)
    _mark_directories(connection, uid, [_EVERYWHERE], max(written_s for _, written_s in dropped))
