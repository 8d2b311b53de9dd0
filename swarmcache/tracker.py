"""The tracker process: ``run_tracker`` and its HTTP application.

| module | contents |
| --- | --- |
| ``engine/logic/tracker/`` | the state machine: leases, torrents and the replica index |
| ``engine/net/tracker_server.py`` | its I/O driver, which a daemon also runs as acting tracker |
| ``tools/dashboard/`` | the web page at the metrics address |
| ``engine/lease_journal.py`` | the journal of outstanding leases |
| ``membership/logic/failover.py`` | the election of an acting tracker |
| ``engine/wire/control.py`` | the messages |
"""

from __future__ import annotations

import logging
import os
import time
from contextlib import AsyncExitStack
from random import Random

from aiohttp import web

from swarmcache.engine.config import Config
from swarmcache.engine.lease_journal import LeaseJournal
from swarmcache.engine.logic.tracker.state import TrackerState
from swarmcache.engine.net.http import serving_http
from swarmcache.engine.net.lifecycle import (
    cluster_keyring,
    notify_ready,
    raise_descriptor_limit,
    reread_on_hangup,
    stop_on_signal,
)
from swarmcache.engine.net.link import Link, serve
from swarmcache.engine.net.tracker_server import TrackerServer
from swarmcache.engine.wire.auth import Keyring
from swarmcache.engine.wire.status import Cluster
from swarmcache.system.clock import now_s
from swarmcache.system.service.logs import announce
from swarmcache.system.service.process_setup import set_up_process
from swarmcache.system.service.start_up import collect_garbage_rarely

log = logging.getLogger(__name__)


class Tracker:
    """One tracker. It serves until the runner of its application is cleaned up."""

    def __init__(self, config: Config, keyring: Keyring) -> None:
        assert keyring.encryption == config.cluster.encryption, "the keyring ignores the setting"
        self._keyring = keyring
        journal = LeaseJournal(config.tracker.state_dir)
        state = TrackerState(
            Random(os.urandom(16)),
            slots_max=config.slots_max,
            peers_max=config.transfer.peers_max,
            stall_s=config.get.stall_s,
            earlier_leases=journal.earlier,
            first_lease_id=journal.first_lease_id,
            away_s=journal.away_s,
            roster=journal.roster,
            slots_table=config.slots_table(),
            statistics_interval_s=config.tracker.statistics_interval_s,
            wall_offset_s=time.time() - now_s(),
            now_s=now_s(),
        )
        self._server = TrackerServer(state, journal, keyring)
        self.view = state.view  # returns what the dashboard reads

    def application(self) -> web.Application:
        """The HTTP application: one WebSocket per node."""
        application = web.Application()
        application.router.add_get("/v1/tracker", self._serve_node)
        application.on_shutdown.append(self._shut_down)
        return application

    def status(self) -> Cluster:
        """The cluster's part of the status document."""
        return self._server.status()

    async def _serve_node(self, request: web.Request) -> web.StreamResponse:
        async def talk(link: Link) -> None:
            # A command has no identity, and ``status --watch`` connects every few seconds.
            level = logging.INFO if link.identity else logging.DEBUG
            log.log(level, "%s connected", request.remote)
            await self._server.talk(link)
            log.log(level, "%s disconnected", request.remote)

        return await serve(request, self._keyring, "tracker", b"tracker", talk, self._server.reject)

    async def _shut_down(self, _: web.Application) -> None:
        await self._server.wait_closed()


async def run_tracker(config: Config) -> None:
    """Serve until SIGTERM or SIGINT. Prints ``ready`` on stderr when nodes can connect."""
    raise_descriptor_limit()
    set_up_process()
    collect_garbage_rarely()
    stopping = stop_on_signal()
    keyring = cluster_keyring(config)
    reread_on_hangup(config, keyring)
    tracker = Tracker(config, keyring)
    async with AsyncExitStack() as stack:
        address = await stack.enter_async_context(
            serving_http(tracker.application(), config.tracker_listens, backlog=4096)
        )
        if config.tracker.metrics is not None:
            from swarmcache.engine.net.metrics import serving_metrics, tracker_metrics
            from swarmcache.tools.dashboard.server import dashboard_routes

            listen, label = config.tracker.metrics, config.cluster.label
            show_paths = config.tracker.show_site_paths
            pages = await stack.enter_async_context(
                dashboard_routes(label, tracker.view, show_paths=show_paths)
            )
            url = await stack.enter_async_context(
                serving_metrics(
                    "tracker",
                    listen,
                    lambda: tracker_metrics(tracker.status(), show_paths=show_paths),
                    pages,
                )
            )
            announce(f"tracker dashboard at {url.removesuffix('metrics')}")
        notify_ready("tracker", address)
        await stopping.wait()
