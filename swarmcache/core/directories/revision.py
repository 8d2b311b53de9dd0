"""Chooses the entries of a snapshot that become links to the original instead of copies."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from swarmcache.core.directories.snapshot import Kind, Snapshot, changed_files, with_originals
from swarmcache.errors import SourceChanged


@dataclass(frozen=True, slots=True)
class Revised:
    """``snapshot`` is ``scanned`` with the ``originals``, which are reasons by name."""

    scanned: Snapshot
    snapshot: Snapshot
    originals: Mapping[bytes, str]


@dataclass(frozen=True, slots=True)
class Revision:
    """What earlier attempts have taught a request.

    ``originals``: the entries that were given up so far. ``omit``: they are left out, not linked.
    ``previous``: the snapshot of the attempt that has failed, and ``failures`` how many have.
    ``no_room``: the copy did not fit, so the directories behind links out of it are given up.
    """

    originals: Mapping[bytes, str]
    omit: bool
    previous: Snapshot | None
    failures: int
    no_room: bool

    def apply(self, data: bytes, digest: bytes) -> Revised:
        """Decode and revise a snapshot. Slow. Raises BadMessage, SourceChanged.

        A growing file is given up at once, any other when the second attempt has failed too.
        """
        scanned, originals = Snapshot(data), dict(self.originals)
        if scanned.digest != digest:
            raise SourceChanged("the snapshot has a wrong checksum")
        for old, new in changed_files(self.previous, scanned) if self.previous else ():
            grown = old and old.inode == new.inode and old.size_bytes < new.size_bytes
            if grown or self.failures > 1:
                originals[new.name] = "it keeps changing"
        for entry in scanned.entries() if self.no_room else ():
            if entry.kind is Kind.DIRECTORY and entry.source:
                originals[entry.name] = "the cache has no room for its target"
        revised = with_originals(scanned, originals, omit=self.omit) if originals else scanned
        return Revised(scanned, revised, originals)
