"""Which of a node's disks evicts, when none has room for a new copy.

Pure logic. Each disk names the victims that it would evict. The disk whose most valuable victim
ranks lowest under the eviction policy goes first, so the disks behave like one cache.

Invariant: every disk is in the order once, and those that can make room precede the others.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace

from swarmcache.engine.logic.eviction import Candidate, Worth, replicas_elsewhere_first

# Programs expect the files of one directory side by side. The victims of a disk that has some of
# them count as this much older: one age class, within which age predicts little.
SIBLINGS_AGE_FACTOR = 2.0


@dataclass(frozen=True, slots=True)
class Offer:
    """What one disk would evict for a new copy.

    ``victims``: None if it cannot make room. ``has_siblings``: it has files of the same source
    directory.
    """

    victims: Sequence[Candidate] | None
    has_siblings: bool = False


def order_offers(offers: Sequence[Offer], now_s: float) -> list[int]:
    """The indexes of the offers, the cheapest first. Equal ones keep their order."""
    costs = [(offer.victims is None, _cost(offer, now_s)) for offer in offers]
    return sorted(range(len(offers)), key=costs.__getitem__)


def _cost(offer: Offer, now_s: float) -> Worth:
    """The rank of the most valuable victim. A young one, taken for fair shares, ranks highest."""
    factor = SIBLINGS_AGE_FACTOR if offer.has_siblings else 1.0
    ranks: list[Worth] = []
    for victim in offer.victims or ():
        aged = replace(victim, last_used_s=now_s - factor * (now_s - victim.last_used_s))
        ranks.append((victim.young, *replicas_elsewhere_first(aged, now_s)))
    return max(ranks, default=())
