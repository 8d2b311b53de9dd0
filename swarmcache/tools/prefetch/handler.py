"""Handles ``prefetch``: puts replicas on nodes before a client there asks for them.

The client's file descriptors prove access, and this node reads through them if no node has the file
yet. ``logic/placement.py`` chooses the target nodes, each of which gets one RPC. ``target.py`` has
their side.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import Sequence
from functools import partial

from msgspec import Struct, field

from swarmcache.chunks import choose_chunk_size
from swarmcache.directories.daemon.driver import Directories
from swarmcache.engine.daemon.context import Context
from swarmcache.engine.daemon.credentials import ClientFile
from swarmcache.engine.daemon.local.dispatch import cancel_on_disconnect
from swarmcache.engine.daemon.local.ipc import LocalConnection
from swarmcache.engine.daemon.sources.examiner import SourceFile
from swarmcache.engine.daemon.transfers.files import FileTransfers
from swarmcache.engine.layout.user_tree import User
from swarmcache.engine.wire.control import (
    LOCATED_NODES_MAX,
    NotPlaced,
    PlacedTree,
    PlaceReplica,
    Placing,
    ReplicaPlaced,
    decode_from_placed,
)
from swarmcache.engine.wire.local import NodeSilent, Notice, Placed, PrefetchTo, Transferred
from swarmcache.errors import BadMessage, LocalError, SwarmcacheError
from swarmcache.system.clock import now_s
from swarmcache.tools.logic.members import known_nodes
from swarmcache.tools.logic.placement import KnownNode, Placement, nodes_of_status, rank
from swarmcache.tools.prefetch.target import DirectoryPlacer, Target, is_small
from swarmcache.tools.status.handler import done_bytes
from swarmcache.values.ids import VersionId

log = logging.getLogger(__name__)

# Concurrent RPCs per request. Further nodes wait until one has finished.
CALLS_MAX = 256
EXAMINED_AT_ONCE_MAX = 4  # per request, because ``get`` needs the same threads
# A target reports its progress every second.
SILENCE_MAX_S = 30.0
PROGRESS_S = 0.5
# By this time after its start, a node has long learnt of all others by gossip.
SETTLED_S = 60.0


class WantedFile(Struct):
    """A file to prefetch. ``number`` is its index in the client's request.

    ``needs_read``: no other node is known to hold it. ``done_bytes``: the progress, by node.
    ``fetched``: another node has begun to fetch it.
    """

    number: int
    source: SourceFile
    file: ClientFile
    chunk_size_bytes: int
    needs_read: bool = True
    done_bytes: Counter[str] = field(default_factory=Counter)
    tree: PlacedTree | None = None  # ``source`` is the snapshot of this directory
    pack_bytes: int = 0
    fetched: asyncio.Event = field(default_factory=asyncio.Event)

    @property
    def size_bytes(self) -> int:
        return self.source.version.size_bytes + self.pack_bytes


class PrefetchHandler:
    """Handles the local request. Its ``Target`` serves those of other nodes."""

    def __init__(
        self, context: Context, transfers: FileTransfers, directories: Directories
    ) -> None:
        self._context = context
        self._placer = DirectoryPlacer(directories)
        self._target = Target(context, transfers, self._placer)

    async def handle(
        self, connection: LocalConnection, request: PrefetchTo, fds: list[int]
    ) -> None:
        files = [connection.share(fd) for fd in fds]
        try:
            examine = self._examine_trees if request.directories else self._examine
            wanted = await examine(connection, files)
            cancel_on_disconnect(connection)
            if wanted:
                await Prefetch(self._context, self._target, connection, request, wanted).run()
        finally:
            for file in files:
                file.release()

    async def _examine(
        self, connection: LocalConnection, files: Sequence[ClientFile]
    ) -> list[WantedFile]:
        """The files that can be prefetched. The client gets the reason for each of the others."""
        threads = asyncio.Semaphore(EXAMINED_AT_ONCE_MAX)

        async def source_or_reason(file: ClientFile) -> SourceFile | str:
            try:
                async with threads:
                    source = await self._context.examine(connection, file.fd)
            except SwarmcacheError as error:
                return str(error)

            if not source.version.shared:
                return "it is on a file system that only this machine sees"
            return source

        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(source_or_reason(file)) for file in files]

        wanted: dict[VersionId, WantedFile] = {}
        for number, file in enumerate(files):
            source = tasks[number].result()
            if isinstance(source, str):
                connection.send(Placed(number, reason=source))
                continue

            self._context.note_prefetch(source.version.path)
            size_bytes = source.version.size_bytes
            chunk_size_bytes = self._context.chunk_size_bytes(size_bytes)
            wanted.setdefault(
                source.version.version_id, WantedFile(number, source, file, chunk_size_bytes)
            )
        return list(wanted.values())

    async def _examine_trees(
        self, connection: LocalConnection, files: Sequence[ClientFile]
    ) -> list[WantedFile]:
        """The directories that can be prefetched whole.

        The client sends the others file by file.
        """
        context, user = self._context, connection.user
        wanted: list[WantedFile] = []
        for number, file in enumerate(files):
            examine = partial(context.examiner.examine_directory, file.fd, user.uid)
            directory = await context.on_source(user.uid, file.fd, examine, connection.credentials)
            context.note_prefetch(directory.source.root)

            offer = None
            if not directory.source.home:
                offer = await context.threads.directories.run(
                    user.uid, None, self._placer.offer, directory.source, user
                )
            if offer is None:
                connection.send(Placed(number, per_file=True))
                continue
            version, tree, pack_bytes = offer
            source = SourceFile(version, directory.file_server)
            chunk_size_bytes = choose_chunk_size(version.size_bytes)
            wanted.append(
                WantedFile(number, source, file, chunk_size_bytes, tree=tree, pack_bytes=pack_bytes)
            )
        return wanted


class Prefetch:
    """One request, from choosing the nodes until all of them have replied."""

    def __init__(
        self,
        context: Context,
        here: Target,
        connection: LocalConnection,
        request: PrefetchTo,
        files: Sequence[WantedFile],
    ) -> None:
        self._context = context
        self._here = here
        self._connection = connection
        self._request = request
        self._files = {file.source.version.version_id: file for file in files}
        self._own = context.address.node
        self._names: dict[str, str] = {}
        self._calls = asyncio.Semaphore(CALLS_MAX)
        self._copies = 0
        self._unreadable: dict[int, str] = {}  # by file: why this node's read failed

    async def run(self) -> None:
        """Choose the nodes and prefetch to them, until the client has the result for each."""
        nodes, reason = await self._known_nodes()
        if reason:
            self._connection.send(Notice(f"the list of nodes may be incomplete: {reason}"))
        if all(peer.node != self._own for peer in nodes):
            nodes.append(KnownNode(self._own, self._context.address.name))
        self._names = {peer.node: peer.name for peer in nodes}

        held = await self._holders()
        ranked = self._rank(nodes, held)
        placement = Placement([peer.node for peer in ranked], self._request.copies)
        self._copies = min(len(ranked), self._request.copies or len(ranked))

        helpers = [self._context.spawn(self._send_progress())]
        helpers += [
            self._context.spawn(self._read_for_others(file))
            for file in self._files.values()
            if file.needs_read and ranked and file.tree is None
        ]
        try:
            async with asyncio.TaskGroup() as group:

                async def prefetch_to(node: str) -> None:
                    async with self._calls:
                        succeeded = await self._prefetch_to(node)
                    begin(placement.ended(node, succeeded=succeeded))
                    await self._connection.drained()

                def begin(nodes: Sequence[str]) -> None:
                    for node in nodes:
                        group.create_task(prefetch_to(node))

                begin(placement.more())
        finally:
            for task in helpers:
                task.cancel()
            placement.check()

    # --- choosing the nodes -----------------------------------------------------------------------

    async def _known_nodes(self) -> tuple[list[KnownNode], str]:
        """All known nodes, and why the list may be incomplete.

        The tracker is queried too if gossip is off, is still converging, or lacks a named node.
        """
        context = self._context
        nodes = [] if context.gossip is None else known_nodes(context.gossip.known())
        known = {name for node in nodes for name in (node.node, node.name)}
        settled = context.gossip is not None and now_s() - context.started_s > SETTLED_S
        if settled and known.issuperset(self._request.nodes):
            return nodes, ""
        cluster, reason = await context.pending.cluster_status()
        nodes += [node for node in nodes_of_status(cluster or {}) if node.node not in known]
        return nodes, reason

    async def _holders(self) -> Counter[str]:
        """How many of the files each node holds, according to the tracker.

        A file counts in a directory too, if this node has that directory and so knows its pack.
        """
        context, user = self._context, self._connection.user
        nodes: dict[VersionId, set[str]] = {version_id: set() for version_id in self._files}
        holders, _ = await context.pending.holders(list(self._files), LOCATED_NODES_MAX)
        for (version_id, file), known in zip(self._files.items(), holders or [], strict=False):
            file.needs_read = not known.count
            nodes[version_id].update(address.node for address in known.nodes)

        packs: dict[VersionId, VersionId] = {}
        for version_id, file in self._files.items():
            version = file.source.version
            try:
                if await context.on_disk(context.cache.renew, version_id):
                    nodes[version_id].add(self._own)
                elif await self._here.is_in_directory(version, user.name):
                    nodes[version_id].add(self._own)
                    if pack_id := await context.on_disk(context.cache.trees.pack_of, version, user):
                        packs[version_id] = pack_id
            except LocalError as error:
                log.info("cannot look for a replica here: %s", error)
        if packs:
            holders, _ = await context.pending.holders(list(packs.values()), LOCATED_NODES_MAX)
            for version_id, known in zip(packs, holders or [], strict=False):
                nodes[version_id].update(address.node for address in known.nodes)
        return Counter(node for of_file in nodes.values() for node in of_file)

    def _rank(self, nodes: Sequence[KnownNode], held: Counter[str]) -> list[KnownNode]:
        """The candidates, best first.

        The client learns why a node was excluded, unless enough other nodes remain.
        """
        request = self._request
        if request.copies is None and request.nodes:
            named = set(request.nodes)
            known = {name for node in nodes for name in (node.node, node.name)}
            for name in dict.fromkeys(request.nodes):
                if name not in known:
                    self._connection.send(NodeSilent(name, "no node of this name is known"))
            nodes = [node for node in nodes if {node.node, node.name} & named]

        total_bytes = sum(
            file.source.version.stored_bytes + file.pack_bytes for file in self._files.values()
        )
        nodes = [
            node if held[node.node] == len(self._files) else node.lacking_room(total_bytes)
            for node in nodes
        ]
        ranked = rank(nodes, request.nodes, held)
        if request.copies is None or len(ranked) < request.copies:
            for node in nodes:
                if node.trouble:
                    self._connection.send(NodeSilent(node.node, node.trouble))
        return ranked

    # --- one node -------------------------------------------------------------------------------

    async def _prefetch_to(self, node: str) -> bool:
        """Prefetch to one node and report each file's result; True if the node now has all."""
        if node == self._own:
            async with asyncio.TaskGroup() as group:
                tasks = [
                    group.create_task(self._prefetch_here(file)) for file in self._files.values()
                ]
            return all(task.result() for task in tasks)
        try:
            return await self._call(node)
        except SwarmcacheError as error:
            self._connection.send(NodeSilent(node, str(error)))
            return False

    async def _prefetch_here(self, file: WantedFile) -> bool:
        version, user = file.source.version, self._connection.user
        try:
            hit = file.tree is not None or await self._here.is_in_directory(version, user.name)
            hit = hit or await self._obtain(file)
        except LocalError as error:
            self._report(file, self._own, reason=str(error))
            return False
        self._report(file, self._own, hit=hit)
        return True

    async def _obtain(self, file: WantedFile) -> bool:
        """Get a file onto this node, lending the client's descriptor; True if it was here.

        Raises LocalError.
        """
        user = self._connection.user
        reader: tuple[User, ClientFile] = (user, file.file)
        return await self._here.obtain(file.source, user.name, file.chunk_size_bytes, reader)

    async def _read_for_others(self, file: WantedFile) -> None:
        """Seed the torrent: no other node holds the file or has a descriptor to read it."""
        if is_small(file.source.version):
            await file.fetched.wait()  # every target may have it in a cached directory
        try:
            await self._obtain(file)
        except LocalError as error:
            self._unreadable[file.number] = str(error)

    async def _call(self, node: str) -> bool:
        """Have another node fetch the files; True if it got all. Raises RemoteError."""
        waiting = dict(self._files)
        succeeded = True
        async with self._context.rpc.call(node, "prefetch", decode_from_placed) as channel:
            for wanted in self._files.values():
                channel.send(self._message(wanted))
            while waiting:
                message = await channel.receive(SILENCE_MAX_S)
                if message.version_id not in self._files:
                    raise BadMessage("a reply about a file that was not requested")
                if (file := waiting.get(message.version_id)) is None:
                    continue  # late progress
                match message:
                    case Placing():
                        file.fetched.set()
                        file.done_bytes[node] = min(message.done_bytes, file.size_bytes)
                    case NotPlaced() if file.tree and _needs_single_files(message):
                        del waiting[message.version_id]
                        self._connection.send(Placed(file.number, node, per_file=True))
                    case ReplicaPlaced(hit=hit):
                        self._report(waiting.pop(message.version_id), node, hit=hit)
                    case NotPlaced(reason=reason):
                        self._report(waiting.pop(message.version_id), node, reason=reason)
                        succeeded = False
        return succeeded

    def _message(self, file: WantedFile) -> PlaceReplica:
        version = file.source.version
        return PlaceReplica(
            version.path,
            version.size_bytes,
            version.mtime_ns,
            file.source.file_server,
            self._connection.user.name,
            file.chunk_size_bytes,
            version.origin,
            version.executable,
            version.data_bytes,
            file.tree,
        )

    def _report(self, file: WantedFile, node: str, *, hit: bool = False, reason: str = "") -> None:
        """Tell the client a file's result on one node. A ``reason`` means that it failed."""
        file.done_bytes[node] = 0 if reason else file.size_bytes
        unreadable = self._unreadable.get(file.number)
        if reason and unreadable and node != self._own:
            reason += f"; this node cannot read the file for others: {unreadable}"
        name = self._names.get(node, node)
        self._connection.send(Placed(file.number, node, name, hit, reason))

    async def _send_progress(self) -> None:
        total_bytes = self._copies * sum(file.size_bytes for file in self._files.values())
        while True:
            for version_id, file in self._files.items():
                here_bytes = done_bytes(self._context.state.fetching(version_id))
                if here_bytes:
                    file.done_bytes[self._own] = here_bytes
            sum_bytes = sum(file.done_bytes.total() for file in self._files.values())
            self._connection.send(Transferred(min(sum_bytes, total_bytes), total_bytes))
            await asyncio.sleep(PROGRESS_S)


def _needs_single_files(answer: NotPlaced) -> bool:
    """Whether a node that has not taken a directory whole may take its files one by one."""
    return not answer.no_space and answer.outdated is not True
