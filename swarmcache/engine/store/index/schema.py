"""The tables of the cache index, as the steps that lead from an empty file to today's schema."""

from __future__ import annotations

import sqlite3
import time
from contextlib import suppress

from swarmcache.engine.store.form_marks import of_later_release
from swarmcache.engine.store.index.charge_tables import CHARGE_TABLES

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
    return not version


def _to_schema_3(connection: sqlite3.Connection) -> None:
    """Add what an index of schema 2 may lack. It can be repeated."""
    has_charges = connection.execute("SELECT 1 FROM sqlite_master WHERE name = 'charge'").fetchall()
    if not has_charges:
        connection.executescript(CHARGE_TABLES)
    connection.executescript(_CLOCK_TABLE + _ADOPTION_TABLES)
    if not connection.execute("SELECT 1 FROM upgrade").fetchall():
        connection.execute("INSERT INTO upgrade VALUES (?)", (time.time(),))
    connection.execute("DROP INDEX IF EXISTS replica_by_trust")

    with suppress(sqlite3.OperationalError):  # a daemon must start on a full disk, to make room
        connection.executescript(_OUTDATED_TABLE)
        connection.execute("PRAGMA user_version = 3")
    connection.rollback()  # of a script that has failed midway
