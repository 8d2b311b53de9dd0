"""Builds the copy of a directory that a user has prefetched from another node.

The small files are the user's own on every node, so they are unpacked at once. The large files come
as ordinary replicas, and are linked when the user's ``get`` here proves that they may be read.
"""

from __future__ import annotations

import time

from swarmcache.chunks import FileVersion
from swarmcache.directories.daemon.driver import Directories, RequestDriver, Subject
from swarmcache.directories.logic.events import Scanned
from swarmcache.directories.logic.request import DirectoryRequest, Goal
from swarmcache.engine.layout.user_tree import User
from swarmcache.engine.wire.control import PlacedTree
from swarmcache.engine.wire.snapshot import SNAPSHOT_MAX_BYTES, DirectorySource, Snapshot
from swarmcache.errors import BadMessage, NotCached
from swarmcache.system.clock import now_s
from swarmcache.values.ids import VersionId
from swarmcache.values.path_expansion import user_name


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
        subject = Subject(source, user, file_server, self._store.writable_of(source, user))
        driver = RequestDriver(self._shared, subject, Goal(now_s(), offered=scanned))
        self._running[version.version_id] = driver.machine
        try:
            await driver.run()
        except BadMessage as error:
            raise NotCached(str(error)) from error
        finally:
            self._running.pop(version.version_id, None)
        return driver.machine.totals.hit
