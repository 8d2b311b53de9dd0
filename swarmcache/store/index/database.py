"""The SQLite file of the cache index: its connections, its write-ahead log and its errors."""

from __future__ import annotations

import os
import sqlite3
import threading
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from typing import Any
from urllib.parse import quote

from swarmcache.errors import DiskFailed, LocalError, NoSpace
from swarmcache.store.index import schema
from swarmcache.system.files.disk_calls import Durability, disk_errors

_DAMAGE_MARK = ".damaged"
# An empty file that can become the log, which SQLite deletes when it closes the index. A daemon
# must start on a disk without a free inode, to make room.
_SPARE = ".spare"
# SQLite's own default for its automatic checkpoint: 1000 pages of 4 KiB.
LOG_SIZE_MAX_BYTES = 4 << 20
# The log of a large index may grow to 1/LOG_SHARE of it, so that hot pages are checkpointed less
# often. space.OVERHEAD_BYTES covers that.
LOG_SHARE = 8
_DAMAGED = (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB)
_DISK_FAILED = (sqlite3.SQLITE_IOERR, sqlite3.SQLITE_READONLY, sqlite3.SQLITE_CANTOPEN)
_NO_INDEX = (*_DAMAGED, sqlite3.SQLITE_ERROR)  # SQLITE_ERROR: it has foreign tables


