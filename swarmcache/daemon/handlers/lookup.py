"""Handles ``look_up``: finds the copies of many files with one request and one index query.

On request, missing small files are first fetched from peers as one batch. Files that do not arrive
that way are reported as not cached, and the client gets them one by one.

Invariant: the client's file descriptors are closed when the request ends, and no file that was
fetched for it is evicted before then.
"""

from __future__ import annotations

import logging
import os
import time
from collections.abc import Callable, Mapping
from concurrent.futures import Future
from typing import TypeVar

from swarmcache.chunks import FileVersion
from swarmcache.core.node.batches import SMALL_MAX_BYTES
from swarmcache.core.node.events import FilesWanted
from swarmcache.daemon.adoption import adopted_version
from swarmcache.daemon.context import Context
from swarmcache.daemon.ipc import LocalConnection
from swarmcache.daemon.source import same_version
from swarmcache.daemon.source_waits import LATE_S
from swarmcache.errors import LocalError, NoThread, SwarmcacheError
from swarmcache.protocol.local import Found, LookUp

log = logging.getLogger(__name__)

BATCH_FILES_MIN = 2  # ``get`` starts the batch for a single file
# The reply lists what has arrived by then; this is half of the client's timeout. The batch
# continues, and a later ``get`` for one of its files waits for it.
REPLY_MAX_S = 15.0
# A lookup has no keepalives. If its file server hangs, it finds nothing after this time, and the
# client requests the files one by one.
HANG_MAX_S = 25.0

Result = TypeVar("Result")


class Lookup:
    """One request. Files are identified by their index in ``fds``."""

    def __init__(
        self, context: Context, connection: LocalConnection, request: LookUp, fds: list[int]
    ) -> None:
        self._context = context
        self._cache = context.cache
        self._connection = connection
        self._request = request
        self._fds = fds
        self._hits: dict[int, bytes] = {}  # the paths of the copies that were already there
        self._hit_bytes = 0
        self._missing: dict[int, FileVersion] = {}  # the batch

    def start(self) -> None:
        wait_s = self._request.wait_s
        limit_s = HANG_MAX_S if wait_s is None else min(wait_s + LATE_S, HANG_MAX_S)
        self._context.source_waits.watch(
            self._connection, limit_s, lambda: Found([None] * len(self._fds))
        )
        self._in_thread(self._examine, self._examined)

    def _in_thread(self, function: Callable[[], Result], then: Callable[[Result], None]) -> None:
        """Call both in one thread. If ``function`` fails or is abandoned, end the request."""

        def on_done(done: Future[Result]) -> None:
            if done.cancelled():
                self._release()
                self._connection.close_files(self._fds)
            elif done.exception() is not None:
                self._end_without_batch()
            else:
                then(done.result())

        uid = self._connection.user.uid
        mount = self._context.examiner.place(self._fds[0]) if self._fds else None
        try:
            self._context.threads.examine.submit(uid, mount, function, then=on_done)
        except NoThread:
            self._end_without_batch()

    def _examine(self) -> tuple[dict[int, bytes], dict[int, FileVersion]]:
        """Returns the hits and the files to fetch."""
        cache, examiner = self._cache, self._context.examiner
        hits: dict[int, bytes] = {}
        try:
            seen_s = time.monotonic()
            examined = examiner.versions(self._fds, self._connection.credentials)
            versions = {
                index: version
                for index, version in enumerate(examined)
                if version is not None and not cache.contains(version.path)
            }
            hits = self._find(versions, seen_s)
            adopted = {
                index: old
                for index, version in versions.items()
                if index not in hits and (old := adopted_version(cache, examiner, version))
            }
            hits |= self._find(adopted, seen_s) if adopted else {}
            self._hit_bytes = sum(versions[index].size_bytes for index in hits)
        except Exception:
            log.exception("cannot look up files")  # the client can still get them one by one
            return hits, {}
        missing = {
            index: version
            for index, version in versions.items()
            if index not in hits and 0 < version.size_bytes <= SMALL_MAX_BYTES
        }
        if not self._request.fetch or len(missing) < BATCH_FILES_MIN:
            return hits, {}
        if self._request.tree is not None:
            for version in missing.values():
                try:
                    cache.keep_together(self._request.tree, version.path)
                except LocalError as error:  # the file then goes to any disk with space
                    log.info("cannot assign a file to the disk of its directory: %s", error)
        return hits, missing

    def _find(self, versions: Mapping[int, FileVersion], seen_s: float) -> dict[int, bytes]:
        """The user's copies of files whose sources were examined after ``seen_s``."""
        paths = self._cache.lookup_many(list(versions.values()), self._connection.user, seen_s)
        found = zip(versions, paths, strict=True)
        return {index: os.fsencode(path) for index, path in found if path is not None}

    def _examined(self, result: tuple[dict[int, bytes], dict[int, FileVersion]]) -> None:
        self._hits, missing = result
        if missing:
            self._context.loop.call_soon_threadsafe(self._fetch, missing)
        else:
            self._end({})

    def _fetch(self, missing: dict[int, FileVersion]) -> None:
        context, connection = self._context, self._connection
        if not connection.is_open:
            self._context.count_hits(len(self._hits), self._hit_bytes)
            self._end_without_batch()
            return
        self._missing = missing
        for version in missing.values():
            self._cache.hold(version.version_id)

        def stop_waiting(_reply: object = None) -> None:
            context.pending.remove(number)
            connection.on_closed.pop(self, None)
            timer.cancel()
            if connection.is_open:
                self._in_thread(self._find_fetched, self._end)
            else:
                self._end_without_batch()

        number = context.pending.add(stop_waiting, connection.user)
        connection.on_closed[self] = stop_waiting
        wait_s = self._request.wait_s
        wait_s = REPLY_MAX_S if wait_s is None else min(wait_s, REPLY_MAX_S)
        timer = context.loop.call_later(wait_s, stop_waiting)
        context.submit(FilesWanted(number, list(missing.values())))

    def _find_fetched(self) -> dict[int, bytes]:
        """The copies that have arrived, if their sources are still the requested versions."""
        try:
            seen_s = time.monotonic()
            unchanged = {
                index: version
                for index, version in self._missing.items()
                if same_version(self._fds[index], version, self._connection.credentials)
            }
            return self._find(unchanged, seen_s)
        except SwarmcacheError as error:
            log.debug("cannot examine a source: %s", error)  # the following ``get`` reports it
        except Exception:
            log.exception("cannot look up files")
        return {}

    def _end(self, fetched: dict[int, bytes]) -> None:
        """Runs in the user's thread, since closing files may block."""
        self._context.count_hits(len(self._hits), self._hit_bytes)
        self._release()
        self._connection.close_files_here(self._fds)
        self._reply(fetched)

    def _end_without_batch(self) -> None:
        """Never blocks. Thread-safe."""
        self._release()
        self._connection.close_files(self._fds)
        self._reply({})

    def _release(self) -> None:
        for version in self._missing.values():
            self._cache.release(version.version_id)

    def _reply(self, fetched: dict[int, bytes]) -> None:
        found = self._hits | fetched
        paths = [found.get(index) for index in range(len(self._fds))]
        self._connection.finish_from_thread(Found(paths, list(fetched)))
