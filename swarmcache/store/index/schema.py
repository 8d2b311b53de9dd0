"""The tables of the cache index, as the steps that lead from an empty file to today's schema.

A replica is *charged* to each user with a link to it. One without links is charged to its
*requester* until any user gets a link: the user who prefetched it, or who last had a link to a
version that is now outdated.

Triggers maintain the tables, so a user's total and oldest copies are found without a scan.

Invariant: ``charge`` has one row for each user in ``charged``, and ``usage`` has its sums.
"""

from __future__ import annotations

import sqlite3
import time
from contextlib import suppress

from swarmcache.store.files.cache_root import of_later_release

SCHEMA_VERSION = 3
_SCHEMA_2 = """
BEGIN;
CREATE TABLE replica (
    version_id BLOB PRIMARY KEY,
    path BLOB NOT NULL,
    directory INTEGER NOT NULL, -- a digest of the directory of path, see _directory_key
    chunk_size_bytes INTEGER NOT NULL,
    stored_bytes INTEGER NOT NULL,
    trust INTEGER NOT NULL,
    boot_id BLOB NOT NULL, -- in which run of the daemon it was WRITTEN; once in which boot
    size_bytes INTEGER NOT NULL,
    mtime_ns INTEGER NOT NULL,
    ctime_ns INTEGER NOT NULL,
    inode INTEGER NOT NULL,
    created_s REAL NOT NULL,
    last_used_s REAL NOT NULL,
    verified_s REAL NOT NULL
);
CREATE INDEX replica_by_path ON replica (path);
CREATE INDEX replica_by_directory ON replica (directory);
CREATE INDEX replica_by_use ON replica (last_used_s, version_id, stored_bytes);
CREATE INDEX replica_by_check ON replica (verified_s, version_id);
CREATE TABLE link (
    version_id BLOB NOT NULL,
    uid INTEGER NOT NULL,
    name TEXT NOT NULL,
    PRIMARY KEY (version_id, uid, name)
) WITHOUT ROWID;
CREATE TABLE pin (
    version_id BLOB NOT NULL,
    uid INTEGER NOT NULL,
    PRIMARY KEY (version_id, uid)
) WITHOUT ROWID;
CREATE TABLE total (
    file_count INTEGER NOT NULL,
    stored_bytes INTEGER NOT NULL,
    complete INTEGER NOT NULL -- whether every object on the disk is listed
);
INSERT INTO total VALUES (0, 0, 0);
CREATE TRIGGER replica_added AFTER INSERT ON replica BEGIN
    UPDATE total SET file_count = file_count + 1, stored_bytes = stored_bytes + NEW.stored_bytes;
END;
CREATE TRIGGER replica_removed AFTER DELETE ON replica BEGIN
    UPDATE total SET file_count = file_count - 1, stored_bytes = stored_bytes - OLD.stored_bytes;
    DELETE FROM link WHERE version_id = OLD.version_id;
END;
PRAGMA user_version = 2;
COMMIT;
"""


_CLOCK_TABLE = """
CREATE TABLE IF NOT EXISTS clock (
    wall_s REAL NOT NULL,
    up_s REAL NOT NULL,
    boot_id BLOB NOT NULL,
    steady_since_s REAL NOT NULL
);
"""

# For copies whose version id lacks the identity of the source; see ``daemon/sources/adoption.py``.
# ``upgrade`` has the time at which a daemon that records identities first opened this index.
_ADOPTION_TABLES = """
CREATE TABLE IF NOT EXISTS upgrade (at_s REAL NOT NULL);
CREATE TABLE IF NOT EXISTS adoption (
    version_id BLOB PRIMARY KEY,
    adopted_as BLOB NOT NULL
) WITHOUT ROWID;
CREATE TRIGGER IF NOT EXISTS adopted_removed AFTER DELETE ON replica BEGIN
    DELETE FROM adoption WHERE version_id = OLD.version_id;
END;
"""

