"""Replica counts for eviction: caching and timeouts."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Coroutine, Mapping
from pathlib import Path
from typing import Any

import pytest

from swarmcache.engine.daemon.pending import PendingRequests
from swarmcache.engine.daemon.upkeep import replicas_elsewhere
from swarmcache.engine.daemon.upkeep.replicas_elsewhere import ReplicasElsewhere
from swarmcache.engine.logic.node.events import AnswerHolders, HoldersWanted, NodeEvent, RequestGone
from swarmcache.engine.wire.control import LOCATE_MAX, Holders
from swarmcache.store.room.space import UNCOUNTED_MAX_BYTES
from tests.support.local_daemons import LocalDaemons

FIRST, SECOND, THIRD = (bytes([number]) * 32 for number in range(3))

Answer = Callable[[HoldersWanted], AnswerHolders | None]


@pytest.fixture(autouse=True)
def long_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    """On a busy test machine a reply can take longer than the real timeout."""
    monkeypatch.setattr(replicas_elsewhere, "ANSWER_MAX_S", 30.0)


class Machine:
    """A fake state machine that records events and replies to holder queries."""

    def __init__(self, answer: Answer) -> None:
        self.answer = answer
        self.events: list[NodeEvent] = []
        self.pending = PendingRequests(self.handle)

    def handle(self, event: NodeEvent) -> None:
        self.events.append(event)
        if isinstance(event, HoldersWanted) and (answer := self.answer(event)) is not None:
            self.pending.deliver(answer)


def counts(
    machine: Machine, *questions: list[bytes], between: Callable[[], None] = lambda: None
) -> list[Mapping[bytes, int]]:
    """The results of making these queries one by one from a thread."""

    async def ask_all() -> list[Mapping[bytes, int]]:
        async with asyncio.TaskGroup() as group:

            def spawn(coroutine: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
                return group.create_task(coroutine)

            elsewhere = ReplicasElsewhere(machine.pending, spawn)
            found = []
            for question in questions:
                found.append(await asyncio.to_thread(elsewhere.counts, question))
                between()
            return found

    return asyncio.run(ask_all())


def two_and_none(wanted: HoldersWanted) -> AnswerHolders:
    holders = [Holders(0 if each == SECOND else 2) for each in wanted.version_ids]
    return AnswerHolders(wanted.request, holders, "")


def test_the_counts_come_from_the_tracker() -> None:
    assert counts(Machine(two_and_none), [FIRST, SECOND]) == [{FIRST: 2, SECOND: 0}]


def test_a_reply_is_cached_for_a_few_seconds(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    now_s = time.monotonic()
    monkeypatch.setattr(replicas_elsewhere, "now_s", lambda: now_s)
    machine = Machine(two_and_none)

    def later() -> None:
        nonlocal now_s
        now_s += replicas_elsewhere.KNOWN_S * 0.6

    found = counts(machine, [FIRST], [SECOND], [THIRD], between=later)

    assert found == [{FIRST: 2}, {FIRST: 2}, {THIRD: 2}]
    assert machine.events == [HoldersWanted(1, [FIRST], 0), HoldersWanted(2, [THIRD], 0)]


def test_a_query_is_limited_to_one_message() -> None:
    version_ids = [number.to_bytes(32) for number in range(LOCATE_MAX + 1)]

    (found,) = counts(Machine(two_and_none), version_ids)

    assert list(found) == version_ids[:LOCATE_MAX]


def test_without_a_tracker_nothing_is_known() -> None:
    assert counts(Machine(lambda _: AnswerHolders(1, None, "no tracker")), [FIRST]) == [{}]


def test_a_hung_tracker_costs_one_short_timeout(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(replicas_elsewhere, "ANSWER_MAX_S", 0.05)
    machine = Machine(lambda _: None)
    began_s = time.monotonic()

    assert counts(machine, [FIRST], [FIRST]) == [{}, {}]
    assert time.monotonic() - began_s >= 0.05
    assert machine.events == [HoldersWanted(1, [FIRST], 0), RequestGone(1)]


@pytest.mark.slow
def test_eviction_prefers_a_replicated_file_to_a_last_replica(
    tmp_path: Path,
) -> None:
    size_bytes = 1 << 20
    files = [tmp_path / name for name in ("lonely", "common", "new")]
    for file in files:
        file.write_bytes(file.name.encode() * (size_bytes // len(file.name)))
    settings = f"""
        cache.max_usage = {UNCOUNTED_MAX_BYTES + 5 * size_bytes // 2}
        cache.min_age = "0s"
        file_servers.fs.paths = ["{tmp_path}"]
        """
    with LocalDaemons(tmp_path) as local:
        local.start_tracker()
        node, other = (local.start_daemon(name, settings) for name in "ab")
        node.get(*files[:2])
        other.get(files[1])
        node.wait_until_idle()

        node.get(files[2])

        assert {each["path"] for each in node.listed()} == {str(files[0]), str(files[2])}
