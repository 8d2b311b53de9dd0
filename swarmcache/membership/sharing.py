"""A daemon's session in a swarm that jobs share: the I/O driver of ``Sharing``.

Such jobs elect one daemon as their tracker through the *meeting place*, a directory on the file
server. A *visit* reads the latest term there, or bids for the next one.
"""

from __future__ import annotations

import asyncio
import logging
import os
from collections.abc import Callable
from contextlib import suppress
from random import Random

import aiohttp

from swarmcache.engine.config import Config
from swarmcache.engine.logic.node.events import TrackerLost
from swarmcache.engine.wire.auth import Keyring
from swarmcache.engine.wire.control import NodeAddress
from swarmcache.engine.wire.status import TrackerSession
from swarmcache.errors import SwarmcacheError
from swarmcache.membership.logic import sharing
from swarmcache.membership.logic.failover import AskNode
from swarmcache.membership.logic.sharing import (
    BidForTerm,
    Exiting,
    PlaceFailed,
    ReadTerm,
    Sharing,
    SharingEffect,
    Started,
    Term,
    TermSeen,
    WarnAlone,
    WarnReplaced,
)
from swarmcache.membership.meeting_place import MeetingPlace
from swarmcache.membership.tracker_session import SessionHandler, TrackerClient
from swarmcache.system.service.event_loop import Spawn
from swarmcache.system.service.executor import ThreadPool

log = logging.getLogger(__name__)

# How long an ending job waits to record its departure in the meeting place. Without that record,
# the next job starts to read 3 s later.
LEAVE_MAX_S = 0.5


class SharedTrackerClient(TrackerClient):
    """A ``TrackerClient`` whose tracker is elected through the meeting place.

    Call ``meet`` after ``start``, and ``leave`` before the process exits.
    """

    _ask_s = sharing.ASK_S
    _change_level = logging.INFO  # the tracker changes whenever its job ends

    def __init__(
        self,
        config: Config,
        session: aiohttp.ClientSession,
        keyring: Keyring,
        address: NodeAddress,
        place: MeetingPlace,
        spawn: Spawn,
        handle: SessionHandler,
    ) -> None:
        self._sharing = Sharing(address.node, Random(os.urandom(16)))
        self._place = place
        self._last_asked = ""
        self._threads = ThreadPool(2, "meeting place")  # ``leave`` may overtake a visit
        self._last_visit: asyncio.Future[Term] | None = None
        super().__init__(config, session, keyring, address, self._sharing, spawn, handle)

    def meet(self, delegate: str) -> None:
        """Start to look for the tracker. ``delegate``: the node that visits for this job."""
        self._handle(TrackerLost(f"no tracker has been found through {self._place.path} yet"))
        self._shell.handle(Started(delegate))

    async def leave(self) -> None:
        """Stop being the tracker, without waiting for any other node."""
        earlier = self._last_visit
        idle = self._server is not None and self._server.is_idle(but_for=self._sharing.node)
        self._shell.handle(Exiting(idle))
        if self._last_visit is not None and self._last_visit is not earlier:
            await asyncio.wait([self._last_visit], timeout=LEAVE_MAX_S)

    async def stop(self) -> None:
        await super().stop()
        self._threads.shutdown(wait=False)

    def status(self) -> TrackerSession:
        """The state of the session.

        The elected node counts as the tracker, since there is no other.
        """
        tracker = self._sharing.session
        return {
            **super().status(),
            "tracker": tracker or self._last_asked or self._place.path,
            "tracker_mend": "" if tracker else "wait for the jobs to elect one",
            "tracker_connected": tracker is not None,
            "stand_in": None,
        }

    def _begin_acting(self, grants_from_s: float) -> None:
        self._slots = self._config.slots_table()  # not those of a job that has ended
        super()._begin_acting(grants_from_s)

    def _carry_out(self, effect: SharingEffect) -> None:  # type: ignore[override]
        match effect:
            case ReadTerm():
                self._visit(self._place.latest)
            case BidForTerm():
                self._visit(lambda: self._bid(effect.term))
            case WarnAlone():
                log.warning(
                    "this job runs alone until it can use the meeting place %s: %s",
                    self._place.path,
                    effect.reason,
                )
            case WarnReplaced():
                log.warning(
                    "the shared swarm's tracker at %s does not respond, so this job takes over. If"
                    " that job still runs, check that the nodes reach each other (--interface)",
                    effect.node,
                )
            case AskNode():
                self._last_asked = effect.node
                super()._carry_out(effect)
            case _:
                super()._carry_out(effect)

    def _bid(self, term: Term) -> Term:
        """Bid for a term, and return the latest one. The winner of term 1 prunes unused names."""
        latest = self._place.bid(term)
        if latest == term and term.number == 1:
            if self._place.has_twin():
                log.warning(
                    "this --share name has been used both with and without encryption; such jobs"
                    " form two swarms, and each reads the data once"
                )
            with suppress(SwarmcacheError):
                self._threads.submit(self._place.prune)
        return latest

    def _visit(self, function: Callable[[], Term]) -> None:
        """Access the meeting place in a thread; the result goes to the state machine."""
        loop = asyncio.get_running_loop()
        try:
            self._last_visit = loop.run_in_executor(self._threads, function)
        except SwarmcacheError as error:
            self._shell.handle(PlaceFailed(str(error)))
        else:
            self._last_visit.add_done_callback(self._visited)

    def _visited(self, visit: asyncio.Future[Term]) -> None:
        if visit.cancelled():
            return
        if (error := visit.exception()) is None:
            self._shell.handle(TermSeen(visit.result()))
        else:
            self._shell.handle(PlaceFailed(getattr(error, "strerror", None) or str(error)))
