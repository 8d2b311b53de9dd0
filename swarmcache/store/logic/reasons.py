"""Says why a copy stays in the cache, from facts that the caller has gathered.

Eviction, the account, the survey, refusals and the commands all get their answer from
``why_it_stays``, most of them by way of ``Stays.why``. The reasons are members of ``Use``, so
messages, JSON and metrics name them alike.
"""

from __future__ import annotations

from collections.abc import Collection, Set
from typing import NamedTuple

from swarmcache.engine.logic.claims import Job
from swarmcache.values.usage import Use

# The reasons for which a copy stays, the strongest first.
REASONS = (Use.PINNED, Use.CLAIMED, Use.HELD, Use.IN_USE, Use.YOUNG)
# Below these, 1 is the rank of a mere part, and 0 that of an idle copy.
_RANKS = {reason: rank for rank, reason in enumerate(reversed(REASONS), start=2)}


class Stay(NamedTuple):
    """All that keeps one copy. ``pinned_by`` has uids, and ``claimed_by`` running jobs.

    ``is_part``: it belongs to a cached directory or a running request, and stays as long as that.
    """

    reasons: Set[Use] = frozenset()
    pinned_by: Set[int] = frozenset()
    held_by: Set[Job] = frozenset()
    claimed_by: Set[Job] = frozenset()
    is_part: bool = False

    @property
    def is_kept(self) -> bool:
        """Whether anything keeps the copy from eviction."""
        return bool(self.reasons) or self.is_part

    @property
    def reason(self) -> Use:
        """The strongest reason, which is the one that is reported. A mere part is in use."""
        for reason in REASONS:
            if reason in self.reasons:
                return reason
        return Use.IN_USE if self.is_part else Use.IDLE

    @property
    def rank(self) -> int:
        """How strongly the copy is kept. Bytes that several copies have count for the highest."""
        return _RANKS[self.reason] if self.reasons else int(self.is_part)

    def allows_removal(self, *, force: bool = False) -> bool:
        """Whether a command may remove the copy. ``force`` overrides pins and claims."""
        overridden = {Use.PINNED, Use.CLAIMED} if force else set()
        return self.reasons <= overridden and not self.is_part

    def of(self, uid: int) -> Stay:
        """What keeps one user's link. Use and age count, since they are known only per file."""
        pinned_by = self.pinned_by & {uid}
        held_by = {job for job in self.held_by if job.uid == uid}
        claimed_by = {job for job in self.claimed_by if job.uid == uid}
        of_others = {
            Use.HELD: self.held_by and not held_by,
            Use.CLAIMED: not claimed_by,
            Use.PINNED: not pinned_by,
        }
        reasons = {reason for reason in self.reasons if not of_others.get(reason)}
        return Stay(reasons, pinned_by, held_by, claimed_by)


def why_it_stays(
    *,
    pinned_by: Set[int] = frozenset(),
    claimed_by: Set[Job] = frozenset(),
    is_marked: bool = False,
    holders: Collection[Job | None] = (),
    is_directory: bool = False,
    is_in_use: bool = False,
    is_young: bool = False,
    is_part: bool = False,
) -> Stay:
    """Why a copy stays. Any one reason keeps it, and the first that applies is reported.

    | reason  | applies if                                                                      |
    | ------- | ------------------------------------------------------------------------------- |
    | PINNED  | A user or the site list has pinned it                                           |
    | CLAIMED | A job that has got it has a process on the node                                 |
    | HELD    | A client holds it. A directory is also held by a request that works on it       |
    | IN_USE  | A process has it open or mapped, or otherwise uses the directory                |
    | YOUNG   | It was used within ``cache.min_age``                                            |
    | IN_USE  | It is only a part: a large file of a directory, or a file of a running request  |
    | IDLE    | None of these applies, so it may be evicted                                     |

    ``is_marked``: the index marks it as claimed, and the caller has not looked up the jobs.
    ``holders``: the jobs of the clients that hold it; None for a client without a known job.
    """
    applying = {
        Use.PINNED: pinned_by,
        Use.CLAIMED: claimed_by or is_marked,
        Use.HELD: holders or (is_directory and is_part),
        Use.IN_USE: is_in_use,
        Use.YOUNG: is_young,
    }
    reasons = {reason for reason, applies in applying.items() if applies}
    return Stay(reasons, pinned_by, set(filter(None, holders)), claimed_by, is_part)
