"""Gets the permit with which one request may link to the files of site copies.

A *permit* lists the segments whose files the user has been shown to be allowed to read.

To the tracker, a check of access is a scan: it lets one node do it, and names the result to the
others. The permit then travels like a snapshot.

A request that gets no permit reads the files itself, so no error here ends it.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Callable
from contextlib import ExitStack

from blake3 import blake3

from swarmcache.chunks import FileVersion
from swarmcache.directories.daemon.access_check import AccessCheck
from swarmcache.directories.daemon.slot import DaemonSlot
from swarmcache.directories.daemon.snapshots import SnapshotTransfers
from swarmcache.directories.logic import site
from swarmcache.directories.logic.events import PermitSettled, ScanRightGranted
from swarmcache.directories.store.building.site_files import SiteFiles
from swarmcache.engine.daemon.context import Context
from swarmcache.engine.daemon.credentials import Credentials
from swarmcache.engine.wire.control import SnapshotId
from swarmcache.engine.wire.snapshot import DirectorySource
from swarmcache.errors import SwarmcacheError
from swarmcache.values.ids import Digest

log = logging.getLogger(__name__)


class PermitSearch:
    """The search for one permit. The result goes to ``files``. Call ``close`` after the build.

    ``scan_request``: the number of the request to the tracker that was granted the scan right.
    """

    def __init__(
        self,
        context: Context,
        snapshots: SnapshotTransfers,
        files: SiteFiles,
        source: DirectorySource,
        file_server: str,
        user: str,
    ) -> None:
        self.files = files
        self.scan_request = 0
        self._context = context
        self._snapshots = snapshots
        self._source = source
        self._file_server = file_server
        self._user = user
        self._indexes = list(files.offered)
        packs = map(source.pack_version, files.offered.values())
        self._key = site.permit_key([pack.version_id for pack in packs])

        self._held = ExitStack()
        self._held.enter_context(files.held())

    def close(self) -> None:
        self._held.close()

    async def find(self) -> PermitSettled | ScanRightGranted:
        """Get the permit from another node, or the right to check."""
        # The second round is for a permit whose last holder has just dropped it.
        for age_max_s in (site.PERMIT_AGE_MAX_S, 0.0):
            answer = await self._snapshots.want_scan(self._key, age_max_s)
            if answer.snapshot is None:
                self.scan_request = answer.request
                self._held.callback(self._snapshots.end_scan, answer.request, None)
                return ScanRightGranted(answer.tracker)

            version = self._hold(answer.snapshot.digest, answer.snapshot.size_bytes)
            try:
                permit = await self._snapshots.get(version, self._file_server, self._user)
            except SwarmcacheError as error:
                self._log_failure(error)
                continue

            self.files.permit(site.permitted(permit, self._key, self._indexes), version.version_id)
            break
        return PermitSettled()

    async def check(
        self, client: Credentials, on_progress: Callable[[], None], *, use_slot: bool
    ) -> PermitSettled:
        """Check the user's access, and publish the permit."""
        context = self._context
        slot = DaemonSlot(context, self._file_server, self._user, on_progress, is_needed=use_slot)
        try:
            with slot:
                check = AccessCheck(context, self._source.root, client, slot)
                readable = await check.readable(self.files.offered)
        except SwarmcacheError as error:
            self._log_failure(error)
            return PermitSettled()

        permit = site.encode_permit(self._key, [index in readable for index in self._indexes])
        digest = Digest(blake3(permit).digest())
        version = self._hold(digest, len(permit))
        self.files.permit(readable, version.version_id)

        if not await self._snapshots.publish(version, permit, self._user):
            return PermitSettled()
        return PermitSettled(SnapshotId(version.version_id, digest, len(permit)))

    def _hold(self, digest: Digest, size_bytes: int) -> FileVersion:
        """Keep the replica of a permit until the user's copy holds it."""
        version = self._source.permit_version(digest, size_bytes)
        self._context.cache.disks.hold(version.version_id)
        self._held.callback(self._context.cache.disks.release, version.version_id)
        return version

    def _log_failure(self, error: SwarmcacheError) -> None:
        root = os.fsdecode(self._source.root)
        log.warning("cannot find out whether %s may share %r: %s", self._user, root, error)
