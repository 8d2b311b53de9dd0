"""A client's request for a directory: its goal, its progress reports and its answer."""

from __future__ import annotations

import math
import os
import time
from dataclasses import replace

from swarmcache.directories.daemon.channel import Channel
from swarmcache.directories.daemon.driver import Directories, RequestDriver, Subject
from swarmcache.directories.logic.request import Goal, Phase, ScanHangs, TimedOut
from swarmcache.directories.logic.revision import OverQuota, Ration
from swarmcache.directories.logic.scan_limits import THREADS_LOCAL, THREADS_REMOTE
from swarmcache.directories.store.building.admission import NoRoom
from swarmcache.engine.daemon.local.call_holds import CallHold
from swarmcache.engine.daemon.local.ipc import LocalConnection
from swarmcache.engine.daemon.local.source_waits import LATE_S, file_server, late, no_response
from swarmcache.engine.daemon.sources.examiner import SourceDirectory
from swarmcache.engine.logic.further_requests import SMALL_PER_REQUEST
from swarmcache.engine.logic.node.fetching import Fetching
from swarmcache.engine.wire.control import SLOW_READ_S
from swarmcache.engine.wire.directories import Done, Fallback, Open, Tick
from swarmcache.engine.wire.relay import is_bucket_path
from swarmcache.system.clock import now_s


class DirectoryGet:
    """Serves one request for a directory, from its ``Open`` to its ``Done``."""

    def __init__(
        self,
        shared: Directories,
        channel: Channel,
        request: Open,
        connection: LocalConnection,
        directory: SourceDirectory,
        ration: Ration | None = None,
        call: CallHold | None = None,
    ) -> None:
        self._context = shared.context
        self._channel = channel
        self._connection = connection
        self._request = request
        self._wait_s = math.inf if request.wait_s is None else request.wait_s
        self._file_server = directory.file_server
        self._prefix = os.path.join(directory.source.root, b"")
        # Noted at each tick, because the timeout itself ends the downloads that would show it.
        self._timeout_cause = ""

        subject = Subject(
            replace(directory.source, selection=request.selection),
            connection.user,
            directory.file_server,
            request.writable,
            listing=bool(request.selection or request.listing),
            stable_inodes=directory.stable_inodes,
            credentials=connection.credentials,
            is_counted=connection.is_counted,
            call=call,
        )

        received_s = now_s()
        called_s = received_s - request.elapsed_s
        max_stale_s = request.max_stale_s or 0.0
        self._oldest_allowed_s = called_s - max_stale_s  # by the client itself
        self._confirmation = None
        if request.trusts_site_list and not directory.immutable:
            self._confirmation = self._context.site_confirmation(directory.source.root, called_s)
        if self._confirmation is not None:
            max_stale_s = max(max_stale_s, called_s - self._confirmation.oldest_scan_s)

        goal = Goal(
            called_s=called_s,
            stale_s=math.inf if directory.immutable else max_stale_s,
            build_until_s=received_s + self._wait_s,
            until_s=received_s + self._wait_s + LATE_S,
            copy=request.copy,
            selection=bool(request.selection),
            ration=ration,
            has_originals=not is_bucket_path(directory.source.root),
        )

        self._driver = RequestDriver(shared, subject, goal, channel)
        channel.threads = THREADS_LOCAL if directory.local else THREADS_REMOTE
        if is_bucket_path(directory.source.root):
            further_requests = shared.further_requests(directory.file_server)
            channel.further_threads = SMALL_PER_REQUEST * further_requests
        channel.progress = self._progress

    async def run(self) -> tuple[Done | Fallback, bytes]:
        """Return the answer and its payload. Raises SwarmcacheError."""
        try:
            listing = await self._driver.run()
        except TimedOut:
            raise late(self._wait_s, self._timeout_cause) from None
        except ScanHangs:
            raise no_response(self._file_server) from None
        except OverQuota as error:
            fallback = Fallback(str(error), reason_code=error.reason_code)
            fallback.left_out_bytes = error.size_bytes
            fallback.scan_s = self._driver.machine.totals.scan_s
            return fallback, b""
        except NoRoom as error:
            return Fallback(str(error), reason_code=error.reason_code, need=error.need), b""

        done = self._driver.machine.totals
        copy = self._driver.copy
        if copy is not None:
            done.path = copy.path
            done.originals = copy.originals
            done.files = copy.files
            done.size_bytes = copy.size_bytes
            done.scan_age_s = time.time() - copy.scanned_s
            self._describe_earlier_state(done, copy.scanned_s)
            moved_bytes = done.from_peers_bytes + done.from_file_server_bytes
            hit_bytes = max(0, done.size_bytes - moved_bytes)
            self._context.count_hits(self._connection, self._request, done.hit, hit_bytes)
        return done, listing

    def _describe_earlier_state(self, done: Done, scanned_wall_s: float) -> None:
        """If the copy's scan is acceptable only by ``site.max_stale``, say so in the answer."""
        at_s = now_s()
        scanned_s = at_s - (time.time() - scanned_wall_s)
        if self._confirmation is None or scanned_s >= self._oldest_allowed_s:
            return

        done.relies_on_site_list = True
        done.listed_root = self._confirmation.root
        done.state_age_s = at_s - max(scanned_s, self._confirmation.checked_s)

    def _progress(self) -> Tick:
        """The next progress report, with what the request waits for."""
        machine = self._driver.machine
        tick = machine.progress
        at_s = now_s()
        is_releasing = machine.phase is Phase.RELEASING

        fetches = map(self._context.state.fetching, self._driver.downloading)
        active = [fetch for fetch in fetches if fetch is not None]
        if active:
            self._describe_downloads(tick, active, at_s)
        elif not is_releasing:
            tick.waiting_for = "the scan" if machine.waits_for_scan else ""
            tick.waiting_for_slot = False

        if self._wait_s < math.inf and not is_releasing:
            if machine.waits_for_scan or self._waits_for_read(at_s):
                self._timeout_cause = file_server(self._file_server)
            else:
                self._timeout_cause = tick.waiting_for
        return tick

    def _describe_downloads(self, tick: Tick, active: list[Fetching], at_s: float) -> None:
        """Enter into a report how many peers the downloads have, and what they wait for."""
        downloads = [fetch.download for fetch in active if fetch.download]
        tick.peers = len({peer for download in downloads for peer in download.peers})
        tick.waiting_for_slot = all(fetch.membership.waiting_for_slot for fetch in active)

        is_stalled = at_s >= self._channel.advanced_s + SLOW_READ_S
        if is_stalled and any(fetch.is_delayed_by_file_server(at_s) for fetch in active):
            tick.waiting_for = file_server(self._file_server)
        elif tick.waiting_for_slot:
            tick.waiting_for = f"a slot of {self._file_server}"
        else:
            tick.waiting_for = ""

    def _waits_for_read(self, at_s: float) -> bool:
        """Whether a pack or a large file of the directory waits for the file server."""
        return any(
            fetch.version.path.startswith(self._prefix) and fetch.waits_for_file_server(at_s)
            for fetch in self._context.state.downloads()
        )
