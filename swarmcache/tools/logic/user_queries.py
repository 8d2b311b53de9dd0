"""The rules for the ``replicas`` and ``forget`` of a user who is no admin: their reach and cost.

Each daemon keeps an *allowance* of working time for each user. Queries use it up, and it refills
slowly. So a loop that calls ``replicas`` takes only a small share of each node's time.
"""

from __future__ import annotations

import math
from collections import Counter

from msgspec.structs import replace

from swarmcache.engine.wire.control import (
    AboutCopies,
    AdminPage,
    AdminQuery,
    ReplicasForgotten,
    ReportUsage,
)
from swarmcache.errors import LocalError
from swarmcache.values.usage import Use

ALLOWANCE_S = 120.0
REFILL_RATE = 0.05  # seconds of work per second
QUERY_COST_S = 0.5  # besides the measured time, for the sweep and other work that follows a query
RELAY_COST_S = 0.002  # per node that a daemon calls
OF_USER_MAX = 2  # at once on one daemon
OF_ALL_MAX = 32
SOMEONE_ELSE = "an admin or the site list"  # only they can pin a user's directory


class QueryRefused(LocalError):
    """A user's query is not allowed. The text names nothing of other users."""


def narrowed(query: AdminQuery, uid: int, name: str) -> AboutCopies:
    """The query for only the copies of the user who has sent it. Raises QueryRefused.

    Another name is refused and not just replaced, or ``forget --user bob`` would remove all
    that the caller has.
    """
    if isinstance(query, ReportUsage) or set(query.users) - {name}:
        raise QueryRefused("only root and the daemon's own user may ask about other users")
    return replace(query, users=[name], caller_uid=uid)


def without_others(page: AdminPage) -> AdminPage:
    """A page without the names of those who have pinned the caller's directories."""
    if not isinstance(page, ReplicasForgotten):
        return page
    kept = [
        replace(each, by=SOMEONE_ELSE) if each.use is Use.PINNED and each.by else each
        for each in page.kept
    ]
    return replace(page, kept=kept)


class Allowances:
    """The running queries of each uid on one daemon, and the time that it has used."""

    def __init__(self) -> None:
        self._running = Counter[int]()
        self._full_at_s: dict[int, float] = {}

    def begin(self, uid: int) -> None:
        """Count a query as running, until ``end``. Raises QueryRefused."""
        if self._running[uid] >= OF_USER_MAX:
            raise QueryRefused(f"{OF_USER_MAX} of your queries are running: wait until one ends")
        if self._running.total() >= OF_ALL_MAX:
            raise QueryRefused(f"{OF_ALL_MAX} queries of users are running: try again later")
        self._running[uid] += 1

    def end(self, uid: int) -> None:
        self._running -= Counter([uid])

    def charge(self, uid: int, cost_s: float, now_s: float) -> None:
        self._full_at_s = {key: at_s for key, at_s in self._full_at_s.items() if at_s > now_s}
        self._full_at_s[uid] = self._full_at_s.get(uid, now_s) + cost_s / REFILL_RATE

    def check(self, uid: int, now_s: float) -> None:
        """Raise QueryRefused if a user's allowance is used up."""
        full_in_s = self._full_at_s.get(uid, now_s) - now_s
        wait_s = full_in_s - ALLOWANCE_S / REFILL_RATE
        if wait_s >= 0:
            raise QueryRefused(
                f"your queries have used up their {ALLOWANCE_S:g} s of the daemon's time:"
                f" try again in {math.floor(wait_s) + 1} s, or use ls and rm there"
            )
