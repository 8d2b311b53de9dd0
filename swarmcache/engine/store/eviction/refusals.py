"""Words the refusal of a request for which eviction cannot free enough."""

from __future__ import annotations

from collections import Counter
from typing import NamedTuple

from swarmcache.errors import NoSpace
from swarmcache.values.units import rounded_size
from swarmcache.values.usage import PHRASES, Use

OWN_JOB_REMEDY = (
    "your own job has most of those claims; let it use iter_files or hold, or remove each copy"
    " after its use with 'swarmcache rm'"
)


class Kept(NamedTuple):
    """The bytes that cannot be evicted, by reason, and those that the requester's job claims."""

    sizes: Counter[Use]
    own_claimed_bytes: int


def refusal(kept: Kept, why_young: str, addition: str = "") -> NoSpace:
    """Name the reasons, the largest first. It has a remedy if that is in the requester's hands."""
    reasons = (+kept.sizes).most_common()
    if not reasons:
        return NoSpace(f"eviction cannot free enough{addition}")

    phrases = PHRASES | {Use.YOUNG: why_young}
    told = ", ".join(f"{rounded_size(size_bytes)} {phrases[use]}" for use, size_bytes in reasons)
    largest, largest_bytes = reasons[0]
    is_own = largest is Use.CLAIMED and 2 * kept.own_claimed_bytes > largest_bytes
    return NoSpace(f"of what is cached {told}{addition}", remedy=OWN_JOB_REMEDY if is_own else "")
