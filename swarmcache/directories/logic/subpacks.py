"""Divides the small files of a segment by where a build gets them.

A *subpack* is a pack of only some files of a segment. Its id covers just those files, so the nodes
that lack the same ones share a torrent. A *donor* is another node that has a copy of the directory
in any state, and serves its unchanged files as a subpack.

For example, 5 of a segment's 500 files have changed. A node with the old copy keeps 495, and gets
the subpack of the 5. A node without it gets the 495 from a donor, and then the same subpack.

Pure values. Invariant: each file that the copy lacks is in exactly one pack of its ``Division``.
"""

from __future__ import annotations

from collections.abc import Collection

import msgspec
from blake3 import blake3
from msgspec import Struct

from swarmcache.engine.wire.snapshot import Entry, Segment
from swarmcache.values.ids import VersionId

# How many are asked, one after the other, for what the earlier ones lack.
DONORS_MAX = 4
NO_FILES = Segment.of([])


def donor_key(uid: int, home: str, root: bytes) -> VersionId:
    """The id that a node announces like a replica while it has a user's copy of a directory."""
    return VersionId(blake3(msgspec.msgpack.encode(("donor", uid, home, root))).digest())


def with_data(files: Segment) -> list[Entry]:
    """The files that take room in a pack. A donor's offer is a bit mask over them."""
    return list(files.files_by_offset().values())


def offered_pack(wanted: Segment, mask: int) -> Segment:
    """The pack in which a donor serves these files of another."""
    files = with_data(wanted)
    offered = [file for place, file in enumerate(files) if mask >> place & 1]
    return wanted if len(offered) == len(files) else Segment.of(offered)


class Division(Struct, frozen=True):
    """The files of the segment ``whole`` that a copy lacks.

    ``local``: those that need no transfer. ``offered``: those of each donor. ``rest``: the others.
    """

    whole: Segment
    rest: Segment
    local: Segment = NO_FILES
    offered: tuple[Segment, ...] = ()

    @classmethod
    def of(
        cls, whole: Segment, changed: list[Entry], lacking: list[Entry], on_node: Collection[bytes]
    ) -> Division:
        """``changed``: the files that no earlier version of the copy supplies, among them all that
        it is ``lacking``. ``on_node``: the names of those that the node has elsewhere.

        Nodes share a torrent only if they want the same files. Their versions of a directory are
        few, but each may have got other files by name. So those count only if they leave no rest.
        """
        if all(file.name in on_node for file in lacking if file.size_bytes):
            return cls(whole, NO_FILES, Segment.of(lacking))
        if len(changed) == whole.pack_files:
            return cls(whole, whole)
        rest = [file for file in changed if file.size_bytes]
        return cls(whole, Segment.of(rest), Segment.of([f for f in lacking if not f.size_bytes]))

    @property
    def is_worth_dividing(self) -> bool:
        """Whether the rest is at most half of the pack.

        Nodes with different versions would otherwise each read most of it. The reader of a pack
        still skips the files that it has.
        """
        return 2 * self.rest.pack_bytes <= self.whole.pack_bytes

    def with_offer(self, mask: int) -> Division:
        """The division after a donor has offered these files of the rest."""
        if not mask:
            return self
        files = enumerate(with_data(self.rest))
        left = [file for place, file in files if not mask >> place & 1]
        offered = (*self.offered, offered_pack(self.rest, mask))
        local = self.local
        if self.rest is self.whole:  # which has the empty files too
            local = Segment.of(
                [file for _, file in self.whole.packed_files() if not file.size_bytes]
            )
        return Division(self.whole, Segment.of(left), local, offered)

    def packs(self, *, is_rest_held: bool, is_whole_held: bool) -> list[Segment]:
        """The packs to unpack; at least one. The arguments tell what some node serves."""
        spares_server = is_whole_held and self.rest.pack_bytes and not is_rest_held
        if spares_server or not self.is_worth_dividing:
            return [self.whole]
        if self.whole in self.offered:
            return [self.whole]
        packs = [pack for pack in (self.rest, *self.offered, self.local) if pack.pack_files]
        return packs or [NO_FILES]
