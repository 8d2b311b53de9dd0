"""Confines the ``replicas`` and ``forget`` of users who are no admins.

``tools/logic/user_queries.py`` has the rules that need no I/O.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Callable, Collection, Iterator
from contextlib import asynccontextmanager, contextmanager

from swarmcache.disk import Cache
from swarmcache.engine.daemon.context import Context
from swarmcache.engine.wire.control import AdminPage
from swarmcache.errors import LocalError
from swarmcache.system.clock import now_s
from swarmcache.tools.logic.members import member_fields
from swarmcache.tools.logic.user_queries import (
    QUERY_COST_S,
    RELAY_COST_S,
    Allowances,
    QueryRefused,
    without_others,
)
from swarmcache.values.path_expansion import user_name

log = logging.getLogger(__name__)

NODES_VALID_S = 60.0  # the tracker's list serves all requests of one command


class UserQueries:
    """What one daemon lets such users do, as the relay and as the node that answers."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._allowances = Allowances()
        self._working = asyncio.Lock()  # all users together get one of the disk threads
        self._of_tracker: set[str] = set()
        self._of_tracker_until_s = 0.0

    @contextmanager
    def running(self, uid: int) -> Iterator[None]:
        """Count a query as running during the block. Raises QueryRefused."""
        self._allowances.check(uid, now_s())
        self._allowances.begin(uid)
        try:
            yield
        finally:
            self._allowances.end(uid)

    async def callable_among(self, uid: int, addresses: Collection[str]) -> set[str]:
        """The addresses that gossip or the tracker knows as running nodes. Charges the calls."""
        context = self._context
        self._allowances.charge(uid, len(addresses) * RELAY_COST_S, now_s())

        members = member_fields(context.gossip.known(), now_s()) if context.gossip else []
        known = {each["node"] for each in members if each["state"] in ("alive", "suspect")}
        known.add(context.address.node)
        if now_s() < self._of_tracker_until_s:
            known |= self._of_tracker

        if not known.issuperset(addresses):
            cluster, _ = await context.pending.cluster_status()
            self._of_tracker = {each["node"] for each in cluster["nodes"]} if cluster else set()
            self._of_tracker_until_s = now_s() + NODES_VALID_S
            known |= self._of_tracker
        return known.intersection(addresses)

    async def confined(
        self, uid: int, name: str, answer: Callable[[str], AsyncIterator[AdminPage]]
    ) -> AsyncIterator[AdminPage]:
        """This node's ``answer`` for each name that a user has here, while the allowance lasts.

        Raises QueryRefused.
        """
        context = self._context
        self._allowances.check(uid, now_s())  # a refused query costs nothing
        try:
            async with self._turn(uid):
                names = await context.on_disk(names_here, context.cache, uid, name)
            if not names:
                raise QueryRefused(
                    f"{name} is not the user with uid {uid} there: run this command on that node"
                )

            for pages in map(answer, names):
                while True:
                    async with self._turn(uid):
                        page = await anext(pages, None)
                    if page is None:
                        break
                    yield without_others(page)
        except QueryRefused:
            raise
        except LocalError as error:  # its text may have the path of another user's copy
            log.warning("cannot answer the query of %s: %s", name, error)
            raise QueryRefused("its cache has failed; the daemon's log has the cause") from error
        finally:
            self._allowances.charge(uid, QUERY_COST_S, now_s())

    @asynccontextmanager
    async def _turn(self, uid: int) -> AsyncIterator[None]:
        """Let the block work for a user, and charge its time. Raises QueryRefused."""
        async with self._working:
            began_s = now_s()
            self._allowances.check(uid, began_s)
            try:
                yield
            finally:
                self._allowances.charge(uid, now_s() - began_s, now_s())


def names_here(cache: Cache, uid: int, name: str) -> list[str]:
    """The names under which this node may have a caller's copies; none if it must refuse.

    A node that cannot resolve a uid files copies under its digits. Blocks. Raises LocalError.
    """
    if not is_same_user(cache, uid, name):
        return []
    digits = str(uid)
    has_both = digits != name and cache.user_named(digits).uid == uid
    return [digits, name] if has_both else [name]


def is_same_user(cache: Cache, uid: int, name: str) -> bool:
    """Whether this node gives the name and the uid of a caller to one user, or knows neither.

    Copies go by name and pins by uid, so either alone might select those of another person. A
    prefetch can bring copies for a user who is unknown here. Blocks. Raises LocalError.
    """
    uid_here = cache.user_named(name).uid
    if uid_here != -1:
        return uid_here == uid

    name_here = user_name(uid)
    owner_uid = cache.user_named(name_here).uid
    is_only_a_number = name_here == str(uid) and owner_uid == uid
    return owner_uid == -1 or is_only_a_number
