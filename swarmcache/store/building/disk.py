"""What cached directories need of the cache directory that they are in."""

from __future__ import annotations

from collections.abc import Collection
from contextlib import AbstractContextManager
from typing import Protocol

from swarmcache.directories.logic.overlaps import Size
from swarmcache.engine.layout.user_tree import User
from swarmcache.store.directories.registry import Registry
from swarmcache.store.downloads.partial_files import PartialFiles
from swarmcache.store.files.cache_root import CacheRoot
from swarmcache.store.index.cache_index import CacheIndex
from swarmcache.store.room.disk_order import Forecaster
from swarmcache.store.room.space import Demand, Reservation, SpaceAccount
from swarmcache.store.stays import Waiver
from swarmcache.system.files.disk_gate import DiskGate
from swarmcache.values.ids import DirectoryId, VersionId


class Reserver(Protocol):
    """The part of ``PartialStore`` that a build calls."""

    def reserve(
        self, demand: Demand, sizes: dict[VersionId, int], *, may_evict: bool
    ) -> Reservation:
        """Reserve room, evicting if that is allowed and needed. Raises NoSpace, LocalError."""


class Removing(Protocol):
    """The part of ``Remover`` that a build calls."""

    def take_all_or_none(
        self, directory_ids: Collection[DirectoryId], waiver: Waiver = ...
    ) -> bool: ...


class Estimating(Protocol):
    """The part of ``Estimates`` that a build calls."""

    def attainable_bytes(self, user: str = "", unclaimed: DirectoryId | None = None) -> int: ...


class ChargedViews(Protocol):
    """The part of ``Views`` that a build calls."""

    def have_directory(self, user: User, root: bytes) -> bool: ...

    def transferring(self, user: User, root: bytes, size: Size) -> AbstractContextManager[None]: ...


class Disk(Protocol):
    """One cache directory.

    Implemented by ``CacheDir``, which contains the registry and so cannot be imported here.
    """

    gate: DiskGate
    root: CacheRoot
    index: CacheIndex
    account: SpaceAccount
    partials: PartialFiles
    registry: Registry

    @property
    def downloads(self) -> Reserver: ...

    @property
    def evictor(self) -> Forecaster: ...

    @property
    def remover(self) -> Removing: ...

    @property
    def views(self) -> ChargedViews: ...

    @property
    def estimates(self) -> Estimating: ...
