"""The keys by which the ``EvictionLog`` recognises a copy that returns after its eviction."""

from __future__ import annotations

from collections.abc import Sequence

from blake3 import blake3

from swarmcache.directories.records.record import Record, Scope


def ghost_keys(record: Record) -> Sequence[bytes]:
    """The ids of a copy's packs, or the key of an extraction. They change with the source."""
    return [extraction_key(record)] if record.scope is Scope.EXTRACTION else record.packs


def extraction_key(record: Record) -> bytes:
    """Stands for one user's extraction of one version of an archive."""
    return blake3(b"%d\0%b" % (record.user.uid, record.archive)).digest()