# See ``outdated_marks.py``.
_OUTDATED_TABLE = """
BEGIN;
CREATE TABLE IF NOT EXISTS outdated (
    version_id BLOB PRIMARY KEY,
    superseded INTEGER NOT NULL
) WITHOUT ROWID;
CREATE INDEX IF NOT EXISTS outdated_by_kind ON outdated (superseded, version_id);
CREATE TRIGGER IF NOT EXISTS outdated_removed AFTER DELETE ON replica BEGIN
    DELETE FROM outdated WHERE version_id = OLD.version_id;
END;
CREATE TRIGGER IF NOT EXISTS outdated_linked AFTER INSERT ON link BEGIN
    DELETE FROM outdated WHERE version_id = NEW.version_id;
END;
COMMIT;
"""

# See ``prefetch_marks.py``. Each start adds it if it is missing, so it needs no schema number.
_PREFETCH_TABLE = """
BEGIN;
CREATE TABLE IF NOT EXISTS prefetch (
    version_id BLOB NOT NULL,
    name TEXT NOT NULL,
    PRIMARY KEY (version_id, name)
) WITHOUT ROWID;
CREATE TRIGGER IF NOT EXISTS prefetched_removed AFTER DELETE ON replica BEGIN
    DELETE FROM prefetch WHERE version_id = OLD.version_id;
END;
CREATE TRIGGER IF NOT EXISTS prefetched_linked AFTER INSERT ON link BEGIN
    DELETE FROM prefetch WHERE version_id = NEW.version_id AND name = NEW.name;
END;
COMMIT;
"""

# See ``result_marks.py``. It is added in the same way.
_WRITTEN_TABLE = """
BEGIN;
CREATE TABLE IF NOT EXISTS written (
    uid INTEGER NOT NULL,
    directory BLOB NOT NULL,
    written_s REAL NOT NULL,
    PRIMARY KEY (uid, directory)
) WITHOUT ROWID;
CREATE INDEX IF NOT EXISTS written_by_time ON written (uid, written_s);
COMMIT;
"""
_ADD_CHARGE = """
    INSERT OR IGNORE INTO charge SELECT NEW.name, last_used_s, version_id, stored_bytes
    FROM replica WHERE version_id = NEW.version_id;
"""
# One name can have links under two uids, or be the requester while it gets a link.
_REMOVE_CHARGE = """
    DELETE FROM charge WHERE name = OLD.name AND version_id = OLD.version_id
    AND last_used_s = (SELECT last_used_s FROM replica WHERE version_id = OLD.version_id)
    AND NOT EXISTS (SELECT 1 FROM link WHERE version_id = OLD.version_id AND name = OLD.name);
"""
_OF_OLD_REPLICA = """
    name IN (SELECT name FROM charged WHERE version_id = OLD.version_id)
    AND last_used_s = OLD.last_used_s AND version_id = OLD.version_id
"""

