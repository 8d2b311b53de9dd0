"""Handles ``status``: builds this node's status document and adds the tracker's."""

from __future__ import annotations

import os
from typing import Any

import msgspec

from swarmcache.directories.daemon.directory_downloads import ActiveRequest
from swarmcache.disk import together
from swarmcache.engine.daemon.context import Context
from swarmcache.engine.daemon.local.ipc import LocalConnection, is_admin
from swarmcache.engine.daemon.progress import waiting_for
from swarmcache.engine.daemon.transfers.files import FileTransfers
from swarmcache.engine.daemon.upkeep.maintenance import Maintenance
from swarmcache.engine.logic.eviction_figures import describe_evictions
from swarmcache.engine.logic.node.fetching import Fetching
from swarmcache.engine.net.chunk_server import ChunkServer
from swarmcache.engine.wire import status as doc
from swarmcache.engine.wire.local import Failed, NodeStatus, StatusOf, encode_answer
from swarmcache.engine.wire.snapshot import is_of_a_directory
from swarmcache.errors import LocalError
from swarmcache.membership.tracker_session import TrackerClient
from swarmcache.system.clock import now_s
from swarmcache.tools.logic.members import member_fields
from swarmcache.values.usage import by_reason, by_user


class StatusHandler:
    """Answers ``status`` requests.

    Concurrent requests share one tracker query, and one encoding per set of visible paths.
    """

    def __init__(
        self,
        context: Context,
        transfers: FileTransfers,
        maintenance: Maintenance,
        tracker: TrackerClient,
        chunk_server: ChunkServer,
        settings: doc.RunningSettings | None = None,
    ) -> None:
        self._settings = settings
        self._context = context
        self._transfers = transfers
        self._maintenance = maintenance
        self._tracker = tracker
        self._chunk_server = chunk_server
        self._waiting: list[LocalConnection] = []
        self._must_measure = False  # for one of those
        self._shortage: doc.Shortage | None = None  # as of the last request

    @property
    def is_permanent(self) -> bool:
        """Whether this is a permanent daemon. That of a job reports no settings."""
        return self._settings is not None

    def handle(self, connection: LocalConnection, request: StatusOf, _fds: list[int]) -> None:
        self._must_measure |= request.measure
        self._waiting.append(connection)
        if len(self._waiting) == 1:
            self._context.spawn(self._reply_to_all())

    async def _reply_to_all(self) -> None:
        """Build the status once, and send each waiting client the part that it may see."""
        context = self._context
        answer: NodeStatus | Failed = Failed("internal error")
        cluster, reason = await context.pending.cluster_status()
        try:
            self._maintenance.directories = await context.on_all_disks(
                context.cache.directories, pool=context.threads.query
            )
            members = member_fields(context.gossip.known(), now_s()) if context.gossip else None
            if self._must_measure:
                await self._maintenance.usage.current()
            self._shortage = await self._maintenance.shortages.current()
            answer = NodeStatus(
                dict(self.node_status()),
                None if cluster is None else dict(cluster),
                reason,
                None if members is None else [dict(member) for member in members],
            )
        except LocalError as error:
            answer = Failed(str(error))
        finally:
            encoded: dict[str | None, bytes] = {}
            connections, self._waiting, self._must_measure = self._waiting, [], False
            for connection in connections:
                owner = self._visible_owner(connection)
                if owner not in encoded:
                    encoded[owner] = encode_answer(self._redact(answer, owner))
                connection.finish_encoded(encoded[owner])

    def _visible_owner(self, connection: LocalConnection) -> str | None:
        """The user whose paths and usage a client may see: None for all users, "" for none."""
        if is_admin(connection.user):
            return None
        users = {each.interest.user for each in self._context.state.running_downloads()}
        users |= {download.user for download in self._context.directory_downloads.distinct()}
        users |= {user for user, _ in self._maintenance.usage.latest}
        users |= {process.user for process in self._context.process_reader.stuck()}
        return connection.user.name if connection.user.name in users else ""

    def _redact(self, answer: NodeStatus | Failed, owner: str | None) -> NodeStatus | Failed:
        """Hide other users' paths, usage and processes, and the settings, from a plain user."""
        if owner is None or isinstance(answer, Failed):
            return answer
        node = answer.node | {"downloads": self._downloads(owner), "settings": None}
        node["directory_downloads"] = self._directory_downloads(owner)
        node["usage_by_user"] = {
            user: usage for user, usage in node["usage_by_user"].items() if user == owner
        }
        node["stuck_processes"] = self._stuck_processes(owner)
        if node["shortage"]:
            node["shortage"] = node["shortage"] | {"users": ""}
        return NodeStatus(
            node, _without_site_reasons(answer.cluster), answer.reason, answer.members
        )

    def node_status(self) -> doc.Node:
        """This node's status, with the disks as last measured."""
        context, directories = self._context, self._maintenance.directories
        usage = self._maintenance.usage.latest
        return {
            "address": context.address.node,
            "data_port": context.address.data_port,
            "name": context.address.name,
            "running_s": round(now_s() - context.started_s, 3),
            **self._tracker.status(),
            "received_bytes": dict(context.traffic.received_bytes),
            "read_bytes": context.traffic.read_bytes,
            "uploaded_bytes": context.traffic.uploaded_bytes,
            "hit_bytes": context.state.session.hit_bytes,
            "fallbacks": context.state.session.fallbacks.copy(),
            "recent_fallbacks": context.state.session.recent_fallbacks.counts(now_s()),
            "evictions": describe_evictions(context.cache.hooks.evictions.totals),
            "shortage": self._shortage,
            "get_durations": context.outcomes.durations(),
            "uploads": self._chunk_server.uploads,
            "syncing": self._transfers.syncing,
            "totals": msgspec.to_builtins(context.state.session.totals()),
            "peers": [
                {"node": node, "connected": connected, "distrusted": distrusted}
                for node, connected, distrusted in context.state.torrents.partners(now_s())
            ],
            "downloads": self._downloads(None),
            "directory_downloads": self._directory_downloads(None),
            "hung": msgspec.to_builtins(context.state.session.hung_mounts(now_s())),
            "stuck_processes": self._stuck_processes(None),
            "key_tags": context.keyring.tags(),
            "encryption": context.keyring.encryption,
            "connections": dict(context.keyring.connections),
            "gossip": None if context.gossip is None else context.gossip.status(),
            "disk": msgspec.to_builtins(together(directories)),
            "usage": by_reason(usage),
            "usage_by_user": by_user(usage),
            "directories": msgspec.to_builtins(directories),
            "permanent": self.is_permanent,
            "settings": self._settings,
        }

    def _stuck_processes(self, owner: str | None) -> list[doc.StuckProcess]:
        return [
            {
                "pid": process.pid,
                "user": process.user,
                "program": process.program,
                "stuck_s": round(now_s() - process.since_s, 3),
            }
            for process in self._context.process_reader.stuck()
            if owner in (None, process.user)
        ]

    def _downloads(self, owner: str | None) -> list[doc.Download]:
        return [self._download(each, owner) for each in self._context.state.running_downloads()]

    def _download(self, fetching: Fetching, owner: str | None) -> doc.Download:
        """Describe a download. Its path is shown only if ``owner`` is None or its user."""
        download = fetching.download
        path = fetching.version.path if owner in (None, fetching.interest.user) else b""
        return {
            "version_id": fetching.version.version_id.hex(),
            "path": _text(path),
            "size_bytes": fetching.version.size_bytes,
            "done_bytes": done_bytes(fetching),
            "from_peers_bytes": 0 if download is None else download.from_peers_bytes,
            "from_file_server_bytes": 0 if download is None else download.from_file_server_bytes,
            "waiting_for": waiting_for(self._context.state, fetching),
        }

    def _directory_downloads(self, owner: str | None) -> list[doc.DirectoryDownload]:
        running = self._context.directory_downloads.distinct()
        return [self._directory_download(each, owner) for each in running]

    def _directory_download(
        self, directory: ActiveRequest, owner: str | None
    ) -> doc.DirectoryDownload:
        """Sum up a directory's progress: its packs, and its finished and running large files."""
        state, packs, arrived = self._context.state, directory.request.progress, directory.arrived
        parts = list(filter(directory.includes, state.running_downloads()))
        large = [
            self._download(part, None) for part in parts if not is_of_a_directory(part.version)
        ]
        blocked = [waiting_for(state, part) for part in parts]
        if directory.request.waits_for_scan:
            blocked = ["the scan"]
        total: doc.DirectoryDownload = {
            "path": _text(directory.root if owner in (None, directory.user) else b""),
            "files": packs.files,
            "size_bytes": packs.size_bytes,
            "done_bytes": packs.present_bytes + arrived.done_bytes,
            "from_peers_bytes": packs.from_peers_bytes + arrived.from_peers_bytes,
            "from_file_server_bytes": packs.from_file_server_bytes + arrived.from_file_server_bytes,
            "waiting_for": blocked[0] if blocked and all(blocked) else "",
            "version_ids": [part.version.version_id.hex() for part in parts],
        }
        total["done_bytes"] += packs.from_peers_bytes + packs.from_file_server_bytes
        for key in ("done_bytes", "from_peers_bytes", "from_file_server_bytes"):
            total[key] += sum(file[key] for file in large)
        return total


def _without_site_reasons(cluster: dict[str, Any] | None) -> dict[str, Any] | None:
    """Hide why nodes lack a listed path, since a reason may name a file below it."""
    if not cluster or not cluster.get("site"):
        return cluster
    site = [
        path | {"others": [node | {"reason": ""} for node in path["others"]]}
        for path in cluster["site"]
    ]
    return cluster | {"site": site}


def _text(path: bytes) -> str:
    """A path as valid Unicode; undecodable bytes are replaced."""
    return os.fsdecode(path).encode(errors="replace").decode()


def done_bytes(fetching: Fetching | None) -> int:
    """How much of a download has arrived."""
    download = None if fetching is None else fetching.download
    return 0 if download is None else download.layout.mask_bytes(download.held)
