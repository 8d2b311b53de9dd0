"""Chooses the entries of a snapshot that become links to the original instead of copies."""

from __future__ import annotations

from collections.abc import Mapping
from collections.abc import Set as AbstractSet

from msgspec import Struct

from swarmcache.directories.logic import portion
from swarmcache.engine.wire.directories import Quota
from swarmcache.engine.wire.snapshot import Kind, Snapshot, changed_files, with_originals
from swarmcache.errors import NoSpace, SourceChanged
from swarmcache.values.ids import Digest

_NO_ROOM = "the cache has no room for it"


class OverQuota(NoSpace):
    """A request's quota has room for nothing of a directory of ``size_bytes``."""

    def __init__(self, size_bytes: int) -> None:
        super().__init__(_NO_ROOM)
        self.size_bytes = size_bytes


class Revised(Struct, frozen=True):
    """A snapshot before its revision (``scanned``) and after it (``snapshot``).

    ``originals`` maps the name of each entry that is not copied to the reason.

    If it ``is_portion``, it has further links to originals, which a later attempt chooses again.
    """

    scanned: Snapshot
    snapshot: Snapshot
    originals: Mapping[bytes, str]
    is_portion: bool = False


class Ration(Struct, frozen=True):
    """A quota for the directory ``root``, in which the ``cached`` names have copies already.

    ``block_bytes``: the block size of the cache.
    """

    quota: Quota
    root: bytes
    block_bytes: int
    cached: AbstractSet[bytes] = frozenset()


class Revision(Struct, frozen=True):
    """What earlier attempts have taught a request.

    ``originals``: the entries that were given up so far. ``omit``: they are left out, not linked.
    ``previous``: the snapshot of the attempt that has failed, and ``failures`` how many have.
    ``no_room``: the copy did not fit, so the directories behind links out of it are given up.
    ``ration``: of a request that gives up a part of the directory instead.
    """

    originals: Mapping[bytes, str]
    omit: bool
    previous: Snapshot | None
    failures: int
    no_room: bool
    ration: Ration | None = None

    def apply(self, data: bytes, digest: Digest) -> Revised:
        """Decode and revise a snapshot. Slow. Raises BadMessage, SourceChanged, OverQuota.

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

        part = _portion_of(revised, self.ration) if self.ration else None
        return Revised(scanned, part or revised, originals, is_portion=part is not None)


def _portion_of(snapshot: Snapshot, ration: Ration) -> Snapshot | None:
    """The part of a snapshot that a quota allows; None for all of it. Raises OverQuota."""
    quota = ration.quota
    whole_bytes = portion.whole_bytes(snapshot, ration.block_bytes)
    if quota.whole_max_bytes is None or whole_bytes <= quota.whole_max_bytes:
        return None
    if not snapshot.size_bytes:
        return None
    if not quota.portion_bytes:
        raise OverQuota(snapshot.size_bytes)

    mtimes_ns = portion.left_out(snapshot, ration.root, quota, ration.cached, ration.block_bytes)
    if mtimes_ns is None:
        raise OverQuota(snapshot.size_bytes)
    if not mtimes_ns:
        return None

    reasons = dict.fromkeys(mtimes_ns, _NO_ROOM)
    part = with_originals(snapshot, reasons, omit=False, mtimes_ns=mtimes_ns)
    if not part.size_bytes:
        raise OverQuota(snapshot.size_bytes)
    return part
