"""A client's request for a directory: its goal, its progress reports and its answer."""

from __future__ import annotations

import math
import os
from dataclasses import replace

from swarmcache.base.clock import now_s
from swarmcache.core.directories.request import Goal, Phase, ScanHangs, TimedOut
from swarmcache.core.directories.revision import OverQuota, Ration
from swarmcache.core.directories.scan_limits import THREADS_LOCAL, THREADS_REMOTE
from swarmcache.daemon.directories.channel import Channel
from swarmcache.daemon.directories.driver import Directories, RequestDriver, Subject
from swarmcache.daemon.local.ipc import LocalConnection
from swarmcache.daemon.local.source_waits import LATE_S, file_server, late, no_response
from swarmcache.daemon.sources.examiner import SourceDirectory
from swarmcache.protocol.control import SLOW_READ_S
from swarmcache.protocol.directories import Done, Fallback, Open, Tick


class DirectoryGet:
    """The work between ``Open`` and ``Done``."""

    def __init__(
        self,
        shared: Directories,
        channel: Channel,
        request: Open,
        connection: LocalConnection,
        directory: SourceDirectory,
        ration: Ration | None = None,
    ) -> None:
        self._context = shared.context
        self._channel = channel
        self._wait_s = math.inf if request.wait_s is None else request.wait_s
        self._file_server = directory.file_server
        self._prefix = os.path.join(directory.source.root, b"")
        self._cause = ""  # of a timeout, as of the last tick: the timeout itself ends the downloads
        subject = Subject(
            replace(directory.source, selection=request.selection),
            connection.user,
            directory.file_server,
            request.writable,
            listing=bool(request.selection or request.listing),
            stable_inodes=directory.stable_inodes,
            credentials=connection.credentials,
        )
        received_s = now_s()
        goal = Goal(
            called_s=received_s - request.elapsed_s,
            stale_s=math.inf if directory.immutable else request.max_stale_s or 0.0,
            build_until_s=received_s + self._wait_s,
            until_s=received_s + self._wait_s + LATE_S,
            copy=request.copy,
            selection=bool(request.selection),
            ration=ration,
        )
        self._driver = RequestDriver(shared, subject, goal, channel)
        channel.threads = THREADS_LOCAL if directory.local else THREADS_REMOTE
        channel.progress = self._progress

    async def run(self) -> tuple[Done | Fallback, bytes]:
        """Return the answer and its payload. Raises SwarmcacheError."""
        try:
            listing = await self._driver.run()
        except TimedOut:
            raise late(self._wait_s, self._cause) from None
        except ScanHangs:
            raise no_response(self._file_server) from None
        except OverQuota as error:
            fallback = Fallback(str(error), reason_code=error.reason_code)
            fallback.left_out_bytes = error.size_bytes
            fallback.scan_s = self._driver.machine.totals.scan_s
            return fallback, b""

        done, copy = self._driver.machine.totals, self._driver.copy
        if copy is not None:
            done.path, done.originals = copy.path, copy.originals
            done.files, done.size_bytes = copy.files, copy.size_bytes
            self._context.count_hits(done.hit, done.size_bytes if done.hit else 0)
        return done, listing

    def _progress(self) -> Tick:
        machine, at_s = self._driver.machine, now_s()
        tick, fetching = machine.progress, self._context.state.fetching
        active = [each for each in map(fetching, self._driver.downloading) if each is not None]
        if active:
            queued = all(each.waiting_for_slot for each in active)
            tick.waiting_for = f"a slot of {self._file_server}" if queued else ""
            if at_s >= self._channel.advanced_s + SLOW_READ_S and any(
                each.is_delayed_by_file_server(at_s) for each in active
            ):
                tick.waiting_for = file_server(self._file_server)
            tick.waiting_for_slot = queued
            tick.peers = len(
                {peer for each in active if each.download for peer in each.download.peers}
            )
        elif machine.phase is not Phase.RELEASING:
            tick.waiting_for = "the scan" if machine.waits_for_scan else ""
            tick.waiting_for_slot = False
        if self._wait_s < math.inf and machine.phase is not Phase.RELEASING:
            slow = machine.waits_for_scan or self._waits_for_read(at_s)
            self._cause = file_server(self._file_server) if slow else tick.waiting_for
        return tick

    def _waits_for_read(self, at_s: float) -> bool:
        """Whether a pack or a large file of the directory waits for the file server."""
        return any(
            each.version.path.startswith(self._prefix) and each.waits_for_file_server(at_s)
            for each in self._context.state.downloads()
        )
