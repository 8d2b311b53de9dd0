"""A query gets at most one reply, for any order of tracker and client events."""

from __future__ import annotations

from collections import Counter

from hypothesis import given
from hypothesis import strategies as st

from swarmcache.engine.logic.node.events import (
    AnswerHolders,
    AnswerStatus,
    HoldersWanted,
    NodeEffect,
    StatusWanted,
    TrackerConnected,
)
from swarmcache.engine.logic.node.session import Session
from swarmcache.engine.logic.node.tracker_queries import TrackerQueries
from swarmcache.engine.wire.control import Holders, Located, NodeAddress, Status

ACTIONS = ("status", "holders", "gone", "status reply", "holders reply", "connected", "lost")


@given(st.lists(st.tuples(st.sampled_from(ACTIONS), st.integers(0, 5)), max_size=40))
def test_every_query_gets_one_reply_unless_its_client_is_gone(
    steps: list[tuple[str, int]],
) -> None:
    session = Session(NodeAddress("a:1", 2), 0, lambda: 10.0)
    queries = TrackerQueries(session)
    asked: dict[int, str] = {}
    gone: set[int] = set()
    effects: list[NodeEffect] = []
    for number, (action, some) in enumerate(steps):
        request = list(asked)[-1 - some] if some < len(asked) else -1
        match action:
            case "status":
                asked[number] = action
                queries.want_status(StatusWanted(number), effects)
            case "holders":
                asked[number] = action
                queries.want_holders(HoldersWanted(number, [b"a" * 32]), effects)
            case "gone":
                gone.add(request)
                queries.gone(request)
            case "status reply":
                queries.status_received(Status(request, {}), effects)
            case "holders reply":
                queries.holders_received(Located(request, [Holders(0)] * (1 + some // 5)), effects)
            case "connected":
                session.begin(TrackerConnected(), [], [], 0.0, effects)
            case "lost":
                session.end("gone", 0.0)
                queries.tracker_lost(effects)
        queries.check()
    session.end("gone", 0.0)
    queries.tracker_lost(effects)

    answers = Counter(
        effect.request for effect in effects if isinstance(effect, AnswerStatus | AnswerHolders)
    )
    assert set(asked) - gone <= answers.keys() <= set(asked)
    assert all(count == 1 for count in answers.values())
    for effect in effects:
        if isinstance(effect, AnswerStatus | AnswerHolders):
            assert isinstance(effect, AnswerStatus) == (asked[effect.request] == "status")
