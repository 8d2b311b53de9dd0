"""The I/O driver of ``SiteKeeper``. Each get runs in a process of its own, ``getter.py``."""

from __future__ import annotations

import asyncio
import logging
import os
import subprocess
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import msgspec
from msgspec import structs

from swarmcache.engine.config.listing import site_values
from swarmcache.engine.config.loading import load_site
from swarmcache.engine.config.schema import SiteSettings
from swarmcache.engine.daemon.context import Context
from swarmcache.engine.layout.user_tree import User
from swarmcache.engine.logic.node.events import SiteReported
from swarmcache.engine.logic.pin_owners import owner_of
from swarmcache.engine.wire.control import SiteCopy
from swarmcache.engine.wire.status import INCOMPLETE, RunningSettings
from swarmcache.errors import ConfigError, LocalError, ReasonCode
from swarmcache.site_list.logic import events as ev
from swarmcache.site_list.logic.keeper import SiteKeeper
from swarmcache.site_list.logic.path_state import Confirmation
from swarmcache.site_list.pins import SitePins
from swarmcache.site_list.updates import FROM_SERVER_OPTION, Update
from swarmcache.store.eviction.pinned_room import room_on
from swarmcache.system.library_path import python_command
from swarmcache.system.logic.time_passed import TimePassed
from swarmcache.system.service.driver import Driver
from swarmcache.values.path_expansion import user_name
from swarmcache.values.units import rounded_size

log = logging.getLogger(__name__)

GETTER = "swarmcache.site_list.getter"


class SiteList:
    """Keeps the listed paths on this node. Call ``start``, and ``stop`` in the end.

    ``running``: the settings that the daemon reports, which ``reread`` updates. It is None if they
    were not loaded from this process's file and environment, and so cannot be read again.
    """

    def __init__(self, context: Context, running: RunningSettings | None) -> None:
        self._context = context
        self._running = running
        self._pins = SitePins(lambda: context.cache.disks.in_use)
        self._keeper = SiteKeeper()
        context.site_confirmation = self._confirmation
        context.note_prefetch = self._note_prefetch
        self._driver: Driver[ev.SiteEvent, ev.SiteEffect] = Driver(
            self._keeper, self._carry_out, TimePassed()
        )
        self._processes: dict[bytes, _GetProcess] = {}  # the latest of each path
        self._disk_lock = asyncio.Lock()  # its waiters are served in order
        self._logged: dict[bytes, str] = {}
        self._stopped = False

    def start(self) -> None:
        self._follow(self._context.config.site)
        self.tracker_changed(connected=self._context.state.session.connected)

    def reread(self) -> None:
        """Read the list again. Invalid settings change nothing."""
        if self._running is None:
            return

        config = self._context.config
        try:
            if config.file is not None and not os.path.isfile(config.file):  # a pipe is empty now
                raise ConfigError(f"{config.file} is missing, or is not a regular file")
            site = load_site(os.environ, config.file)
        except ConfigError as error:
            log.error("cannot reload the settings; keeping the current site.paths: %s", error)
            return

        log.info("read site.paths again; paths in the list: %d", len(site.paths))
        self._context.config = structs.replace(config, site=site)
        self._running["values"].update(site_values(site))
        self._follow(site)

    def tracker_changed(self, *, connected: bool) -> None:
        self._handle(ev.TrackerChanged(connected))

    def stop(self) -> None:
        self._stopped = True
        self._driver.stop()
        for process in self._processes.values():
            process.kill()

    def _follow(self, site: SiteSettings) -> None:
        paths = tuple(map(os.fsencode, site.paths))
        self._handle(ev.Listed(paths, site.interval_s, site.max_stale_s))

    def _note_prefetch(self, path: bytes) -> None:
        if self._context.config.site.max_stale_s:  # spares each file an event
            self._handle(ev.Prefetched(path))

    def _confirmation(self, root: bytes, at_s: float) -> Confirmation | None:
        if not self._context.config.site.max_stale_s:  # spares each request the pass below
            return None

        records = (it.record for disk in self._context.cache.trees.disks() for it in disk.all())
        stored = {record.snapshot_id for record in records if record.pinned_by}
        return self._keeper.confirmation(root, stored, at_s)

    def _handle(self, event: ev.SiteEvent) -> None:
        if not self._stopped:
            self._driver.handle(event)

    def _handle_from_thread(self, event: ev.SiteEvent) -> None:
        with suppress(RuntimeError):  # the daemon has stopped, and its loop is closed
            self._context.loop.call_soon_threadsafe(self._handle, event)

    def _carry_out(self, effect: ev.SiteEffect) -> None:
        match effect:
            case ev.Get():
                socket, own_pids = self._context.config.daemon.socket, self._context.own_pids
                process = _GetProcess(effect, socket, own_pids, self._handle_from_thread)
                self._processes[effect.path] = process
                self._context.spawn(self._start(process, effect.path))
            case ev.Abandon():
                self._processes.pop(effect.path).kill()
            case ev.Pin():
                self._context.spawn(self._pin(effect))
            case ev.MeasureRoom():
                self._context.spawn(self._measure_room(effect.path))
            case ev.Unpin():
                self._context.spawn(self._unpin(effect.owners))
            case ev.Survey():
                self._context.spawn(self._survey())
            case ev.Report():
                self._context.submit(SiteReported(effect.copies))
                self._log_changes(effect.copies)

    # --- the disks --------------------------------------------------------------------------------

    async def _start(self, process: _GetProcess, path: bytes) -> None:
        """Start a ``Get``, and tell it where the pinned copy came from."""
        is_from_server = self._pins.is_from_server
        async with self._disk_lock:
            try:
                was_on_server = await self._context.on_all_disks(is_from_server, owner_of(path))
            except LocalError as error:
                self._handle(ev.Failed(path, error.reason_code, f"cannot read its pin: {error}"))
            else:
                process.start(was_on_server=was_on_server)

    async def _pin(self, effect: ev.Pin) -> None:
        def move() -> ev.PinnedCopy | None:
            user = User(os.geteuid(), user_name(os.geteuid()))
            owner = owner_of(effect.path)
            return self._pins.move(owner, effect.copy_path, user, from_server=effect.from_server)

        async with self._disk_lock:
            try:
                copy = await self._context.on_all_disks(move)
            except LocalError as error:
                self._handle(ev.Failed(effect.path, error.reason_code, f"cannot pin it: {error}"))
                return

            if copy is None:
                reason = "its copy was changed or removed before it could be pinned"
                self._handle(ev.Failed(effect.path, ReasonCode.COPY_UNUSABLE, reason))
            else:
                self._handle(ev.Pinned(effect.path, copy))

    async def _measure_room(self, path: bytes) -> None:
        async with self._disk_lock:
            try:
                room = await self._context.on_all_disks(room_on, self._context.cache.trees.disks())
            except LocalError as error:
                self._handle(ev.Failed(path, error.reason_code, f"cannot make room: {error}"))
            else:
                self._handle(ev.RoomMeasured(path, room))

    async def _unpin(self, owners: frozenset[int]) -> None:
        async with self._disk_lock:
            try:
                await self._context.on_all_disks(self._pins.remove, owners)
            except LocalError as error:
                log.error("cannot unpin what site.paths no longer needs: %s", error)
            else:
                log.info("copies that site.paths has unpinned: %d", len(owners))

    async def _survey(self) -> None:
        async with self._disk_lock:
            try:
                copies = await self._context.on_all_disks(self._pins.survey)
            except LocalError as error:
                log.error("cannot look for the copies of site.paths: %s", error)
                copies = {}
            self._handle(ev.Surveyed(copies))

    # --- the log ----------------------------------------------------------------------------------

    def _log_changes(self, copies: list[SiteCopy]) -> None:
        """Log each new problem, and each copy that has arrived, changed or recovered."""
        logged, self._logged = self._logged, {}
        for copy in copies:
            before = logged.get(copy.path, "")
            text = self._logged[copy.path] = _outcome_text(copy) or before
            if text != before:
                level = logging.WARNING if copy.problem else logging.INFO
                log.log(level, "site.paths: %r %s", os.fsdecode(copy.path), text)


