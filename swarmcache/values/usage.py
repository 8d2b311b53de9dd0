"""The *usage* of a cache: its bytes, each under the one reason for which it is there."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from enum import StrEnum


class Use(StrEnum):
    """Why bytes are in a cache. Of those that apply to a copy, the first counts."""

    PINNED = "pinned"
    CLAIMED = "claimed"  # a running job has got the copy
    HELD = "held"
    IN_USE = "in_use"  # a process has it open, or a request works on it
    YOUNG = "young"  # used within ``cache.min_age``
    JOB_TREES = "job_trees"  # what only the trees of ``run --data`` have
    ADDED = "added"  # files that jobs have written among the copies
    UNFINISHED = "unfinished"  # running downloads, with what they have reserved
    OUTPUTS = "outputs"  # of ``cf -d``
    IDLE = "idle"  # all that may be evicted
    OVERHEAD = "overhead"  # the index, directories and links


# Bytes by the name of a user and by reason. What belongs to no user is under "".
UsageByUser = Counter[tuple[str, Use]]

_NOT_KEPT = (Use.IDLE, Use.OVERHEAD)


def by_reason(usage: UsageByUser) -> dict[str, int]:
    """The bytes of all users together, for each reason."""
    totals = {use.value: 0 for use in Use}
    for (_, use), size_bytes in usage.items():
        totals[use] += size_bytes
    return totals


def by_user(usage: UsageByUser) -> dict[str, dict[str, int]]:
    """The bytes of each user, for each reason that has any."""
    users: dict[str, dict[str, int]] = {}
    for (user, use), size_bytes in usage.items():
        if user:
            users.setdefault(user, {})[use.value] = size_bytes
    return users


def kept(usage: Mapping[str, int]) -> list[tuple[Use, int]]:
    """The reasons for which room cannot be evicted, with their bytes, the largest first."""
    sizes = Counter({use: usage.get(use, 0) for use in Use if use not in _NOT_KEPT})
    return (+sizes).most_common()


def kept_bytes(usage: Mapping[str, int]) -> int:
    """The room that cannot be evicted."""
    return sum(size_bytes for _, size_bytes in kept(usage))