class Database:
    """Runs queries and transactions on the index.

    Thread-safe. Every method raises LocalError if the file fails.

    Reads and writes use separate connections, so a lookup never waits for a write or its fsync.
    """

    def __init__(self, path: str, durability: Durability = Durability.LASTING) -> None:
        """Open the index. ``lost`` is why it had to be recreated; empty if it was not."""
        self._path = path
        self._durability = durability
        self._read_lock = threading.Lock()
        self._write_lock = threading.Lock()
        self.changed_rows = 0  # inserted, updated or deleted by the transactions so far
        self.lost = ""
        try:
            self._writer = self._open()
        except schema.Unusable as reason:
            self.lost = str(reason)
            _remove(path)
            self._writer = self._open()
        except DiskFailed:
            if not _use_spare(path):
                raise
            self._writer = self._open()
        with ExitStack() as stack, _sqlite_errors(path):
            stack.callback(self._writer.close)
            self._reader = stack.enter_context(closing(self._connect()))
            self._reader.execute("PRAGMA query_only = ON")
            stack.pop_all()
        _make_spare(path)

    def close(self) -> None:
        with self._write_lock, self._read_lock:
            self._reader.close()
            self._writer.close()
        _make_spare(self._path)

    def sync(self) -> None:
        """Sync all rows to disk. Slow."""
        log_path = self._path + "-wal"
        with disk_errors(f"sync {log_path}"), _vanished(self._path):
            # SQLite has no POSIX lock on this file, so closing the descriptor releases none.
            fd = os.open(log_path, os.O_RDONLY | os.O_CLOEXEC)
            try:
                self._durability.sync(fd)
            finally:
                os.close(fd)
        self.shorten_log()

    def shorten_log(self) -> None:
        """Checkpoint and truncate the write-ahead log if it is long. Slow then: it fsyncs.

        Code that makes many changes must call this regularly. The log can restart only if no writer
        appends during the end of the checkpoint, so writers are blocked for that part. A passive
        checkpoint does most of the work first.
        """
        with disk_errors("stat the log of the cache index"), _vanished(self._path):
            log_bytes = os.stat(self._path + "-wal").st_size
            index_bytes = os.stat(self._path).st_size
        if log_bytes <= max(LOG_SIZE_MAX_BYTES, index_bytes // LOG_SHARE):
            return
        with _sqlite_errors(self._path), closing(self._connect()) as connection:
            connection.execute("PRAGMA wal_checkpoint(PASSIVE)").fetchall()
            with self._write_lock:
                connection.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchall()

    def rows(self, query: str, *parameters: Any) -> list[tuple[Any, ...]]:
        with self._read_lock, _sqlite_errors(self._path):
            # fetchall, because an unfinished statement keeps its snapshot open.
            return self._reader.execute(query, parameters).fetchall()

    def slow_rows(self, query: str, *parameters: Any) -> list[tuple[Any, ...]]:
        """``rows`` on a connection of its own, so that it does not block lookups."""
        with _sqlite_errors(self._path), closing(self._connect()) as connection:
            return connection.execute(query, parameters).fetchall()

    def write(self, statement: str, *parameters: Any) -> None:
        with self.transaction() as connection:
            connection.execute(statement, parameters)

    @contextmanager
    def transaction(self) -> Iterator[sqlite3.Connection]:
        with self._write_lock, _sqlite_errors(self._path):
            self._writer.execute("BEGIN IMMEDIATE")
            try:
                yield self._writer
                self._writer.execute("COMMIT")
                self.changed_rows = self._writer.total_changes
            except BaseException:
                # After some failures (a full disk) SQLite has rolled back by itself.
                with suppress(sqlite3.OperationalError):
                    self._writer.execute("ROLLBACK")
                raise

    def _open(self) -> sqlite3.Connection:
        """Open the write connection and check the schema. Raises schema.Unusable."""
        if os.path.lexists(self._path + _DAMAGE_MARK):
            raise schema.Unusable("damaged")
        with ExitStack() as stack:
            try:
                connection = stack.enter_context(closing(self._connect()))
                self._prepare(connection)
            except sqlite3.DatabaseError as error:
                if _code(error) in _NO_INDEX:
                    raise schema.Unusable(f"not readable ({error})") from error
                raise _local_error(error, self._path) from error
            stack.pop_all()
        return connection

    def _connect(self) -> sqlite3.Connection:
        # Only one process uses the file (the daemon holds a lock), so the timeout is for
        # checkpoints. With unix-excl, connections share the WAL index on the heap instead of in a
        # mapped file, which would kill the daemon with SIGBUS after XFS has lost its disk.
        connection = sqlite3.connect(
            f"file:{quote(self._path)}?vfs=unix-excl",
            uri=True,
            timeout=10.0,
            isolation_level=None,
            check_same_thread=False,
        )
        if self._durability is Durability.TRANSIENT:
            with ExitStack() as stack:
                stack.callback(connection.close)
                connection.execute("PRAGMA synchronous = OFF")
                stack.pop_all()
        return connection

    def _prepare(self, connection: sqlite3.Connection) -> None:
        connection.execute("PRAGMA journal_mode = WAL").fetchall()
        if schema.prepare(connection, self._path):
            self.lost = self.lost or "missing"
        # A commit must survive a crash of the process, not a power cut. NORMAL syncs only at
        # checkpoints, which still keeps the file consistent after a power cut. ``sync`` makes rows
        # durable.
        if self._durability is Durability.LASTING:
            connection.execute("PRAGMA synchronous = NORMAL")
        connection.execute("PRAGMA wal_autocheckpoint = 0")  # ``shorten_log`` does checkpoints


@contextmanager
def _vanished(path: str) -> Iterator[None]:
    """Report a missing log as a lost disk: it exists while the index is open."""
    try:
        yield
    except FileNotFoundError as error:
        raise DiskFailed(f"the cache index {path} is no longer there") from error


@contextmanager
def _sqlite_errors(path: str) -> Iterator[None]:
    try:
        yield
    except sqlite3.DatabaseError as error:
        raise _local_error(error, path) from error


def _local_error(error: sqlite3.DatabaseError, path: str) -> LocalError:
    code = _code(error)
    if code == sqlite3.SQLITE_FULL:
        return NoSpace(f"no space for the cache index {path}")
    if code in _DAMAGED:
        # Leave a mark for the next start, which could otherwise find the corruption only by reading
        # the whole file.
        with disk_errors(f"mark {path} as damaged"):
            os.close(os.open(path + _DAMAGE_MARK, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o600))
        return LocalError(f"the cache index {path} is corrupt; restart the daemon to rebuild it")
    kind = DiskFailed if code in _DISK_FAILED else LocalError
    return kind(f"the cache index {path} failed: {error}")


def _code(error: sqlite3.DatabaseError) -> int:
    """SQLite's primary result code; 0 for an error that the Python module raised by itself."""
    code: int = getattr(error, "sqlite_errorcode", 0)
    return code & 0xFF


def _use_spare(path: str) -> bool:
    """Turn the spare file into the log; False if there is a log already, or no spare."""
    if os.path.lexists(path + "-wal"):
        return False
    try:
        os.rename(path + _SPARE, path + "-wal")
    except OSError:
        return False
    return True


def _make_spare(path: str) -> None:
    if os.path.lexists(path + _SPARE):
        return
    with suppress(OSError):  # the next close frees an inode, and a crash leaves the log
        os.close(os.open(path + _SPARE, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o600))


def _remove(path: str) -> None:
    """Remove an unusable index. All but the pins can be rebuilt from the files."""
    with disk_errors(f"remove {path}"):
        for suffix in ("-wal", "-shm", "", _DAMAGE_MARK):
            with suppress(FileNotFoundError):
                os.unlink(path + suffix)