def _outcome_text(copy: SiteCopy) -> str:
    """What has become of a path; empty while that is open."""
    if copy.problem == INCOMPLETE:
        return f"is cached and pinned only in part: {copy.reason}"
    if copy.problem:
        return f"cannot be brought up to date, and will be retried: {copy.reason}"
    if copy.checked_s is None:
        return ""

    text = f"is cached and pinned: {rounded_size(copy.size_bytes)}"
    if copy.originals:
        text += f"; entries that are only links to the original: {copy.originals}"
    return text


class _GetProcess:
    """Carries out one ``Get``. ``submit`` receives its events in another thread.

    That thread also starts the process, because Python itself may be on a mount that hangs.
    ``own_pids`` has the process while it runs.
    """

    def __init__(
        self, get: ev.Get, socket: Path, own_pids: set[int], submit: Callable[[ev.SiteEvent], None]
    ) -> None:
        self._path = get.path
        self._arguments = [os.fsencode(socket), get.path, repr(get.max_stale_s).encode()]
        self._own_pids = own_pids
        self._submit = submit
        self._process: subprocess.Popen[bytes] | None = None
        self._killed = False

    def start(self, *, was_on_server: bool) -> None:
        """``was_on_server``: the path's pinned copy came from a file server."""
        if was_on_server:
            self._arguments.append(FROM_SERVER_OPTION.encode())

        try:
            threading.Thread(target=self._run, name="site-list", daemon=True).start()
        except RuntimeError as error:
            self._submit(self._broken(error))

    def kill(self) -> None:
        """End the process without waiting for it."""
        self._killed = True
        if self._process is not None:
            self._process.kill()

    def _run(self) -> None:
        try:
            ended = self._follow()
        except (OSError, msgspec.DecodeError) as error:
            ended = self._broken(error)

        if self._process is not None:
            self._own_pids.discard(self._process.pid)
        self._submit(ended)

    def _follow(self) -> ev.Got | ev.Failed:
        """Run the process until it has exited, and return its result."""
        last = Update()
        with subprocess.Popen(
            [*python_command(), "-P", "-m", GETTER, *self._arguments],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            env=os.environ | {"PYTHONPATH": os.pathsep.join(filter(None, sys.path))},
            process_group=0,  # Ctrl-C is for the daemon, which then kills it
        ) as process:
            self._process = process
            self._own_pids.add(process.pid)
            if self._killed:
                process.kill()

            assert process.stdout is not None
            for line in process.stdout:
                last = msgspec.json.decode(line, type=Update)
                self._submit(ev.GetAdvanced(self._path, last.has_data))

        if last.copy_path:
            return ev.Got(self._path, last.copy_path, last.from_server, last.mtime_ns, last.lacks)
        if last.problem:
            return ev.Failed(self._path, last.problem, last.reason, last.need)
        return self._broken(f"it has ended with status {process.returncode}")

    def _broken(self, cause: object) -> ev.Failed:
        reason = f"the process that gets it has failed: {cause}"
        return ev.Failed(self._path, ReasonCode.DAEMON_FAILED, reason)
