"""The marks of the cache index that tell where a user's ``cp`` has written.

A *written directory* has the time of its latest result. A *replacement* is a result at whose path
the user has had an outdated copy. ``directories/store/results.py`` applies both.

Invariant: ``latest_below`` never becomes earlier by the dropping of a directory.
"""

from __future__ import annotations

import math
import sqlite3
import threading
from collections.abc import Collection, Sequence

from swarmcache.engine.store.index.database import Database
from swarmcache.engine.wire.local import ResultFile
from swarmcache.values.paths import parent_of

# Per user. The time of a dropped one applies to all directories, which only costs further scans.
DIRECTORIES_MAX = 16384
_EVERYWHERE = b"*"  # in place of a directory
_PAGE_ROWS = 32


class ResultMarks:
    """The queries. Thread-safe. Every method raises LocalError if the file fails."""

    def __init__(self, database: Database) -> None:
        self._database = database
        # An upgrade on a full disk cannot add the tables. Nothing is marked until the next start.
        self._has_tables = bool(database.rows("SELECT 1 FROM sqlite_master WHERE name = 'written'"))
        query = "SELECT DISTINCT uid, directory FROM replacement"
        self._with_replacements = set(database.rows(query) if self._has_tables else ())
        self._lock = threading.Lock()  # keeps that set in step with the table

    def mark(
        self,
        uid: int,
        directories: Collection[bytes],
        written_s: float,
        replacements: Sequence[ResultFile],
    ) -> None:
        """Record that a user has written into these directories, at a time of the wall clock."""
        if not self._has_tables:
            return

        with self._lock, self._database.transaction() as connection:
            _mark_directories(connection, uid, directories, written_s)
            connection.executemany(
                "INSERT OR REPLACE INTO replacement VALUES (?, ?, ?, ?, ?, ?)",
                [_row(uid, file) for file in replacements],
            )
            self._with_replacements.update((uid, parent_of(file.path)) for file in replacements)
            _drop_oldest(connection, uid)

    def latest_below(self, uid: int, root: bytes) -> float:
        """When a user last wrote a result at any depth of a directory; minus infinity if never."""
        if not self._has_tables:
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

    def may_have_replacements(self, uid: int, directory: bytes) -> bool:
        """A first test that needs neither a lock nor the disk."""
        return (uid, directory) in self._with_replacements

    def some_replacements(self, uid: int, directory: bytes) -> list[ResultFile]:
        """A page of the replacements in a directory; empty once all are cleared."""
        with self._lock:
            rows = self._database.rows(
                "SELECT path, size_bytes, mtime_ns, ctime_ns FROM replacement"
                " WHERE uid = ? AND directory = ? LIMIT ?",
                uid,
                directory,
                _PAGE_ROWS,
            )
            if not rows:
                self._with_replacements.discard((uid, directory))
        return [ResultFile(*row) for row in rows]

    def clear(self, uid: int, replacements: Sequence[ResultFile]) -> None:
        """Drop these replacements, but not a later one at the same path."""
        with self._database.transaction() as connection:
            connection.executemany(
                "DELETE FROM replacement WHERE uid = ? AND directory = ? AND path = ?"
                " AND size_bytes = ? AND mtime_ns = ? AND ctime_ns = ?",
                [_row(uid, file) for file in replacements],
            )


def _row(uid: int, file: ResultFile) -> tuple[int, bytes, bytes, int, int, int]:
    return uid, parent_of(file.path), file.path, file.size_bytes, file.mtime_ns, file.ctime_ns


def _mark_directories(
    connection: sqlite3.Connection, uid: int, directories: Collection[bytes], written_s: float
) -> None:
    connection.executemany(
        "INSERT OR REPLACE INTO written SELECT ?1, ?2, max(?3, coalesce(max(written_s), ?3))"
        " FROM written WHERE uid = ?1 AND directory = ?2",
        [(uid, directory, written_s) for directory in directories],
    )


def _drop_oldest(connection: sqlite3.Connection, uid: int) -> None:
    """Drop a user's directories beyond the limit, with their replacements."""
    dropped = connection.execute(
        "SELECT directory, written_s FROM written WHERE uid = ? AND directory != ?"
        " ORDER BY written_s DESC LIMIT -1 OFFSET ?",
        (uid, _EVERYWHERE, DIRECTORIES_MAX),
    ).fetchall()
    if not dropped:
        return

    keys = [(uid, directory) for directory, _ in dropped]
    connection.executemany("DELETE FROM written WHERE uid = ? AND directory = ?", keys)
    connection.executemany("DELETE FROM replacement WHERE uid = ? AND directory = ?", keys)
    _mark_directories(connection, uid, [_EVERYWHERE], max(written_s for _, written_s in dropped))