# Creates the tables of charges, and fills them from the links. The page cache holds those of a
# million replicas meanwhile.
_CHARGE_TABLES = f"""
PRAGMA cache_size = -65536;
BEGIN;
CREATE TABLE requester (version_id BLOB PRIMARY KEY, name TEXT NOT NULL) WITHOUT ROWID;
CREATE VIEW charged AS
    SELECT version_id, name FROM link UNION ALL SELECT version_id, name FROM requester;
CREATE TABLE charge (
    name TEXT NOT NULL,
    last_used_s REAL NOT NULL,
    version_id BLOB NOT NULL,
    stored_bytes INTEGER NOT NULL,
    PRIMARY KEY (name, last_used_s, version_id)
) WITHOUT ROWID;
CREATE TABLE usage (
    name TEXT PRIMARY KEY,
    file_count INTEGER NOT NULL,
    stored_bytes INTEGER NOT NULL
) WITHOUT ROWID;
INSERT OR IGNORE INTO charge SELECT name, last_used_s, version_id, stored_bytes
    FROM replica INDEXED BY replica_by_use CROSS JOIN link USING (version_id);
INSERT INTO usage SELECT name, count(*), sum(stored_bytes) FROM charge GROUP BY name;

CREATE TRIGGER charge_added AFTER INSERT ON charge BEGIN
    INSERT OR IGNORE INTO usage VALUES (NEW.name, 0, 0);
    UPDATE usage SET file_count = file_count + 1, stored_bytes = stored_bytes + NEW.stored_bytes
    WHERE name = NEW.name;
END;
CREATE TRIGGER charge_removed AFTER DELETE ON charge BEGIN
    UPDATE usage SET file_count = file_count - 1, stored_bytes = stored_bytes - OLD.stored_bytes
    WHERE name = OLD.name;
END;
CREATE TRIGGER link_added AFTER INSERT ON link BEGIN
    {_ADD_CHARGE}
    DELETE FROM requester WHERE version_id = NEW.version_id;
END;
CREATE TRIGGER link_removed AFTER DELETE ON link BEGIN {_REMOVE_CHARGE} END;
CREATE TRIGGER requester_added AFTER INSERT ON requester BEGIN {_ADD_CHARGE} END;
CREATE TRIGGER requester_removed AFTER DELETE ON requester BEGIN {_REMOVE_CHARGE} END;
CREATE TRIGGER charged_used AFTER UPDATE OF last_used_s ON replica BEGIN
    UPDATE charge SET last_used_s = NEW.last_used_s WHERE {_OF_OLD_REPLICA};
END;
CREATE TRIGGER charged_removed BEFORE DELETE ON replica BEGIN
    DELETE FROM charge WHERE {_OF_OLD_REPLICA};
    DELETE FROM requester WHERE version_id = OLD.version_id;
END;
COMMIT;
PRAGMA cache_size = -2000;
"""  # noqa: S608 (constants)


class Unusable(Exception):
    """The index file cannot be used; the text completes "the index is ..."."""


def prepare(connection: sqlite3.Connection, path: str) -> bool:
    """Bring the index to today's schema, and return whether it is new.

    Raises Unusable, and CacheDirUnusable for a later schema.
    """
    [(version,)] = connection.execute("PRAGMA user_version").fetchall()
    if version > SCHEMA_VERSION:
        raise of_later_release(path, f"schema {version}, and this one knows {SCHEMA_VERSION}")
    if version == 0:
        connection.executescript(_SCHEMA_2)
    elif version < 2:
        raise Unusable(f"of schema {version}, but this release needs {SCHEMA_VERSION}")
    connection.execute("SELECT file_count FROM total").fetchall()

    if version < 3:
        _to_schema_3(connection)
    with suppress(sqlite3.OperationalError):  # on a full disk; queries are only slower without it
        connection.execute(
            "CREATE INDEX IF NOT EXISTS replica_by_state ON replica (mtime_ns, size_bytes)"
        )
    with suppress(sqlite3.OperationalError):  # a daemon must start on a full disk, to make room
        connection.executescript(_PREFETCH_TABLE)
        connection.executescript(_WRITTEN_TABLE)
    connection.rollback()  # of a script that has failed midway
    return not version


def _to_schema_3(connection: sqlite3.Connection) -> None:
    """Add what an index of schema 2 may lack. It can be repeated."""
    has_charges = connection.execute("SELECT 1 FROM sqlite_master WHERE name = 'charge'").fetchall()
    if not has_charges:
        connection.executescript(_CHARGE_TABLES)
    connection.executescript(_CLOCK_TABLE + _ADOPTION_TABLES)
    if not connection.execute("SELECT 1 FROM upgrade").fetchall():
        connection.execute("INSERT INTO upgrade VALUES (?)", (time.time(),))
    connection.execute("DROP INDEX IF EXISTS replica_by_trust")

    with suppress(sqlite3.OperationalError):  # a daemon must start on a full disk, to make room
        connection.executescript(_OUTDATED_TABLE)
        connection.execute("PRAGMA user_version = 3")
    connection.rollback()  # of a script that has failed midway
