"""A *target* of ``prefetch``: gets the files and directories that a node asks it to hold.

For another node, a target has no proof of access. It therefore fetches from peers only and links
the replica for no user; a later ``get`` supplies the proof and is a hit. It evicts as for any other
file. If the caller disconnects, the download continues as long as it makes progress.

A node that has a small file in one of the user's directories needs no replica of it.

The small files of a directory are the user's own on every node, so they are unpacked at once. The
large files come as ordinary replicas, and are linked when the user's ``get`` here proves that they
may be read.
"""

from __future__ import annotations

import asyncio
import time

from swarmcache.chunks import FileVersion
from swarmcache.directories.daemon.driver import Directories, RequestDriver, RequestedDirectory
from swarmcache.directories.logic.events import Scanned
from swarmcache.directories.logic.request import DirectoryRequest, Goal
from swarmcache.engine.daemon.context import Context
from swarmcache.engine.daemon.credentials import ClientFile
from swarmcache.engine.daemon.sources.examiner import SourceFile
from swarmcache.engine.daemon.transfers.files import FileTransfers
from swarmcache.engine.layout.user_tree import User
from swarmcache.engine.logic.node.events import AnswerOriginal
from swarmcache.engine.net.rpc import Channel
from swarmcache.engine.wire.control import (
    PLACED_AT_ONCE_MAX,
    Message,
    NotPlaced,
    PlacedTree,
    PlaceReplica,
    Placing,
    ReplicaPlaced,
    decode_to_placed,
)
from swarmcache.engine.wire.snapshot import (
    PACKED_FILE_MAX_BYTES,
    SNAPSHOT_MAX_BYTES,
    DirectorySource,
    Snapshot,
)
from swarmcache.errors import BadMessage, LocalError, NoSpace, NotCached, SourceChanged
from swarmcache.system.clock import now_s
from swarmcache.tools.status.handler import done_bytes
from swarmcache.values.ids import VersionId
from swarmcache.values.path_expansion import user_name

PROGRESS_S = 1.0


class Target:
    """Gets replicas onto this node, for its own ``prefetch`` and for the RPC of another."""

    def __init__(self, context: Context, transfers: FileTransfers, placer: DirectoryPlacer) -> None:
        self._context = context
        self._cache = context.cache
        self._transfers = transfers
        self._placer = placer
        context.rpc.serve("prefetch", decode_to_placed, self._serve)

    async def obtain(
        self,
        source: SourceFile,
        user_name: str,
        chunk_size_bytes: int,
        reader: tuple[User, ClientFile] | None = None,
    ) -> bool:
        """Get a replica onto this node; True if it was already here. Raises LocalError."""
        context, version = self._context, source.version
        if await context.on_disk(self._renew_adopted, version):
            version_id, was_here = version.without_identity.version_id, True
        else:
            version_id = version.version_id
            was_here = await self._renew_or_fetch(source, user_name, chunk_size_bytes, reader)
        await context.on_disk(self._cache.note_prefetched, version_id, user_name)
        return was_here

    async def _renew_or_fetch(
        self,
        source: SourceFile,
        user_name: str,
        chunk_size_bytes: int,
        reader: tuple[User, ClientFile] | None,
    ) -> bool:
        context, version_id = self._context, source.version.version_id
        retry = True
        while retry:
            was_fetching = context.state.fetching(version_id) is not None
            if await context.on_disk(self._cache.renew, version_id):
                return True
            # A download that ended during the lookup would never notify this request.
            retry = was_fetching and context.state.fetching(version_id) is None
        self._cache.disks.hold(version_id)
        try:
            reply = await context.pending.ask(
                lambda number: self._transfers.want(
                    number, source, user_name, chunk_size_bytes, reader
                )
            )
        finally:
            self._cache.disks.release(version_id)
        if isinstance(reply, AnswerOriginal):
            raise NotCached(reply.reason)
        return False

    async def is_in_directory(self, version: FileVersion, user_name: str) -> bool:
        """Whether a cached directory of the user has a file; counts as a use. Raises LocalError."""
        renew = self._cache.trees.renew_file
        return is_small(version) and await self._context.on_disk(renew, version, user_name)

    def _renew_adopted(self, version: FileVersion) -> bool:
        """Renew a copy of the first release, if it is valid without a check of the source."""
        old_id = version.without_identity.version_id
        found = self._cache.adoption(old_id)
        if found is None:
            return False
        valid = version.untouched if found[1] is None else found[1] == version.version_id
        return valid and self._cache.renew(old_id)

    # --- the RPC --------------------------------------------------------------------------------

    async def _serve(self, channel: Channel[PlaceReplica]) -> None:
        """Accept another node's requests to fetch files, each in a task of its own."""
        tasks: set[asyncio.Task[None]] = set()
        try:
            while True:
                wanted = await channel.receive()
                if len(tasks) >= PLACED_AT_ONCE_MAX:
                    raise BadMessage("too many files at once")
                task = self._context.spawn(self._place(channel, wanted))
                tasks.add(task)
                task.add_done_callback(tasks.discard)
        finally:
            for task in tasks:
                task.cancel()

    async def _place(self, channel: Channel[PlaceReplica], wanted: PlaceReplica) -> None:
        """Get one file or directory for the calling node, and always send it the result."""
        self._context.note_prefetch(wanted.path if wanted.tree is None else wanted.tree.root)

        version = FileVersion(
            wanted.path,
            wanted.size_bytes,
            wanted.mtime_ns,
            wanted.origin,
            executable=wanted.executable,
            data_bytes=wanted.data_bytes,
        )
        version_id = version.version_id
        answer: Message = NotPlaced(version_id, "the daemon is being stopped")
        try:
            hit = wanted.tree is None and await self.is_in_directory(version, wanted.user)
            hit = hit or await self._fetch(channel, wanted, version)
            answer = ReplicaPlaced(version_id, hit)
        except LocalError as error:
            answer = NotPlaced(version_id, str(error)[:1024], isinstance(error, NoSpace))
            if isinstance(error, SourceChanged):
                answer.outdated = True
        except Exception as error:
            answer = NotPlaced(version_id, f"internal error: {error}"[:1024])
            raise
        finally:
            channel.send(answer)

    async def _fetch(
        self, channel: Channel[PlaceReplica], wanted: PlaceReplica, version: FileVersion
    ) -> bool:
        """Fetch a file or directory from peers, and report the progress to the caller.

        Returns whether it was here already. Raises LocalError.
        """
        progress = self._context.spawn(self._send_progress(channel, version.version_id))
        try:
            if wanted.tree is not None:
                return await self._placer.place(version, wanted.tree, wanted.file_server)
            source = SourceFile(version, wanted.file_server)
            was_here = await self.obtain(source, wanted.user, wanted.chunk_size_bytes)
            await self._context.on_disk(self._cache.trees.hold_prefetched, version)
            return was_here
        finally:
            progress.cancel()

    async def _send_progress(self, channel: Channel[PlaceReplica], version_id: VersionId) -> None:
        while True:
            fetched_bytes = done_bytes(self._context.state.fetching(version_id))
            channel.send(Placing(version_id, self._placer.done_bytes(version_id) or fetched_bytes))
            await asyncio.sleep(PROGRESS_S)


