"""Which handler serves which local request."""

from __future__ import annotations

from functools import partial

from swarmcache.directories.daemon.driver import Directories
from swarmcache.directories.daemon.handler import DirectoryHandler
from swarmcache.directories.views.daemon.handler import answer_view_request, list_views
from swarmcache.engine.daemon.context import Context
from swarmcache.engine.daemon.handlers.get import GetHandler
from swarmcache.engine.daemon.handlers.lookup import Lookup
from swarmcache.engine.daemon.handlers.mount_probes import MountProbes
from swarmcache.engine.daemon.handlers.space import answer_space
from swarmcache.engine.daemon.local.dispatch import Dispatcher
from swarmcache.engine.daemon.local.ipc import LocalServer
from swarmcache.engine.daemon.transfers.files import FileTransfers
from swarmcache.engine.daemon.transfers.groups import GroupTransfers
from swarmcache.engine.daemon.upkeep.maintenance import Maintenance
from swarmcache.engine.wire import local
from swarmcache.errors import ReasonCode
from swarmcache.inputs.archives.handler import ExtractionHandler
from swarmcache.locating.handler import LocateHandler
from swarmcache.tools.cache.admin_handler import AdminHandler
from swarmcache.tools.cache.handler import CacheHandler
from swarmcache.tools.prefetch.handler import PrefetchHandler
from swarmcache.tools.status.handler import StatusHandler
from swarmcache.writeback.daemon.write import WriteHandler


def build_dispatcher(
    context: Context,
    transfers: FileTransfers,
    maintenance: Maintenance,
    status: StatusHandler,
    directories: Directories,
    groups: GroupTransfers,
) -> Dispatcher:
    """Create the handlers. Those that serve other nodes also register with ``context.rpc``."""
    get, write = GetHandler(context, transfers), WriteHandler(context, transfers)
    dispatcher = Dispatcher(context.spawn)
    dispatcher.route(local.Get, get.handle)
    dispatcher.route(local.GetTree, DirectoryHandler(directories).handle)
    dispatcher.route(local.HoldDirectory, get.hold_directory)
    dispatcher.route(local.Release, get.release)
    dispatcher.route(local.Detach, lambda connection, *_: connection.detach())
    dispatcher.route(local.FellBack, context.outcomes.reported)
    dispatcher.route(local.CheckMounts, MountProbes(context).handle)
    dispatcher.route(local.LookUp, lambda *request: Lookup(context, groups, *request).start())
    dispatcher.route(local.StatusOf, status.handle)
    dispatcher.route(local.WriteSlot, write.request_slot)
    dispatcher.route(local.SlotHeard, write.acknowledge_slot)
    dispatcher.route_async(local.OfferReplica, write.add_replica)
    dispatcher.route_async(local.NoteResults, write.note_results)
    dispatcher.route_async(local.AboutCache, CacheHandler(context, transfers, maintenance).handle)
    dispatcher.route_async(local.AboutViews, partial(answer_view_request, context))
    dispatcher.route_async(local.ListViews, partial(list_views, context))
    dispatcher.route_async(local.AboutPlaces, LocateHandler(context).handle)
    dispatcher.route_async(local.SpaceAt, partial(answer_space, context))
    admin = AdminHandler(context, transfers, maintenance, serves_users=status.is_permanent)
    dispatcher.route_async(local.AskNodes, admin.handle)
    prefetch = PrefetchHandler(context, transfers, directories)
    dispatcher.route_async(local.PrefetchTo, prefetch.handle)
    extractions = ExtractionHandler(context)
    dispatcher.route_async(local.OpenExtraction, extractions.open)
    dispatcher.route_async(local.GrowExtraction, extractions.grow)
    dispatcher.route_async(local.CommitExtraction, extractions.commit)
    return dispatcher


def redirect_waiting_clients(server: LocalServer) -> None:
    """At shutdown: make clients retry with the next daemon, or else use the original path."""
    for connection in list(server.connections):
        if isinstance(connection.request, local.AboutFiles):
            reason = "the daemon is being stopped"
            connection.finish(local.Original(reason, True, ReasonCode.DAEMON_FAILED))
