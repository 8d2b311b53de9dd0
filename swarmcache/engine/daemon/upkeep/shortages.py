"""Reports in the log and to ``doctor`` when jobs fall back for lack of room."""

from __future__ import annotations

import asyncio
import logging
import math
from collections import Counter, deque

from swarmcache.disk import Holdings
from swarmcache.engine.daemon.context import Context
from swarmcache.engine.wire.status import Shortage
from swarmcache.errors import LocalError, ReasonCode
from swarmcache.system.clock import now_s
from swarmcache.values.units import rounded_size

log = logging.getLogger(__name__)

REASONS = (ReasonCode.NO_SPACE, ReasonCode.USER_LIMIT)
RECENT_S = 3600.0
LOG_INTERVAL_S = 600.0
# The fallback counters are read this often, and the cache is measured at most this often.
POLL_S = 2.0
USERS_NAMED_MAX = 3


class Shortages:
    """Follows the node's fallback counters. Use it in the event loop."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._counted: Counter[str] = Counter()
        self._recent: deque[tuple[float, Counter[str]]] = deque()  # increases, with their times
        self._holdings: tuple[float, Holdings] | None = None

    async def watch(self) -> None:
        """Log a warning after new fallbacks, at most every ``LOG_INTERVAL_S``."""
        logged_count, logged_s = 0, -math.inf
        while True:
            await asyncio.sleep(POLL_S)
            self._poll()
            if self._counted.total() == logged_count or now_s() < logged_s + LOG_INTERVAL_S:
                continue
            logged_count, logged_s = self._counted.total(), now_s()
            try:
                shortage = await self.current()
            except LocalError as error:
                log.error("jobs fall back for lack of room; cannot measure the cache: %s", error)
            else:
                if shortage is not None:
                    log.warning("%(problem)s; %(users)s: %(remedy)s", shortage)

    async def current(self) -> Shortage | None:
        """The fallbacks of the last ``RECENT_S``, if there were any. Raises LocalError."""
        self._poll()
        if not self._recent:
            return None
        counts = sum((increase for _, increase in self._recent), Counter[str]())
        if self._holdings is None or now_s() > self._holdings[0] + POLL_S:
            context = self._context
            holdings = await context.on_all_disks(
                context.cache.holdings, pool=context.threads.query
            )
            self._holdings = (now_s(), holdings)
        return explain(counts, self._holdings[1])

    def _poll(self) -> None:
        """Record the increase of the counters, and forget increases older than ``RECENT_S``."""
        fallbacks = self._context.state.session.fallbacks.copy()
        counted = Counter({reason: fallbacks.get(reason, 0) for reason in REASONS})
        if increase := counted - self._counted:
            if self._recent and self._recent[-1][0] > now_s() - POLL_S:
                self._recent[-1][1].update(increase)
            else:
                self._recent.append((now_s(), increase))
        self._counted = counted
        while self._recent and self._recent[0][0] < now_s() - RECENT_S:
            self._recent.popleft()


def explain(counts: Counter[str], holdings: Holdings) -> Shortage:
    """Say what happened, what holds the space, and what helps."""
    causes, remedies = [], []
    if count := counts[ReasonCode.NO_SPACE]:
        causes.append(f"{count} for lack of room")
        if holdings.min_free_binds:
            remedies.append("free space on the cache's disk or lower cache.min_free")
        else:
            remedies.append("raise cache.max_usage")
        if holdings.claimed_bytes:
            remedies.append("limit what a user's jobs keep with cache.max_usage_per_user")
        if holdings.young_bytes:
            remedies.append("lower cache.min_age or cache.min_age_above_share")
    if count := counts[ReasonCode.USER_LIMIT]:
        causes.append(f"{count} at the limit of a user")
        remedies.append("raise cache.max_usage_per_user")
    if holdings.pinned_bytes:
        remedies.append("remove pins with swarmcache unpin --all-users PATH")
    users = holdings.charges.most_common(USERS_NAMED_MAX)
    return {
        "fallbacks": dict(counts),
        "problem": (
            f"jobs got original paths in the last hour, {' and '.join(causes)};"
            f" the cache takes {rounded_size(holdings.used_bytes)}, of which"
            f" {rounded_size(holdings.pinned_bytes)} is pinned,"
            f" {rounded_size(holdings.claimed_bytes)} is claimed by running jobs and"
            f" {rounded_size(holdings.young_bytes)} was used within cache.min_age"
        ),
        "users": ", ".join(f"{user} has {rounded_size(size_bytes)}" for user, size_bytes in users)
        or "no user has copies",
        "remedy": ", or ".join(remedies),
    }
