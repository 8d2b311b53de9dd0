"""Combines what each node has opened of one input into figures for the whole job. Pure logic.

Invariant: a figure that may be too low or too high says so.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass

from swarmcache.core.run.observations import InputUse, Opened


@dataclass(slots=True)
class Usage:
    """What the whole job has opened of one or more inputs.

    ``may_be_more``: opens may have been missed. ``may_be_fewer``: some opens may not be the job's.
    ``is_partial``: only a part is cached. ``has_other_uses``: the job can have used the input
    without opening a listed file.
    """

    opened_files: int = 0
    files: int = 0
    opened_bytes: int = 0
    size_bytes: int = 0
    may_be_more: bool = False
    may_be_fewer: bool = False
    is_sampled: bool = False  # the bytes are those of the sample
    is_partial: bool = False
    has_other_uses: bool = False

    @property
    def is_unused(self) -> bool:
        """Whether it is certain that the job has had no use for the copy."""
        return not (self.opened_files or self.may_be_more or self.has_other_uses or self.is_partial)


def united(uses: Sequence[InputUse], nodes: int) -> Usage:
    """The union of the uses of one input, in a job with this many nodes."""
    by_digest: dict[int, list[InputUse]] = defaultdict(list)
    for use in uses:
        by_digest[use.opened.digest].append(use)

    # The bitmaps of nodes with different files cannot be united.
    usage = max(map(_united_alike, by_digest.values()), key=lambda each: each.opened_files)
    is_complete = len(uses) == nodes and len(by_digest) == 1
    has_gaps = not is_complete or any(use.has_gaps for use in uses)
    usage.may_be_more = has_gaps and usage.opened_files < usage.files
    usage.is_partial = any(use.is_partial for use in uses)
    usage.has_other_uses = any(use.has_other_uses for use in uses)
    return usage


def total_of(usages: Sequence[Usage]) -> Usage:
    """The sum over several inputs."""
    return Usage(
        opened_files=sum(usage.opened_files for usage in usages),
        files=sum(usage.files for usage in usages),
        opened_bytes=sum(usage.opened_bytes for usage in usages),
        size_bytes=sum(usage.size_bytes for usage in usages),
        may_be_more=any(usage.may_be_more for usage in usages),
        may_be_fewer=any(usage.may_be_fewer for usage in usages),
        is_sampled=any(usage.is_sampled for usage in usages),
        is_partial=any(usage.is_partial for usage in usages),
    )


def _united_alike(uses: Sequence[InputUse]) -> Usage:
    """The union for nodes that have listed the same files. A sample's count is scaled up."""
    union = 0
    for use in uses:
        union |= _bits_of(use.opened)

    first = uses[0]
    classes = first.opened.size_classes
    listed_files = sum(count for count, _ in classes)
    exact = [use.opened.size_bytes for use in uses if _bits_of(use.opened) == union]
    return Usage(
        opened_files=round(union.bit_count() * first.files / max(1, listed_files)),
        files=first.files,
        opened_bytes=exact[0] if exact else _bytes_of(union, classes),
        size_bytes=sum(size_bytes for _, size_bytes in classes),
        is_sampled=first.is_sampled,
    )


def _bits_of(opened: Opened) -> int:
    return int.from_bytes(opened.bitmap, "little")


def _bytes_of(bits: int, size_classes: Sequence[tuple[int, int]]) -> int:
    """Estimate the total size of the files in a bitmap.

    Each file counts with the mean size of its class.
    """
    total_bytes = 0
    for count, class_bytes in size_classes:
        opened_files = (bits & ((1 << count) - 1)).bit_count()
        total_bytes += class_bytes * opened_files // count
        bits >>= count
    return total_bytes
