"""The order of eviction, and the choice of the victims that make room for a new copy.

Pure logic. ``eviction_order`` has the order. The caller leaves out the copies that stay
(``reasons.py``), and removes the victims.

Two nodes can evict the last two replicas of a file within seconds of each other, since each relies
on an earlier reply of the tracker. The file is then read again.

Invariant: the victims free enough, and none of them is redundant. If all candidates together are
not enough, none is chosen.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from enum import IntEnum

from msgspec import Struct
from msgspec.structs import replace

from swarmcache.values.ids import CopyId

# The last replica of a file that was used within this time goes last in its turn.
WANTED_S = 3600.0
# Ages below this count as equal.
AGE_MIN_S = 1.0
# Programs expect the files of one directory side by side. The victims of a disk that has some of
# them count as this much older: one age class, within which age predicts little.
SIBLINGS_AGE_FACTOR = 2.0


class Turn(IntEnum):
    """The rows of the table of ``eviction_order``. The lowest goes first."""

    SUPERSEDED = 1
    OUTDATED_EXTRACTION = 2
    OUTDATED = 3
    SPARE = 4
    OLD_ABOVE_SHARE = 5
    YOUNG_ABOVE_SHARE = 6
    OLD = 7


class Candidate(Struct, frozen=True):
    """An evictable replica, cached directory or partial file.

    ``freed_bytes``: what evicting it frees. ``last_used_s``: when it was last served or read.
    ``replicas_elsewhere``: how many other nodes are known to have it. ``users``: who is charged for
    it. ``young``: it was used within ``cache.min_age``. ``unfinished``: it is a partial file.
    The last three matter only where there are ``Shares``.
    """

    copy_id: CopyId
    freed_bytes: int
    last_used_s: float
    replicas_elsewhere: int = 0
    users: tuple[str, ...] = ()
    young: bool = False
    unfinished: bool = False


class Shares(Struct, frozen=True):
    """The share, and the charges of the users who are above it.

    A user is *charged* in full for every replica that they have a link to, so that one user's
    requests never change what another is charged. The *share* is an equal part of the cache, or
    what the requester would hold, if that is more. So the requester is never above it.
    """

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


Worth = tuple[float, ...]
# A copy's sort key within its turn at ``now_s``; the lowest is evicted first. It is a parameter so
# that the simulator can compare alternatives.
Policy = Callable[[Candidate, float], Worth]


def replicas_elsewhere_first(candidate: Candidate, now_s: float) -> Worth:
    """Evict by age class, and within a class first the replicas that other nodes have.

    The last replica of a file used within ``WANTED_S`` goes last. An age class spans a factor of
    two: with skewed popularity the chance of reuse falls roughly as 1 / age, so within a class age
    matters less than the cost of fetching the file again. That is a read from the file server
    only for the last replica. Without information about other nodes, this is plain LRU.
    """
    age_s = max(now_s - candidate.last_used_s, AGE_MIN_S)
    _, age_class = math.frexp(age_s)
    return (
        not candidate.replicas_elsewhere and age_s < WANTED_S,
        -age_class,
        not candidate.replicas_elsewhere,
        candidate.last_used_s - now_s,
    )


def eviction_order(
    candidates: Iterable[Candidate],
    now_s: float,
    shares: Shares | None = None,
    policy: Policy = replicas_elsewhere_first,
) -> list[Candidate]:
    """The order in which copies go, until there is room. None goes while it is pinned, claimed,
    held or in use.

    | turn | what goes                                         | in which order                    |
    | ---- | ------------------------------------------------- | --------------------------------- |
    | 1    | Replicas without a link whose later version is    | Any, 64 at a time                 |
    |      | cached                                            |                                   |
    | 2    | Old extractions of outdated archives              | All at once                       |
    | 3    | Other outdated replicas without a link            | Any, 64 at a time                 |
    | 4    | Unused snapshots and packs, and the old other     | The snapshots and packs as needed |
    |      | versions of the requested file                    | and the versions all at once      |
    | 5    | Old copies whose users are all above the share,   | By age                            |
    |      | or that have no user while someone is above it    |                                   |
    | 6    | Young copies whose users are all above the share, | The user with the most first, and |
    |      | if unused for ``cache.min_age_above_share``       | of that user's copies by age      |
    | 7    | All other old copies, and idle partial files      | By age                            |

    *Old* is unused for ``cache.min_age``, and *young* is the rest. ``Shares`` defines the share. A
    user is above it only until the copies that go earlier have brought them down to it. *By age* is
    the least recently used first, except as ``replicas_elsewhere_first`` prefers what other nodes
    have. ``choose_victims`` then spares each copy that the other victims make needless.

    A partial file moves up to turn 5 if its user has a later copy in turn 6, since a job may be
    about to open that.

    Without ``shares``, the room is for a user at ``cache.max_usage_per_user``. Only that user's
    copies go, turn 4 is left out, and turns 5 to 7 are one, by age.

    The ``candidates`` are those of turns 5 to 7, and a young one that has no turn is left out of
    the result. Turns 1 to 4 have no order within them, so the ``Evictor`` takes them straight from
    the disk's lists, by the numbers of ``Turn``. Ties are broken by id.
    """
    worths = {copy: policy(copy, now_s) for copy in candidates}
    ranks = worths if shares is None else _ranks_by_share(worths, shares)
    return sorted(ranks, key=lambda copy: (ranks[copy], copy.copy_id))


def _ranks_by_share(worths: Mapping[Candidate, Worth], shares: Shares) -> dict[Candidate, Worth]:
    """The sort key of each copy that has a turn, which begins with that turn.

    This is progressive filling, which tends to max-min fairness: space moves only from a user who
    has more to one who then has less.

    Invariant: a young copy has a turn only if all its users are above the share without the copies
    that they lose before it.
    """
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
                ranks[copy] = (Turn.YOUNG_ABOVE_SHARE, -least_excess_bytes, *worths[copy])
        elif copy.unfinished:  # never young, so in turn 5 it would go before far older copies
            ranks[copy] = (Turn.OLD, *worths[copy])
        elif is_above_share or (shares.above and not copy.users):
            ranks[copy] = (Turn.OLD_ABOVE_SHARE, *worths[copy])
        else:
            ranks[copy] = (Turn.OLD, *worths[copy])

    for partial in _partials_before_young(ranks):
        ranks[partial] = (Turn.OLD_ABOVE_SHARE, *worths[partial])
    return ranks


def _partials_before_young(copies: Collection[Candidate]) -> list[Candidate]:
    """The partial files that were last used before one of their user's young ``copies``."""
    by_use = sorted(copies, key=lambda copy: copy.last_used_s)
    latest_s = {user: copy.last_used_s for copy in by_use if copy.young for user in copy.users}
    return [
        copy
        for copy in copies
        if copy.unfinished and any(copy.last_used_s < latest_s.get(user, 0) for user in copy.users)
    ]


def choose_victims(
    candidates: Iterable[Candidate],
    wanted_bytes: int,
    now_s: float,
    policy: Policy = replicas_elsewhere_first,
    *,
    shares: Shares | None = None,
) -> list[Candidate]:
    """The first candidates in ``eviction_order`` that free ``wanted_bytes``, less needless ones.

    Empty if all together would not.
    """
    order = eviction_order(candidates, now_s, shares, policy)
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
