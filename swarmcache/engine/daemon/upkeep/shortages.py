"""Reports in the log and to ``doctor`` when jobs fall back for lack of room."""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections import Counter
from collections.abc import Mapping, Set
from typing import NamedTuple

from swarmcache.engine.daemon.context import Context
from swarmcache.engine.daemon.upkeep.usage import UsageMeter
from swarmcache.engine.logic.node.recent_fallbacks import RECENT_S
from swarmcache.engine.wire.status import Shortage
from swarmcache.errors import LocalError, ReasonCode
from swarmcache.system.clock import now_s
from swarmcache.values.units import rounded_size
from swarmcache.values.usage import (
    OF_JOBS,
    UsageByUser,
    Use,
    by_reason,
    by_user,
    kept,
    kept_bytes,
    kept_text,
)

log = logging.getLogger(__name__)

REASONS = (ReasonCode.NO_SPACE, ReasonCode.USER_LIMIT)
LOG_INTERVAL_S = 600.0
POLL_S = 2.0
USERS_NAMED_MAX = 3
USER_LIMIT_REMEDY = "the limit works; raise cache.max_usage_per_user only if users need more"
_REMEDIES = {
    Use.PINNED: "remove pins with swarmcache unpin --all-users PATH",
    Use.YOUNG: "lower cache.min_age or cache.min_age_above_share",
    Use.OUTPUTS: "ask the users to remove the outputs of cf -d that they have copied back",
}


class Room(NamedTuple):
    """The state of a cache that is short of room.

    ``min_free_binds``: on some disk the tighter limit is ``min_free``, not ``max_usage``.
    ``refused``: the names of the users who have recently been refused.
    """

    usage: UsageByUser
    min_free_binds: bool
    refused: Set[str]


class Shortages:
    """Follows the node's fallback counters. Use it in the event loop."""

    def __init__(self, context: Context, usage: UsageMeter) -> None:
        self._context = context
        self._usage = usage

    async def watch(self) -> None:
        """Log a warning after new fallbacks, at most every ``LOG_INTERVAL_S``."""
        logged_count, logged_s = 0, -math.inf
        while True:
            await asyncio.sleep(POLL_S)
            count = sum(self._context.state.session.fallbacks[reason] for reason in REASONS)
            if count == logged_count or now_s() < logged_s + LOG_INTERVAL_S:
                continue
            logged_count, logged_s = count, now_s()
            try:
                await self._usage.current()
                shortage = await self.current()
            except LocalError as error:
                log.error("jobs fall back for lack of room; cannot measure the cache: %s", error)
            else:
                if shortage is not None:
                    log.warning("%(problem)s; %(users)s: %(remedy)s", shortage)

    async def current(self) -> Shortage | None:
        """The fallbacks of the last ``RECENT_S``, if there were any. Raises LocalError.

        It takes the usage as last measured: an iterator asks for the status after each refusal.
        """
        context, cache = self._context, self._context.cache
        recent = context.state.session.recent_fallbacks.counts(now_s())
        counts = {reason: recent[reason] for reason in REASONS if reason in recent}
        if not counts:
            return None

        binds = await context.on_all_disks(cache.min_free_binds, pool=context.threads.query)
        oldest_s = time.monotonic() - RECENT_S
        refused = {user for user, at_s in list(cache.hooks.refused_s.items()) if at_s > oldest_s}
        return explain(counts, Room(self._usage.latest, binds, refused))


def explain(counts: Mapping[str, int], room: Room) -> Shortage:
    """Say what happened, what holds the space, and what helps."""
    totals, causes, remedies = by_reason(room.usage), [], []
    if count := counts.get(ReasonCode.NO_SPACE):
        causes.append(f"{count} for lack of room")
        if ReasonCode.USER_LIMIT not in counts and _one_user_keeps_others_out(room):
            remedies.append("limit what one user's jobs keep with cache.max_usage_per_user")
        remedies += [_REMEDIES[use] for use, _ in kept(totals)[:1] if use in _REMEDIES]
        if room.min_free_binds:
            remedies.append("free space on the cache's disk or lower cache.min_free")
        else:
            remedies.append("raise cache.max_usage")
    if count := counts.get(ReasonCode.USER_LIMIT):
        causes.append(f"{count} at the limit of a user")

    sizes = Counter({user: kept_bytes(usage) for user, usage in by_user(room.usage).items()})
    users = (+sizes).most_common(USERS_NAMED_MAX)
    return {
        "fallbacks": dict(counts),
        "problem": (
            f"jobs got original paths in the last hour, {' and '.join(causes)};"
            f" the cache takes {rounded_size(room.usage.total())}, of which"
            f" {kept_text(totals) or 'all may be evicted now'}"
        ),
        "users": ", ".join(f"{user} keeps {rounded_size(size)}" for user, size in users)
        or "no user keeps any",
        "remedy": ", or ".join(remedies) or USER_LIMIT_REMEDY,
    }


def _one_user_keeps_others_out(room: Room) -> bool:
    """Whether one user's jobs have most of what cannot be evicted, and another has been refused."""
    all_bytes = kept_bytes(by_reason(room.usage))
    return any(
        2 * sum(usage.get(use, 0) for use in OF_JOBS) > all_bytes and room.refused - {user}
        for user, usage in by_user(room.usage).items()
    )
