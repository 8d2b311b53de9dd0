"""The SQLite index of a cache directory: its replicas, their users and their pins.

The queries spell ``Trust`` as numbers: 0 is DOUBTFUL, 1 WRITTEN and 2 DURABLE. A WRITTEN row is
trusted only if its ``boot_id`` column has the id of this run of the daemon.

Opening takes the same time for ten replicas or a million, because triggers maintain the totals.
Everything but the pins and prefetches can be rebuilt from the objects and their manifests
(``index_rebuild``), so an unreadable index is replaced by an empty one that is not ``complete``.

The column ``last_used_s`` also has the mark of a claim. ``claim_marks.py`` has the SQL for both.

Invariant: a row is DOUBTFUL from before the first change to its object until after the last, so a
crash never leaves a row that claims too much.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from functools import lru_cache
from typing import Any

from blake3 import blake3

from swarmcache.engine.layout.user_tree import User
from swarmcache.store.index.claim_marks import (
    IS_MARKED,
    SET_USED_S,
    SET_USED_S_AND_UNMARK,
    UNMARKED_USED_AFTER,
    UNMARKED_USED_BY,
    USED_S,
)
from swarmcache.store.index.database import Database
from swarmcache.store.index.outdated_marks import OutdatedMarks
from swarmcache.store.index.prefetch_marks import PrefetchMarks
from swarmcache.store.index.result_marks import ResultMarks
from swarmcache.store.index.rows import (
    USERS_MAX,
    ListedReplica,
    Occupant,
    Replica,
    Surveyed,
    Trust,
)
from swarmcache.store.index.steady_clock import ClockReading
from swarmcache.system.files.disk_calls import Durability, Stamp
from swarmcache.values.batches import batches
from swarmcache.values.ids import NO_VERSION, CopyId, VersionId

PAGE_ROWS = 1000  # per query of a full listing, so that no reader blocks a checkpoint
# Rows per page of a listing with links and pins, at 6 us each: a lookup waits at most 2 ms.
LISTED_ROWS = 256
KEYS_MAX = 512  # per query: before 3.32, SQLite allows 999 parameters
USER_PAGE_ROWS = 64  # of one user's copies: an eviction may read a page for each user

_COLUMNS = (
    "r.version_id, r.path, r.chunk_size_bytes, r.stored_bytes, r.trust, r.boot_id,"
    f" r.size_bytes, r.mtime_ns, r.ctime_ns, r.inode, r.created_s, {USED_S}, r.verified_s"
)

# One page of replicas, each with its links as "uid:name/uid:name" and its pins as "uid,uid".
# User names contain no "/", being directory names, and uids no ":".
_ENTRIES = (
    f"SELECT r.rowid, {_COLUMNS},"  # noqa: S608 (constants)
    " (SELECT group_concat(uid || ':' || name, '/') FROM (SELECT uid, name FROM link l"
    " WHERE l.version_id = r.version_id AND (? IS NULL OR l.uid = ?)"
    f" AND (? IS NULL OR l.name = ?) LIMIT {USERS_MAX})),"
    " (SELECT group_concat(uid) FROM (SELECT uid FROM pin p"
    f" WHERE p.version_id = r.version_id LIMIT {USERS_MAX}))"
    " FROM replica r WHERE (r.path, r.rowid) > (?, ?) AND r.path < ?"
    " ORDER BY r.path, r.rowid LIMIT ?"
)

# Selects the rows of the other versions of the same source.
_OF_OTHERS = (
    "version_id IN (SELECT o.version_id FROM replica o JOIN replica r USING (path)"
    " WHERE r.version_id = ? AND o.version_id != r.version_id)"
)

_TRUSTED = "trust = 2 OR trust = 1 AND boot_id = ?"
_INSERT = "INSERT INTO replica VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?)"
_INSERT_IF_NEW = _INSERT.replace("INSERT", "INSERT OR IGNORE", 1)
_LINK = "INSERT OR IGNORE INTO link VALUES (?, ?, ?)"

# The search for a file under another name must cost far less than its download.
ALIKE_MAX = 16
ALIKE_EXAMINED_MAX = 16384
BYTES_PER_ALIKE = 4096


class CacheIndex:
    """The queries. Thread-safe. Every method raises LocalError if the file fails."""

    def __init__(self, path: str, durability: Durability = Durability.LASTING) -> None:
        self.database = database = Database(path, durability)
        self._rows, self._transaction = database.rows, database.transaction
        self._write = database.write
        self._run_id = os.urandom(16)
        with ExitStack() as stack:
            stack.callback(database.close)
            # Whether every object on the disk has a row.
            self.complete = bool(self._rows("SELECT complete FROM total")[0][0])
            self.outdated = OutdatedMarks(database)
            self.prefetches = PrefetchMarks(database)
            self.results = ResultMarks(database)
            stack.pop_all()

    def close(self) -> None:
        self.database.close()

    def find(self, version_id: VersionId) -> Replica | None:
        query = f"SELECT {_COLUMNS} FROM replica r WHERE version_id = ?"  # noqa: S608 (constants)
        rows = self._rows(query, version_id)
        return self._replica(rows[0]) if rows else None

    def find_all(self, version_ids: Sequence[VersionId]) -> dict[VersionId, Replica]:
        """The rows of these version ids, where they exist."""
        query = f"SELECT {_COLUMNS} FROM replica r WHERE version_id IN ({{}})"  # noqa: S608
        return {row[0]: self._replica(row) for row in self._rows_among(query, version_ids)}

    def _rows_among(
        self, query: str, keys: Sequence[bytes], *parameters: object
    ) -> Iterator[tuple[Any, ...]]:
        """The rows of a query whose ``{}`` stands for any number of keys, before ``parameters``."""
        for batch in batches(keys, KEYS_MAX):
            yield from self._rows(query.format(", ".join("?" * len(batch))), *batch, *parameters)

    def listed_among(self, version_ids: Sequence[VersionId]) -> set[VersionId]:
        """Those of the version ids that have a row, trusted or not."""
        query = "SELECT version_id FROM replica WHERE version_id IN ({})"
        return {version_id for (version_id,) in self._rows_among(query, version_ids)}

    def known_paths(self, paths: Sequence[bytes]) -> set[bytes]:
        """Those of the source paths that have a replica of any version."""
        query = "SELECT path FROM replica WHERE path IN ({})"
        return {path for (path,) in self._rows_among(query, paths)}

    def paths_between(self, first: bytes, last: bytes) -> set[bytes]:
        """The source paths in a range, with both ends, that have a replica of any version."""
        query = "SELECT path FROM replica WHERE path BETWEEN ? AND ?"
        return {path for (path,) in self._rows(query, first, last)}

    def find_for(self, version_id: VersionId, user: User) -> tuple[Replica, bool] | None:
        """The replica, and whether the user has a link to it."""
        query = (
            f"SELECT {_COLUMNS}, EXISTS (SELECT 1 FROM link l"  # noqa: S608 (constants)
            " WHERE l.version_id = r.version_id AND l.uid = ? AND l.name = ?)"
            " FROM replica r WHERE version_id = ?"
        )
        rows = self._rows(query, user.uid, user.name, version_id)
        return (self._replica(rows[0][:-1]), bool(rows[0][-1])) if rows else None

    def find_ready(self, version_ids: Sequence[VersionId], user: User) -> dict[VersionId, Stamp]:
        """The stamps of the trusted replicas that the user has a link to.

        Batched, because each query costs 8 us whatever it finds.
        """
        query = (
            "SELECT r.version_id, r.size_bytes, r.mtime_ns, r.ctime_ns, r.inode"
            " FROM replica r JOIN link l ON l.version_id = r.version_id"
            " WHERE r.version_id IN ({})"
            " AND l.uid = ? AND l.name = ? AND (r.trust = 2 OR r.trust = 1 AND r.boot_id = ?)"
        )
        rows = self._rows_among(query, version_ids, user.uid, user.name, self._run_id)
        return {version_id: Stamp(*stamp) for version_id, *stamp in rows}

    def links(self, version_id: VersionId) -> list[User]:
        """The users who have a link to the replica."""
        rows = self._rows("SELECT uid, name FROM link WHERE version_id = ?", version_id)
        return [User(uid, name) for uid, name in rows]

    def versions_of(self, path: bytes) -> dict[VersionId, int]:
        """The versions of one source: inode by version id.

        A user's link may lead to any of them, even one not listed as linked: a power cut can lose
        the link's row and keep the link.
        """
        return dict(self._rows("SELECT version_id, inode FROM replica WHERE path = ?", path))

    def version_with(self, stamp: Stamp) -> VersionId | None:
        """The replica at any path that has the size, mtime and inode of a stamp."""
        query = "SELECT version_id FROM replica WHERE mtime_ns = ? AND size_bytes = ? AND inode = ?"
        rows = self._rows(query, stamp.mtime_ns, stamp.size_bytes, stamp.inode)
        return rows[0][0] if rows else None

    def alike(self, path: bytes, size_bytes: int, mtime_ns: int) -> list[tuple[VersionId, bytes]]:
        """The id and path of a few replicas with this size and mtime at other paths.

        Those with the same file name come first, since shards often agree in size and mtime.
        """
        name = b"/" + os.path.basename(path)
        query = """SELECT version_id, path FROM (
                SELECT version_id, path FROM replica
                WHERE mtime_ns = ? AND size_bytes = ? AND path != ? LIMIT ?
            ) ORDER BY substr(path, ?) = ? DESC LIMIT ?"""
        examined_max = min(ALIKE_MAX + size_bytes // BYTES_PER_ALIKE, ALIKE_EXAMINED_MAX)
        return self._rows(
            query, mtime_ns, size_bytes, path, examined_max, -len(name), name, ALIKE_MAX
        )

    def adoption(self, version_id: VersionId) -> tuple[float, bytes | None] | None:
        """When a replica was stored, and the version id that it was adopted as; None if absent.

        A replica from an older release has an id without the source's identity. Adoption lets it
        stand for the current id; see ``daemon/sources/adoption.py``.

        The time is 0 for one stored after the upgrade: a repaired copy has older bytes than that.
        """
        rows = self._rows(
            "SELECT CASE WHEN created_s < (SELECT at_s FROM upgrade) THEN created_s ELSE 0 END,"
            " adopted_as FROM replica LEFT JOIN adoption USING (version_id) WHERE version_id = ?",
            version_id,
        )
        return rows[0] if rows else None

    def adopt(self, version_id: VersionId, adopted_as: bytes) -> bool:
        """Bind a replica to another version id; False if it is absent or bound to a third."""
        self._write(
            "INSERT OR IGNORE INTO adoption SELECT version_id, ? FROM replica WHERE version_id = ?",
            adopted_as,
            version_id,
        )
        found = self.adoption(version_id)
        return found is not None and found[1] == adopted_as

    def count_beside(self, path: bytes) -> int:
        """The number of replicas whose source is in the directory of ``path``, up to 1000."""
        query = "SELECT count(*) FROM (SELECT 1 FROM replica WHERE directory = ? LIMIT ?)"
        [(count,)] = self._rows(query, _directory_key(os.path.dirname(path)), PAGE_ROWS)
        return int(count)

    def entries(
        self, below: bytes = b"/", *, name: str | None = None, uid: int | None = None
    ) -> Iterator[list[ListedReplica]]:
        """The replicas whose source is ``below`` or under it, in pages.

        With ``name`` (and ``uid``), only those charged to that user, and no other users are listed.
        Each page scans a bounded number of rows, so lookups are not delayed by the listing of a
        user who has few files.
        """
        directory = below.rstrip(b"/") + b"/"
        ranges = [(directory, directory[:-1] + b"0")]  # "0" comes after "/"
        if below != directory:
            ranges.insert(0, (below, below + b"\0"))
        for first, end in ranges:
            yield from self.entries_between(first, end, name=name, uid=uid)

    def entries_between(
        self, first: bytes, end: bytes, *, name: str | None = None, uid: int | None = None
    ) -> Iterator[list[ListedReplica]]:
        """``entries`` for the sources from ``first`` to just before ``end``, in bytewise order."""
        after: tuple[bytes, int] = (first, -1)
        while True:
            rows = self._rows(_ENTRIES, uid, uid, name, name, *after, end, LISTED_ROWS)
            found = [self._entry(row) for row in rows]
            yield found if name is None else self._charged_to(name, found)
            if len(rows) < LISTED_ROWS:
                break
            after = (found[-1].replica.path, rows[-1][0])

    def _charged_to(self, name: str, entries: list[ListedReplica]) -> list[ListedReplica]:
        """The entries of a page that have a link, or that the user is charged for without one."""
        ids = [entry.replica.version_id for entry in entries if not entry.links]
        query = "SELECT version_id FROM requester WHERE version_id IN ({}) AND name = ?"
        unlinked = {version_id for (version_id,) in self._rows_among(query, ids, name)}
        return [entry for entry in entries if entry.links or entry.replica.version_id in unlinked]

    def survey(self) -> Iterator[list[Surveyed]]:
        """All replicas, a page at a time, in the order of their version ids."""
        query = (
            f"SELECT version_id, path, size_bytes, {USED_S},"  # noqa: S608 (constants)
            " EXISTS (SELECT 1 FROM pin p WHERE p.version_id = r.version_id)"
            " FROM replica r WHERE version_id > ? ORDER BY version_id LIMIT ?"
        )
        after = b""
        while rows := self._rows(query, after, LISTED_ROWS):
            yield [
                Surveyed(version_id, path, size_bytes, last_used_s, bool(pinned))
                for version_id, path, size_bytes, last_used_s, pinned in rows
            ]
            after = rows[-1][0]

    def occupants(self) -> Iterator[list[Occupant]]:
        """All replicas, in large pages."""
        query = (
            f"SELECT rowid, version_id, stored_bytes, inode, created_s, {USED_S},"  # noqa: S608
            f" {IS_MARKED}, EXISTS (SELECT 1 FROM pin p WHERE p.version_id = r.version_id),"
            " coalesce((SELECT group_concat(name, '/') FROM link WHERE version_id = r.version_id),"
            " (SELECT name FROM requester WHERE version_id = r.version_id), '')"
            " FROM replica r WHERE rowid > ? ORDER BY rowid LIMIT 4096"
        )
        after = 0
        while rows := self.database.slow_rows(query, after):
            yield [Occupant(*row[1:]) for row in rows]
            after = rows[-1][0]

    def entries_of(self, version_ids: Sequence[VersionId]) -> dict[CopyId, ListedReplica]:
        """The replicas among these, each with all its links and pins."""
        query = (
            f"SELECT r.rowid, {_COLUMNS},"  # noqa: S608 (constants)
            " (SELECT group_concat(uid || ':' || name, '/') FROM link l"
            " WHERE l.version_id = r.version_id),"
            " (SELECT group_concat(uid) FROM pin p WHERE p.version_id = r.version_id)"
            " FROM replica r WHERE version_id IN ({})"
        )
        return {row[1]: self._entry(row) for row in self._rows_among(query, version_ids)}

    def unlink(self, version_id: VersionId, user: User) -> None:
        self._write(
            "DELETE FROM link WHERE version_id = ? AND uid = ? AND name = ?",
            version_id,
            user.uid,
            user.name,
        )

    def count_below(self, directory: bytes) -> int:
        """The number of replicas whose source is anywhere below a directory, up to 1000."""
        query = "SELECT count(*) FROM (SELECT 1 FROM replica WHERE path > ? AND path < ? LIMIT ?)"
        # "0" is the character after "/".
        [(count,)] = self._rows(query, directory + b"/", directory + b"0", PAGE_ROWS)
        return int(count)

    def has_small_below(self, directory: bytes, size_max_bytes: int, without: bytes) -> bool:
        """Whether a directory has a replica of up to this size whose path lacks ``without``."""
        query = (
            "SELECT 1 FROM replica WHERE path > ? AND path < ? AND size_bytes <= ?"
            " AND instr(path, ?) = 0 LIMIT 1"
        )
        top = directory.rstrip(b"/")
        return bool(self._rows(query, top + b"/", top + b"0", size_max_bytes, without))

    def totals(self) -> tuple[int, int]:
        """The number of replicas and their disk space in bytes."""
        [(file_count, stored_bytes)] = self._rows("SELECT file_count, stored_bytes FROM total")
        return file_count, stored_bytes

    def kept(self, newest_s: float, user: str = "") -> tuple[int, int, int, int]:
        """Bytes used after ``newest_s``, bytes pinned, and the bytes and number of the rest.

        Claimed replicas count only if they are pinned. With a ``user``, only those count that are
        charged to that user. Slow (0.1 s with a million others).
        """
        rows = "charge WHERE name = ? AND" if user else "replica WHERE"
        name = [user] if user else []
        [sums] = self.database.slow_rows(
            f"SELECT (SELECT total(stored_bytes) FROM {rows}"  # noqa: S608 (fixed texts)
            f" {UNMARKED_USED_AFTER} AND version_id NOT IN (SELECT version_id FROM pin)),"
            f" (SELECT total(stored_bytes) FROM {rows}"
            " version_id IN (SELECT version_id FROM pin)),"
            f" total(stored_bytes), count(*) FROM {rows}"
            f" {UNMARKED_USED_BY} AND version_id NOT IN (SELECT version_id FROM pin)",
            *[*name, newest_s, *name, *name, newest_s],
        )
        young_bytes, pinned_bytes, others_bytes, others_count = map(int, sums)
        return young_bytes, pinned_bytes, others_bytes, others_count

    def eviction_pages(
        self, newest_s: float, user: str | None = None
    ) -> Iterator[list[tuple[float, VersionId, int]]]:
        """The replicas without pin or mark last used by ``newest_s``, oldest first, in pages.

        Each is (time of last use, version id, disk space in bytes), and no page is empty. With
        ``user``, only those that this user is charged for.
        """
        rows = "replica WHERE" if user is None else "charge WHERE name = ? AND"
        query = (
            f"SELECT last_used_s, version_id, stored_bytes FROM {rows}"  # noqa: S608 (constants)
            " (last_used_s, version_id) > (?, ?) AND last_used_s <= ?"
            " AND version_id NOT IN (SELECT version_id FROM pin)"
            " ORDER BY last_used_s, version_id LIMIT ?"
        )
        name, count = ((), PAGE_ROWS) if user is None else ((user,), USER_PAGE_ROWS)
        after: tuple[float, VersionId] = (0.0, NO_VERSION)  # where the unmarked rows begin
        while page := self._rows(query, *name, *after, newest_s, count):
            yield page
            after = page[-1][:2]

    def usage(self) -> list[tuple[str, int, int]]:
        """Each user who is charged for replicas, with their number and disk space in bytes."""
        return self._rows("SELECT name, file_count, stored_bytes FROM usage WHERE file_count")

    def charges_of(self, user: str) -> list[tuple[VersionId, int]]:
        """The version id and disk space in bytes of each replica that a user is charged for."""
        return self._rows("SELECT version_id, stored_bytes FROM charge WHERE name = ?", user)

    def charged(self, version_ids: Sequence[VersionId]) -> dict[VersionId, tuple[str, ...]]:
        """The users who are charged for each of these replicas, where there are any."""
        found: dict[VersionId, tuple[str, ...]] = {}
        query = "SELECT DISTINCT version_id, name FROM charged WHERE version_id IN ({})"
        for version_id, name in self._rows_among(query, version_ids):
            found[version_id] = (*found.get(version_id, ()), name)
        return found

    def users_of(self, version_ids: Sequence[VersionId]) -> dict[VersionId, tuple[str, ...]]:
        """``charged``, and also the other users who have prefetched each replica."""
        found = self.charged(version_ids)
        for version_id, name in self.prefetches.among(version_ids):
            if name not in (names := found.get(version_id, ())):
                found[version_id] = (*names, name)
        return found

    def used_between(self, user: str, after_s: float, newest_s: float) -> tuple[int, int, int]:
        """Number, total size and largest size of a user's unpinned replicas last used then.

        As slow as ``kept``.
        """
        [(count, total_bytes, largest_bytes)] = self.database.slow_rows(
            "SELECT count(*), sum(stored_bytes), max(stored_bytes) FROM charge"  # noqa: S608
            f" WHERE name = ? AND {UNMARKED_USED_AFTER} AND last_used_s <= ?"
            " AND version_id NOT IN (SELECT version_id FROM pin)",
            user,
            after_s,
            newest_s,
        )
        return count, total_bytes or 0, largest_bytes or 0

    def wanted(
        self, version_ids: Sequence[VersionId], newest_s: float, *, pins: bool = True
    ) -> set[VersionId]:
        """The replicas among these that eviction must spare.

        They were used after ``newest_s``, are marked as claimed or, with ``pins``, are pinned.
        """
        rows = self._rows_among(
            "SELECT version_id FROM replica WHERE version_id IN ({})"  # noqa: S608 (constants)
            f" AND (NOT ({UNMARKED_USED_BY})"
            " OR ? AND version_id IN (SELECT version_id FROM pin))",
            version_ids,
            newest_s,
            pins,
        )
        return {version_id for (version_id,) in rows}

    def trusted_ids(self) -> Iterator[VersionId]:
        """Version ids of all replicas that may be served, read a page at a time."""
        return self._ids_where(_TRUSTED, self._run_id)

    def untrusted_ids(self) -> Iterator[VersionId]:
        """Version ids of all replicas that must be hashed before they are served."""
        return self._ids_where(f"NOT ({_TRUSTED})", self._run_id)

    def with_in_path(self, part: bytes) -> Iterator[VersionId]:
        """Version ids of the replicas whose path contains ``part``, read a page at a time."""
        return self._ids_where("instr(path, ?)", part)

    def listed(self, first_byte: int) -> set[VersionId]:
        """The version ids of all rows, trusted or not, that begin with this byte."""
        begin, end = bytes([first_byte]), bytes([first_byte]) + bytes([255]) * 32
        query = "SELECT version_id FROM replica WHERE version_id BETWEEN ? AND ?"
        return {version_id for (version_id,) in self._rows(query, begin, end)}

    def stalest(self, before_s: float) -> tuple[float, VersionId] | None:
        """The time and version id of the least recently verified trusted replica.

        None if all have been verified since ``before_s``.
        """
        rows = self._rows(
            "SELECT verified_s, version_id FROM replica WHERE verified_s < ?"
            " AND (trust = 2 OR trust = 1 AND boot_id = ?) ORDER BY verified_s LIMIT 1",
            before_s,
            self._run_id,
        )
        return rows[0] if rows else None

    def insert(
        self, replicas: Sequence[Replica], users: Sequence[User] = (), requester: str = ""
    ) -> None:
        """Add new rows, and the links that are about to be created.

        ``requester`` is charged for the replicas until they have a link.
        """
        with self._transaction() as connection:
            connection.executemany(_INSERT, map(_new_row, replicas))
            if requester:
                connection.executemany(
                    "INSERT INTO requester VALUES (?, ?)",
                    [(replica.version_id, requester) for replica in replicas],
                )
            connection.executemany(
                _LINK,
                [
                    (replica.version_id, user.uid, user.name)
                    for replica in replicas
                    for user in users
                ],
            )

    def insert_found(self, found: Iterable[tuple[Replica, Iterable[User]]]) -> None:
        """Add rows and links for objects found on the disk. Existing rows stay unchanged."""
        with self._transaction() as connection:
            for replica, users in found:
                added = connection.execute(_INSERT_IF_NEW, _new_row(replica)).rowcount
                if added:
                    connection.executemany(
                        _LINK, [(replica.version_id, user.uid, user.name) for user in users]
                    )

    def mark_complete(self) -> None:
        """Record that every object on the disk has a row."""
        self._write("UPDATE total SET complete = 1")
        self.complete = True

    def doubt(self, version_id: VersionId, users: Iterable[User] = ()) -> None:
        """Mark a row DOUBTFUL before its object changes, and record the links ``users`` will get.

        Links are recorded first, so that no unknown link can exist.
        """
        with self._transaction() as connection:
            connection.execute("UPDATE replica SET trust = 0 WHERE version_id = ?", (version_id,))
            connection.executemany(_LINK, [(version_id, user.uid, user.name) for user in users])

    def settle(
        self,
        version_id: VersionId,
        stamp: Stamp,
        trust: Trust,
        linked: Iterable[User] = (),
        *,
        verified_s: float | None = None,
    ) -> None:
        """Finish a change: record the new stamp and trust level, and the users who were linked.

        ``verified_s``: when the file was verified, if that was part of the change.

        These users' links to other versions of the source are deleted. Pins on other versions move
        to this one, unless the user still has the pinned copy. A recorded link that could not be
        created stays recorded; the next lookup retries it.
        """
        with self._transaction() as connection:
            connection.execute(
                "UPDATE replica SET trust = ?, boot_id = ?, size_bytes = ?, mtime_ns = ?,"
                " ctime_ns = ?, inode = ?, verified_s = coalesce(?, verified_s)"
                " WHERE version_id = ?",
                (trust, self._run_id, *_stamp_columns(stamp), verified_s, version_id),
            )
            for user in linked:
                connection.execute(
                    f"DELETE FROM link WHERE uid = ? AND name = ? AND {_OF_OTHERS}",  # noqa: S608
                    (user.uid, user.name, version_id),
                )
                connection.execute(
                    f"UPDATE OR REPLACE pin SET version_id = ? WHERE {_OF_OTHERS}"  # noqa: S608
                    " AND (version_id, uid) NOT IN (SELECT version_id, uid FROM link)",
                    (version_id, version_id),
                )

    def settle_all(self, stamps: Iterable[tuple[VersionId, Stamp]]) -> None:
        """Mark new objects WRITTEN, given their stamps by version id.

        Their sources must have no other versions here.
        """
        with self._transaction() as connection:
            connection.executemany(
                "UPDATE replica SET trust = 1, boot_id = ?, size_bytes = ?, mtime_ns = ?,"
                " ctime_ns = ?, inode = ? WHERE version_id = ?",
                [
                    (self._run_id, *_stamp_columns(stamp), version_id)
                    for version_id, stamp in stamps
                ],
            )

    def mark_durable(self, inodes: Mapping[VersionId, int]) -> None:
        """Mark synced objects DURABLE, given their inodes by version id. Skips DOUBTFUL rows."""
        with self._transaction() as connection:
            connection.executemany(
                "UPDATE replica SET trust = 2"
                " WHERE version_id = ? AND inode = ? AND trust = 1 AND boot_id = ?",
                [(version_id, inode, self._run_id) for version_id, inode in inodes.items()],
            )

    def touch(self, last_used_s: Mapping[VersionId, float]) -> None:
        """Record when replicas were last used, in seconds since the epoch."""
        with self._transaction() as connection:
            connection.executemany(
                f"UPDATE replica SET {SET_USED_S} WHERE version_id = ?",  # noqa: S608 (constants)
                [(at_s, version_id) for version_id, at_s in last_used_s.items()],
            )

    def retire(self, version_id: VersionId, user: User, last_used_s: float) -> None:
        """Charge a replica without links to its last user, and set its time of use."""
        with self._transaction() as connection:
            connection.execute(
                f"UPDATE replica SET {SET_USED_S_AND_UNMARK} WHERE version_id = ?",  # noqa: S608
                (last_used_s, version_id),
            )
            connection.execute(
                "INSERT OR IGNORE INTO requester SELECT version_id, ? FROM replica"
                " WHERE version_id = ?",
                (user.name, version_id),
            )

    def limit_uses(self, now_s: float) -> None:
        """Clamp last-use times that a wrong clock put in the future."""
        query = f"UPDATE replica SET {SET_USED_S_AND_UNMARK} WHERE {USED_S} > ?"  # noqa: S608
        self._write(query, now_s, now_s)

    def clock(self) -> ClockReading | None:
        """The last recorded clock reading, if any."""
        rows = self._rows("SELECT wall_s, up_s, boot_id, steady_since_s FROM clock")
        return ClockReading(*rows[0]) if rows else None

    def note_clock(self, reading: ClockReading) -> None:
        """Record a clock reading for the daemon's next run."""
        with self._transaction() as connection:
            connection.execute("DELETE FROM clock")
            connection.execute(
                "INSERT INTO clock VALUES (?, ?, ?, ?)",
                (reading.wall_s, reading.up_s, reading.boot_id, reading.steady_since_s),
            )

    def mark_verified(self, version_id: VersionId, at_s: float) -> None:
        self._write("UPDATE replica SET verified_s = ? WHERE version_id = ?", at_s, version_id)

    def pin(self, version_id: VersionId, uid: int) -> None:
        """Pin a file version for a user, whether or not it is cached."""
        self._write("INSERT OR IGNORE INTO pin VALUES (?, ?)", version_id, uid)

    def unpin(self, version_id: VersionId, uid: int | None) -> None:
        """Remove one user's pin, or (None) all pins."""
        self._write(
            "DELETE FROM pin WHERE version_id = ? AND (? IS NULL OR uid = ?)", version_id, uid, uid
        )

    def pinned_by(self, version_id: VersionId) -> list[int]:
        """The uids that have pinned the file version."""
        rows = self._rows("SELECT uid FROM pin WHERE version_id = ? ORDER BY uid", version_id)
        return [uid for (uid,) in rows]

    def pinned_only_by(self, uid: int) -> int:
        """The disk space in bytes of the replicas that have no pin but this user's."""
        [(size_bytes,)] = self.database.slow_rows(
            "SELECT total(stored_bytes) FROM replica WHERE version_id IN"
            " (SELECT version_id FROM pin GROUP BY version_id HAVING count(*) = 1 AND uid = ?)",
            uid,
        )
        return int(size_bytes)

    def pins_from(self, uid_min: int) -> list[tuple[VersionId, int]]:
        """The version id and uid of each pin whose uid is at least this."""
        return self._rows("SELECT version_id, uid FROM pin WHERE uid >= ?", uid_min)

    def delete(self, version_id: VersionId) -> None:
        self._write("DELETE FROM replica WHERE version_id = ?", version_id)

    def delete_all(self, replicas: Iterable[Replica]) -> None:
        """Delete the rows of a few replicas, unless they were replaced meanwhile."""
        with self._transaction() as connection:
            connection.executemany(
                "DELETE FROM replica WHERE version_id = ? AND inode = ? AND created_s = ?",
                [(row.version_id, row.stamp.inode, row.created_s) for row in replicas],
            )

    def _ids_where(self, condition: str, *parameters: object) -> Iterator[VersionId]:
        """Yield the version ids of the replicas that meet a condition, a page at a time.

        Scans all rows, so that each page takes the same time. An index on ``trust`` would change
        three times for every new file.
        """
        query = f"SELECT rowid, version_id, {condition} FROM replica WHERE rowid > ?"  # noqa: S608
        after = 0
        while rows := self._rows(f"{query} ORDER BY rowid LIMIT ?", *parameters, after, PAGE_ROWS):
            yield from (version_id for _, version_id, is_met in rows if is_met)
            after = rows[-1][0]

    def _replica(self, row: tuple[Any, ...]) -> Replica:
        """Decode a row of ``_COLUMNS``. What an earlier run left as WRITTEN is DOUBTFUL."""
        version_id, path, chunk_size_bytes, stored_bytes, trust, run_id, *rest = row
        if trust == Trust.WRITTEN and run_id != self._run_id:
            trust = Trust.DOUBTFUL
        stamp = Stamp(*rest[:4])
        return Replica(
            version_id, path, chunk_size_bytes, stored_bytes, Trust(trust), stamp, *rest[4:]
        )

    def _entry(self, row: tuple[Any, ...]) -> ListedReplica:
        """Decode a row of ``_ENTRIES``."""
        links = [link.partition(":") for link in (row[-2] or "").split("/") if link]
        return ListedReplica(
            self._replica(row[1:-2]),
            tuple(User(int(uid), name) for uid, _, name in links),
            tuple(int(uid) for uid in (row[-1] or "").split(",") if uid),
        )


@lru_cache(maxsize=64)  # files come from few directories at a time
def _directory_key(directory: bytes) -> int:
    """A 63-bit hash of a source directory, which keeps the rows small.

    A collision only keeps two directories on the same disk.
    """
    return int.from_bytes(blake3(directory).digest(8), "little") >> 1


def _stamp_columns(stamp: Stamp) -> tuple[int, int, int, int]:
    return stamp.size_bytes, stamp.mtime_ns, stamp.ctime_ns, stamp.inode


def _new_row(replica: Replica) -> tuple[Any, ...]:
    assert replica.trust == Trust.DOUBTFUL, "a new row is doubtful until it is settled"
    return (
        replica.version_id,
        replica.path,
        _directory_key(os.path.dirname(replica.path)),
        replica.chunk_size_bytes,
        replica.stored_bytes,
        replica.trust,
        b"",
        *_stamp_columns(replica.stamp),
        replica.created_s,
        replica.last_used_s,
        replica.verified_s,
    )
