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
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence

from msgspec import Struct
from msgspec.structs import replace

from swarmcache.values.ids import CopyId

# The last replica of a file that was used within this time goes after everything else.
WANTED_S = 3600.0
# Ages below this count as equal.
AGE_MIN_S = 1.0
# Programs expect the files of one directory side by side. The victims of a disk that has some of
# them count as this much older: one age class, within which age predicts little.
SIBLINGS_AGE_FACTOR = 2.0
# The order of eviction.
_OLD_ABOVE_SHARE, _YOUNG_ABOVE_SHARE, _OLD_WITHIN_SHARE = range(3)


class Candidate(Struct, frozen=True):
    """An evictable replica, cached directory or partial file.

    ``freed_bytes``: what evicting it frees. ``last_used_s``: when it was last served or read.
    ``replicas_elsewhere``: how many other nodes are known to have it. ``users``: who is charged for
    it. ``young``: it was used within ``cache.min_age``. ``unfinished``: it is a partial file.
    The last three matter only to ``choose_fairly``.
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


class Offer(Struct, frozen=True):
    """What one disk would evict for a new copy.

    ``victims``: None if it cannot make room. ``has_siblings``: it has files of the same source
    directory.
    """

    victims: Sequence[Candidate] | None
    has_siblings: bool = False


def order_offers(offers: Sequence[Offer], now_s: float) -> list[int]:
    """The indexes of the offers, the cheapest first. Equal ones keep their order.

    They decide which disk evicts when none has room. Each disk names the victims that it would
    evict. The disk whose most valuable victim ranks lowest under the eviction policy goes first, so
    the disks behave like one cache.

    Invariant: every disk is in the order once, and those that can make room precede the others.
    """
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


class Shares(Struct, frozen=True):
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

    A user is *charged* in full for every replica that they have a link to, so that one user's
    requests never change what another is charged. The *share* is an equal part of the cache, or
    what the requester would hold, if that is more. Users above it lose their copies first, even
    young ones, and the user with the most loses first. This is progressive filling, which tends to
    max-min fairness: space moves only from a user who has more to one who then has less.

    Invariant: a young copy is chosen only if all its users are above the share without the copies
    that they lose before it. The requester is never above the share.

    Old copies that no user is charged for go with the first. If no user is above the share, the
    order is the usual one, and charges do not affect it.

    A partial file is never young, even while it is written. So that it does not go before all older
    copies, it ranks with those within the share, by its last use. But it goes before the young
    copies that its user got later, since a job may be about to open them.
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
