"""Fair shares: whose copies make room when a user's file does not fit into a cache directory.

Pure logic. A user is *charged* in full for every replica that they have a link to, so that one
user's requests never change what another is charged. The *share* is an equal part of the cache, or
what the requester would hold, if that is more. Users above it lose their copies first, even young
ones, and the user with the most loses first. This is progressive filling, which tends to max-min
fairness: space moves only from a user who has more to one who then has less.

Invariant: a young copy is chosen only if all its users are above the share without the copies that
they lose before it. The requester is never above the share.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass

from swarmcache.engine.logic.eviction import (
    Candidate,
    Worth,
    choose_victims,
    replicas_elsewhere_first,
)

# The order of eviction.
_OLD_ABOVE_SHARE, _YOUNG_ABOVE_SHARE, _OLD_WITHIN_SHARE = range(3)


@dataclass(frozen=True, slots=True)
class Shares:
    """The share, and the charges of the users who are above it."""

    share_bytes: int
    above: Mapping[str, int]

    @classmethod
    def of(
        cls, charged_bytes: Mapping[str, int], requester: str, size_bytes: int, capacity_bytes: int
    ) -> Shares:
        """The shares of a cache that holds ``capacity_bytes``, when ``requester`` adds a file."""
        users = {user for user, charge in charged_bytes.items() if charge} | {requester}
        own_bytes = charged_bytes.get(requester, 0) + size_bytes
        share_bytes = max(capacity_bytes // len(users), own_bytes)
        above = {user: charge for user, charge in charged_bytes.items() if charge > share_bytes}
        return cls(share_bytes, above)

    def excess_bytes(self, user: str) -> int:
        """How far a user is above the share."""
        return self.above.get(user, self.share_bytes) - self.share_bytes


def choose_fairly(
    candidates: Iterable[Candidate], wanted_bytes: int, now_s: float, shares: Shares
) -> list[Candidate]:
    """Choose the copies to evict, starting with those of users above the share.

    Old copies that no user is charged for go with the first. If no user is above the share, the
    order is the usual one, and charges do not affect it.

    A partial file is never young, even while it is written. So that it does not go before all
    older copies, it ranks with those within the share, by its last use. But it goes before the
    young copies that its user got later, since a job may be about to open them.
    """
    worths = {copy: replicas_elsewhere_first(copy, now_s) for copy in candidates}
    old_first = sorted(worths, key=lambda copy: (copy.young, worths[copy], copy.copy_id))

    # What each user is above the share, without the copies that have been ranked so far.
    excess_bytes = {user: shares.excess_bytes(user) for user in shares.above}
    ranks: dict[Candidate, Worth] = {}
    for copy in old_first:
        least_excess_bytes = min((excess_bytes.get(user, 0) for user in copy.users), default=0)
        is_above_share = least_excess_bytes > 0
        if is_above_share:
            for user in copy.users:
                excess_bytes[user] -= copy.freed_bytes

        if copy.young:
            if is_above_share:
                ranks[copy] = (_YOUNG_ABOVE_SHARE, -least_excess_bytes, *worths[copy])
        elif copy.unfinished and shares.above:
            ranks[copy] = (_OLD_WITHIN_SHARE, *worths[copy])
        elif is_above_share or not copy.users or not shares.above:
            ranks[copy] = (_OLD_ABOVE_SHARE, *worths[copy])
        else:
            ranks[copy] = (_OLD_WITHIN_SHARE, *worths[copy])

    for partial in _partials_before_young(ranks):
        ranks[partial] = (_OLD_ABOVE_SHARE, *worths[partial])

    return choose_victims(ranks, wanted_bytes, now_s, lambda copy, _: ranks[copy])


def _partials_before_young(copies: Collection[Candidate]) -> list[Candidate]:
    """The partial files that were last used before one of their user's young ``copies``."""
    by_use = sorted(copies, key=lambda copy: copy.last_used_s)
    latest_s = {user: copy.last_used_s for copy in by_use if copy.young for user in copy.users}
    return [
        copy
        for copy in copies
        if copy.unfinished and any(copy.last_used_s < latest_s.get(user, 0) for user in copy.users)
    ]
