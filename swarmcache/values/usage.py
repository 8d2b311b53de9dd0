"""The *usage* of a cache: its bytes, each under the one reason for which it is there."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from enum import StrEnum

from swarmcache.values.units import rounded_size


class Use(StrEnum):
    """Why bytes are in a cache.

    ``why_it_stays`` gives a copy one of the first five, or ``IDLE``. The others are for what lies
    beside the copies.
    """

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


NO_USAGE = {use.value: 0 for use in Use}

# Bytes by the name of a user and by reason. What belongs to no user is under "".
UsageByUser = Counter[tuple[str, Use]]

# The reasons for which room cannot be evicted, each as it follows a size in a message.
PHRASES = {
    Use.PINNED: "are pinned",
    Use.CLAIMED: "are claimed by running jobs",
    Use.HELD: "are held by programs",
    Use.IN_USE: "are in use",
    Use.YOUNG: "were used within cache.min_age",
    Use.JOB_TREES: "are in the trees of running or killed jobs ('swarmcache ls' names the killed)",
    Use.ADDED: "were added by jobs",
    Use.UNFINISHED: "are being fetched",
    Use.OUTPUTS: "are outputs of cf -d",
}
# Those that last as long as a job does.
OF_JOBS = (Use.CLAIMED, Use.HELD, Use.IN_USE, Use.JOB_TREES, Use.ADDED)


def by_reason(usage: UsageByUser) -> dict[str, int]:
    """The bytes of all users together, for each reason."""
    totals = dict(NO_USAGE)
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
    sizes = Counter({use: usage.get(use, 0) for use in PHRASES})
    return (+sizes).most_common()


def kept_bytes(usage: Mapping[str, int]) -> int:
    """The room that cannot be evicted."""
    return sum(size_bytes for _, size_bytes in kept(usage))


def kept_text(usage: Mapping[str, int]) -> str:
    """``kept`` for a message, such as ``3.0 GiB are pinned, 1.0 GiB are in use``."""
    return ", ".join(f"{rounded_size(size)} {PHRASES[use]}" for use, size in kept(usage))
