"""Divides the room of a node's cache among the inputs of ``--mount``. Pure logic.

Inputs get room from the smallest to the largest, each whole if it fits. One that is smaller than an
equal share fits whatever the others need, so it is requested at once. The others are *bulky*, and
follow one by one. The first that does not fit gets a portion (``directories/logic/revision.py``).

Invariant: a portion leaves ``RESERVE_SHARE`` of the room free, for the job's own files.
"""

from __future__ import annotations

from collections.abc import Mapping

from msgspec import Struct

from swarmcache.directories.logic.revision import Subtree, in_order, stored_bytes
from swarmcache.engine.wire.directories import Quota
from swarmcache.engine.wire.snapshot import PACKED_FILE_MAX_BYTES
from swarmcache.values.blocks import USUAL_BLOCK_BYTES

RESERVE_SHARE = 0.1
# A portion's size is rounded down to so many binary digits, which loses up to 3%. Nodes whose free
# space differs a little then choose the same portion, and its packs can travel as one group.
_SIGNIFICANT_BITS = 6


class InputRoom(Struct, frozen=True):
    """The cache space for a bulky input, measured after the smaller inputs have got theirs.

    ``available_bytes``: the most that this input could occupy, including its part that is cached.
    ``taken_bytes``: what the job's other inputs occupy. ``block_bytes``: the block size of the
    cache.
    """

    available_bytes: int
    taken_bytes: int
    block_bytes: int = USUAL_BLOCK_BYTES

    @property
    def reserve_bytes(self) -> int:
        return int(RESERVE_SHARE * (self.available_bytes + self.taken_bytes))

    @property
    def portion_bytes(self) -> int:
        """The room for a portion. It is 0 for the little that an earlier portion has left."""
        size_bytes = self.available_bytes - self.reserve_bytes
        if size_bytes < self.reserve_bytes // 2:
            return 0

        dropped_bits = max(0, size_bytes.bit_length() - _SIGNIFICANT_BITS)
        return size_bytes >> dropped_bits << dropped_bits


def share_bytes(free_bytes: int, inputs: int) -> int:
    """The size above which one of so many inputs is bulky."""
    return int((1 - RESERVE_SHARE) * free_bytes / inputs)


def quota_of_directory(
    room: InputRoom, size_bytes: int, later_bytes: int, mounts_max: int
) -> Quota:
    """The quota of a bulky directory. ``later_bytes``: the size of the inputs after it.

    One that fits whole may use the reserve, unless it is one of many that would fill the disk.
    """
    do_all_fit = size_bytes + later_bytes <= room.available_bytes
    may_use_reserve = do_all_fit or size_bytes > room.reserve_bytes
    return Quota(None if may_use_reserve else 0, room.portion_bytes, mounts_max)


def files_that_fit(room: InputRoom, sizes_bytes: Mapping[bytes, int]) -> list[bytes]:
    """The files of a bulky input to request, in the order of a portion."""
    if len(sizes_bytes) == 1 or sum(sizes_bytes.values()) <= room.available_bytes:
        return list(sizes_bytes)  # the daemon decides, by its exact figures

    subtrees = []
    for path, size_bytes in sizes_bytes.items():
        is_large = size_bytes > PACKED_FILE_MAX_BYTES
        needed_bytes = stored_bytes(size_bytes, room.block_bytes, is_large=is_large)
        subtrees.append(Subtree(path, size_bytes=needed_bytes))

    left_bytes = room.portion_bytes
    paths = []
    for subtree in in_order(subtrees):
        left_bytes -= subtree.size_bytes
        if left_bytes < 0:
            break
        paths.append(subtree.name)
    return paths
