"""Eviction policy: which replicas to remove so that a new file fits.

Pure logic. The caller decides what is a candidate (old enough, not pinned, not in use) and removes
the victims. A policy is one small function, so that alternatives can be compared.

Daemons use ``replicas_elsewhere_first``: LRU, modified to prefer replicas that another node also
has. Those can be fetched again from a peer, while the last replica costs a read from the file
server. Without information about other nodes it is plain LRU.

Two nodes can evict the last two replicas of a file within seconds of each other, since each relies
on an earlier reply of the tracker. The file is then read again.

Invariant: the victims free enough, and none of them is redundant. If all candidates together are
not enough, none is chosen.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from dataclasses import dataclass

from swarmcache.values.ids import CopyId

# The last replica of a file that was used within this time goes after everything else.
WANTED_S = 3600.0
# Ages below this count as equal.
AGE_MIN_S = 1.0


@dataclass(frozen=True, slots=True)
class Candidate:
    """An evictable replica, cached directory or partial file.

    ``freed_bytes``: what evicting it frees. ``last_used_s``: when it was last served or read.
    ``replicas_elsewhere``: how many other nodes are known to have it. ``users``: who is charged for
    it. ``young``: it was used within ``cache.min_age``. ``unfinished``: it is a partial file.
    The last three matter only to ``shares``.
    """

    copy_id: CopyId
    freed_bytes: int
    last_used_s: float
    replicas_elsewhere: int = 0
    users: tuple[str, ...] = ()
    young: bool = False
    unfinished: bool = False


Worth = tuple[float, ...]
# A replica's sort key at ``now_s``; the lowest is evicted first.
Policy = Callable[[Candidate, float], Worth]


def replicas_elsewhere_first(candidate: Candidate, now_s: float) -> Worth:
    """Evict by age class, and within a class first the replicas that other nodes have.

    The last replica of a file used within ``WANTED_S`` goes last. An age class spans a factor of
    two: with skewed popularity the chance of reuse falls roughly as 1 / age, so within a class age
    matters less than the cost of fetching the file again.
    """
    age_s = max(now_s - candidate.last_used_s, AGE_MIN_S)
    _, age_class = math.frexp(age_s)
    return (
        not candidate.replicas_elsewhere and age_s < WANTED_S,
        -age_class,
        not candidate.replicas_elsewhere,
        candidate.last_used_s - now_s,
    )


def choose_victims(
    candidates: Iterable[Candidate],
    wanted_bytes: int,
    now_s: float,
    policy: Policy = replicas_elsewhere_first,
) -> list[Candidate]:
    """The lowest-ranked candidates that free ``wanted_bytes``, in eviction order.

    Empty if all together would not. Ties are broken by version id.
    """
    order = sorted(candidates, key=lambda each: (policy(each, now_s), each.copy_id))
    victims: list[Candidate] = []
    freed_bytes = 0
    for candidate in order:
        if freed_bytes >= wanted_bytes:
            break
        victims.append(candidate)
        freed_bytes += candidate.freed_bytes
    if freed_bytes < wanted_bytes:
        return []
    return _without_needless(victims, freed_bytes - wanted_bytes)


def _without_needless(victims: list[Candidate], spare_bytes: int) -> list[Candidate]:
    """Spare the victims that a later, larger one made redundant, most valuable first."""
    needed: list[Candidate] = []
    for victim in reversed(victims):
        if victim.freed_bytes <= spare_bytes:
            spare_bytes -= victim.freed_bytes
        else:
            needed.append(victim)
    return needed[::-1]
