"""The tables of the cache index that say which user is charged for which replica.

A replica is charged to each user with a link to it. One without links is charged to its
*requester* until any user gets a link: the user who prefetched it, or who last had a link to a
version that is now outdated.

Triggers maintain the tables, so a user's total and oldest copies are found without a scan.

Invariant: ``charge`` has one row for each user in ``charged``, and ``usage`` has its sums.
"""

from __future__ import annotations

_ADD = """
    INSERT OR IGNORE INTO charge SELECT NEW.name, last_used_s, version_id, stored_bytes
    FROM replica WHERE version_id = NEW.version_id;
"""
# One name can have links under two uids, or be the requester while it gets a link.
_REMOVE = """
    DELETE FROM charge WHERE name = OLD.name AND version_id = OLD.version_id
    AND last_used_s = (SELECT last_used_s FROM replica WHERE version_id = OLD.version_id)
    AND NOT EXISTS (SELECT 1 FROM link WHERE version_id = OLD.version_id AND name = OLD.name);
"""
_OF_OLD_REPLICA = """
    name IN (SELECT name FROM charged WHERE version_id = OLD.version_id)
    AND last_used_s = OLD.last_used_s AND version_id = OLD.version_id
"""

# Creates the tables, and fills them from the links. The page cache holds those of a million
# replicas meanwhile.
CHARGE_TABLES = f"""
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
    {_ADD}
    DELETE FROM requester WHERE version_id = NEW.version_id;
END;
CREATE TRIGGER link_removed AFTER DELETE ON link BEGIN {_REMOVE} END;
CREATE TRIGGER requester_added AFTER INSERT ON requester BEGIN {_ADD} END;
CREATE TRIGGER requester_removed AFTER DELETE ON requester BEGIN {_REMOVE} END;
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
