"""Queries that local clients send to the tracker: its status, holders, and groups of packs.

Invariant: unless its client is gone, a query gets exactly one reply: the tracker's, or the reason
why the tracker is unavailable.
"""

from __future__ import annotations

from swarmcache.engine.logic.node.events import (
    AnswerHolders,
    AnswerPacks,
    AnswerStatus,
    HoldersWanted,
    NodeEffect,
    PacksWanted,
    StatusWanted,
)
from swarmcache.engine.logic.node.session import Session
from swarmcache.engine.wire.control import (
    DividePacks,
    Locate,
    Located,
    PacksDivided,
    Status,
    StatusRequest,
)


class TrackerQueries:
    """The pending queries."""

    def __init__(self, session: Session) -> None:
        self._session = session
        self._status: set[int] = set()
        self._holders: dict[int, int] = {}  # the number of file versions in each query
        self._packs: set[int] = set()

    # --- clients --------------------------------------------------------------------------------

    def want_status(self, event: StatusWanted, effects: list[NodeEffect]) -> None:
        """Forward a status request, or fail it if the tracker is unavailable."""
        if not self._session.connected:
            effects.append(AnswerStatus(event.request, None, self._session.reason))
        else:
            self._status.add(event.request)
            self._session.send(StatusRequest(event.request), effects)

    def want_holders(self, event: HoldersWanted, effects: list[NodeEffect]) -> None:
        """Forward a request for holders, or fail it if the tracker is unavailable."""
        if not self._session.connected:
            effects.append(AnswerHolders(event.request, None, self._session.reason))
        else:
            self._holders[event.request] = len(event.version_ids)
            query = Locate(event.request, event.version_ids, event.nodes_max)
            self._session.send(query, effects)

    def want_packs(self, event: PacksWanted, effects: list[NodeEffect]) -> None:
        """Forward a request for groups, if there is a tracker."""
        if self._session.is_registered:
            self._packs.add(event.request)
            self._session.send(DividePacks(event.request, event.version_ids), effects)
        else:
            effects.append(AnswerPacks(event.request, []))

    def gone(self, request: int) -> None:
        """Forget the query of a client that is gone."""
        self._status.discard(request)
        self._packs.discard(request)
        self._holders.pop(request, None)

    # --- the tracker ----------------------------------------------------------------------------

    def status_received(self, message: Status, effects: list[NodeEffect]) -> None:
        """Pass the tracker's reply to the client."""
        if message.request_id in self._status:
            self._status.remove(message.request_id)
            effects.append(AnswerStatus(message.request_id, message.cluster))

    def holders_received(self, message: Located, effects: list[NodeEffect]) -> None:
        """Pass the tracker's reply to the client, if it has one entry per file version."""
        asked = self._holders.pop(message.request_id, None)
        if asked == len(message.holders):
            effects.append(AnswerHolders(message.request_id, message.holders))
        elif asked is not None:
            reason = "the tracker's reply has the wrong number of entries"
            effects.append(AnswerHolders(message.request_id, None, reason))

    def packs_divided(self, message: PacksDivided, effects: list[NodeEffect]) -> None:
        """Pass the tracker's reply to the request."""
        if message.request_id in self._packs:
            self._packs.remove(message.request_id)
            effects.append(AnswerPacks(message.request_id, message.groups, message.later))

    def tracker_lost(self, effects: list[NodeEffect]) -> None:
        """Fail all pending queries. Call this after ``Session.end``."""
        reason = self._session.reason
        effects.extend(AnswerStatus(request, None, reason) for request in sorted(self._status))
        self._status.clear()
        effects.extend(AnswerHolders(request, None, reason) for request in sorted(self._holders))
        self._holders.clear()
        effects.extend(AnswerPacks(request, []) for request in sorted(self._packs))
        self._packs.clear()

    def check(self) -> None:
        """Assert the invariant."""
        assert self._session.connected or not (self._status or self._holders or self._packs), (
            "a pending query without a tracker"
        )