class DirectoryPlacer:
    """Both ends of a directory's prefetch: the sender calls ``offer``, each target ``place``."""

    def __init__(self, shared: Directories) -> None:
        self._shared = shared
        self._context = shared.context
        self._store = shared.context.cache.trees
        self._running: dict[bytes, DirectoryRequest] = {}  # by the version id of the snapshot

    def done_bytes(self, version_id: VersionId) -> int:
        """The bytes that peers have sent so far for the directory with this snapshot."""
        request = self._running.get(version_id)
        return 0 if request is None else request.progress.from_peers_bytes

    def offer(
        self, source: DirectorySource, user: User
    ) -> tuple[FileVersion, PlacedTree, int] | None:
        """The snapshot of the user's copy, the request for other nodes, and the bytes in its packs.

        None unless this node can send all packs. Blocks. Raises LocalError.
        """
        stored = self._store.snapshot_of(source, user)
        if stored is None:
            return None
        snapshot = Snapshot(stored[0])
        version = source.snapshot_version(snapshot.digest, len(snapshot.data))
        packs = [
            source.pack_version(segment) for segment in snapshot.segments if segment.pack_bytes
        ]
        if not all(self._context.cache.renew(file.version_id) for file in (version, *packs)):
            return None

        age_s = max(0.0, time.time() - stored[1])
        tree = PlacedTree(
            source.root, user.uid, source.identity, snapshot.digest, age_s, source.groups
        )
        return version, tree, sum(pack.size_bytes for pack in packs)

    async def place(self, version: FileVersion, tree: PlacedTree, file_server: str) -> bool:
        """Fetch and unpack the small files of an offered directory.

        Returns whether the small files were here already. Raises LocalError.
        """
        scanned = Scanned(tree.digest, version.size_bytes, now_s() - tree.age_s)
        source = DirectorySource(tree.root, tree.uid, "", tree.identity, groups=tree.groups)
        expected = source.snapshot_version(tree.digest, version.size_bytes)
        if version != expected or version.size_bytes > SNAPSHOT_MAX_BYTES:
            raise NotCached("the request does not name a snapshot of this directory")

        user = User(tree.uid, await self._context.on_disk(user_name, tree.uid))
        subject = RequestedDirectory(
            source, user, file_server, self._store.writable_of(source, user)
        )
        driver = RequestDriver(self._shared, subject, Goal(now_s(), offered=scanned))
        self._running[version.version_id] = driver.machine
        try:
            await driver.run()
        except BadMessage as error:
            raise NotCached(str(error)) from error
        finally:
            self._running.pop(version.version_id, None)
        return driver.machine.totals.hit


def is_small(version: FileVersion) -> bool:
    return version.size_bytes <= PACKED_FILE_MAX_BYTES
