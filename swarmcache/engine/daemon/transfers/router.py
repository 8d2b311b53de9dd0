"""The one interface of file, group and pack transfers, and the choice between them.

All are exchanged as file versions. They differ in where their bytes go: into a
partial file, into the replicas of a group's files, or into memory.
"""

from __future__ import annotations

from typing import Protocol

from swarmcache.chunks import FileVersion
from swarmcache.directories.daemon.packs import PackTransfers
from swarmcache.engine.daemon.transfers.groups import GroupTransfers
from swarmcache.engine.logic.groups import Group, PackGroup
from swarmcache.engine.logic.node import events
from swarmcache.engine.wire.snapshot import is_pack
from swarmcache.store.files.chunk_sources import ChunkSource
from swarmcache.values.ids import VersionId


class Transfers(Protocol):
    """The transfers of one kind. ``logic/node/events.py`` names the events that end each effect."""

    def reserve(self, effect: events.ReserveSpace) -> None: ...
    def fetch(self, effect: events.FetchChunk) -> None: ...
    def read(self, effect: events.ReadRange) -> None: ...
    def publish(self, version_id: VersionId) -> None: ...
    def drop(self, effect: events.DropPartial) -> None: ...
    def load_manifest(self, version_id: VersionId) -> None: ...

    def open_source(self, version_id: VersionId) -> ChunkSource | None:
        """The chunks to serve, if there are any. Runs in an upload thread."""


class TransferRouter:
    """Passes each transfer effect to the kind of transfer that its file version needs.

    The kind is chosen when space is reserved, and remembered until the download is published or
    dropped. Only a file takes time to publish, so any effect after that belongs to a file.
    """

    def __init__(self, files: Transfers, groups: GroupTransfers, packs: PackTransfers) -> None:
        self._files = files
        self._groups = groups
        self._packs = packs
        self._chosen: dict[VersionId, Transfers] = {}

    def carry_out(self, effect: events.TransferEffect) -> None:
        match effect:
            case events.FetchChunk():
                self._chosen[effect.version_id].fetch(effect)
            case events.ReadRange():
                self._chosen.get(effect.version_id, self._files).read(effect)
            case events.ReserveSpace(version=version):
                chosen = self._chosen[version.version_id] = self._choose(version)
                chosen.reserve(effect)
            case events.PublishFile():
                self._chosen.pop(effect.version_id).publish(effect.version_id)
            case events.DropPartial():
                self._chosen.pop(effect.version_id, self._files).drop(effect)
            case events.LoadManifest():
                self.serving(effect.version_id).load_manifest(effect.version_id)

    def _choose(self, version: FileVersion) -> Transfers:
        if isinstance(version, Group):
            return self._groups
        return self._packs if isinstance(version, PackGroup) or is_pack(version) else self._files

    def serving(self, version_id: VersionId) -> Transfers:
        """Which kind serves a file version. Peers name only its id. Thread-safe."""
        if self._groups.serves(version_id):
            return self._groups
        return self._packs if self._packs.serves(version_id) else self._files
