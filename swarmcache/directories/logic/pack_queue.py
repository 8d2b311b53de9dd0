"""The packs that a build still lacks, and whether each travels in a group or singly.

The tracker divides one batch of packs into groups (``engine/logic/tracker/groups.py``), and the
next batch follows when these have ended. A pack that is in no group is a download of its own.

Invariant: a missing pack is in exactly one place: a batch, a group, or among the single packs.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Collection
from itertools import groupby

from msgspec import Struct

from swarmcache.chunks import chunks_in, mask_from_bytes
from swarmcache.directories.logic import events as ev
from swarmcache.directories.logic.events import RequestEffect
from swarmcache.engine.logic.groups import MEMBERS_MIN
from swarmcache.engine.wire.control import LOCATE_MAX
from swarmcache.engine.wire.snapshot import PACKS_IN_FLIGHT, Snapshot

# Batches are counted from the start of the snapshot, so that all nodes agree on them.
PAGE_SEGMENTS = LOCATE_MAX
# The rest of a group that has ended early is divided again, but not for ever.
DIVISIONS_MAX = 3
ASK_AGAIN_S = 0.1  # while a new tracker waits for the holders to announce their packs

DAEMON_MAX_BYTES = 128 << 20
REQUEST_MAX_BYTES = DAEMON_MAX_BYTES // 2  # a request that is stuck leaves half to the others
REFILL_AT = 0.75  # of the limits of a request


class _Batch(Struct):
    """The indexes of the missing segments in one range of ``PAGE_SEGMENTS``.

    ``divisions``: how often the tracker has divided these segments.
    """

    segments: list[int]
    divisions: int = 0


class PackQueue:
    """The segments of one build. Call ``advance`` after each change."""

    def __init__(self, snapshot: Snapshot, plan: ev.Planned, budget: PackBudget) -> None:
        self._snapshot = snapshot
        self.packs = plan.packs
        self._budget = budget

        batches = groupby(sorted(plan.remote), lambda index: index // PAGE_SEGMENTS)
        self._batches = deque(_Batch(list(segments)) for _, segments in batches)
        self._asking = False  # the tracker's reply about the first batch is awaited
        self.ask_again_at_s = math.inf
        self._groups = 0  # how many groups of the first batch are under way
        self._grouped: set[int] = set()  # the segments that those groups have yet to deliver

        remote = set(plan.remote)
        self._singles = deque(index for index in plan.packs if index not in remote)
        self._filling: dict[int, int] = {}  # the bytes taken from the budget, by single segment

    @property
    def done(self) -> bool:
        return not (self._batches or self._singles or self._filling)

    def advance(self, now_s: float) -> list[RequestEffect]:
        """Start whatever may start now."""
        if now_s >= self.ask_again_at_s:
            self.ask_again_at_s = math.inf
        return [*self._ask(), *self._fill_singles()]

    def divided(self, event: ev.GroupsFound, now_s: float) -> list[RequestEffect]:
        """Start the groups of the first batch."""
        self._asking = False
        if event.later:
            self.ask_again_at_s = now_s + ASK_AGAIN_S
            return []

        batch = self._batches[0]
        effects: list[RequestEffect] = []
        for group in event.groups:
            segments = [batch.segments[place] for place in chunks_in(mask_from_bytes(group.packs))]
            self._grouped.update(segments)
            effects.append(ev.FillGroup(self._snapshot, segments, group.split))
        self._groups = len(effects)

        self._singles.extend(index for index in batch.segments if index not in self._grouped)
        batch.segments = []
        batch.divisions += 1
        return effects

    def filled(self, index: int) -> None:
        """Note that the pack of a segment has been unpacked."""
        if index in self._grouped:
            self._grouped.remove(index)
        else:
            self._budget.give_back(self._filling.pop(index))

    def group_ended(self) -> None:
        """After the last group of a batch, the packs that have not arrived return to it."""
        self._groups -= 1
        if not self._groups:
            self._batches[0].segments = sorted(self._grouped)
            self._grouped.clear()

    def release(self) -> None:
        """Give the memory back to the budget, once all operations have been cancelled."""
        self._budget.give_back(sum(self._filling.values()))
        self._filling.clear()

    def check(self) -> None:
        """Assert the invariant, and that every pack will be asked for."""
        batched = [index for batch in self._batches for index in batch.segments]
        missing = [*batched, *self._grouped, *self._singles, *self._filling]
        assert len(set(missing)) == len(missing), "a pack is wanted twice"
        assert self._filling or not self._singles, "a segment would never be filled"
        assert self._batch_is_busy or not self._batches, "a batch would never be divided"

    @property
    def _batch_is_busy(self) -> bool:
        return self._asking or self._groups > 0 or self.ask_again_at_s < math.inf

    def _ask(self) -> list[RequestEffect]:
        """Ask the tracker to divide the next batch. The packs of an unsuitable batch go singly."""
        while self._batches and not self._batch_is_busy:
            batch = self._batches[0]
            if len(batch.segments) >= MEMBERS_MIN and batch.divisions < DIVISIONS_MAX:
                self._asking = True
                return [ev.FindGroups(self._snapshot, batch.segments)]
            self._singles.extend(self._batches.popleft().segments)
        return []

    def _fill_singles(self) -> list[RequestEffect]:
        """Start as many single packs as the memory budget allows."""
        if not self._budget.is_time_to_refill(self._filling.values()):
            return []

        effects: list[RequestEffect] = []
        while self._singles:
            size_bytes = self.packs[self._singles[0]].pack_bytes
            if not self._budget.take(size_bytes, self._filling.values()):
                break
            index = self._singles.popleft()
            self._filling[index] = size_bytes
            effects.append(ev.FillSegment(self._snapshot, index))
        return effects


class PackBudget:
    """Bounds the memory of the packs that a daemon has requested but not yet unpacked.

    No request waits for another, whose file server may hang: each may always have one pack, and
    takes further ones only while they fit.
    """

    def __init__(self) -> None:
        self.used_bytes = 0

    @staticmethod
    def is_time_to_refill(held_bytes: Collection[int]) -> bool:
        """Whether a request whose packs have these sizes should begin further ones.

        Packs that begin together share the frames of their messages to the tracker and the peers.
        """
        return (
            len(held_bytes) <= REFILL_AT * PACKS_IN_FLIGHT
            and sum(held_bytes) <= REFILL_AT * REQUEST_MAX_BYTES
        )

    def take(self, size_bytes: int, held_bytes: Collection[int]) -> bool:
        """Take room for a pack, if a request whose packs have these sizes may have another."""
        fits = (
            len(held_bytes) < PACKS_IN_FLIGHT
            and sum(held_bytes) + size_bytes <= REQUEST_MAX_BYTES
            and self.used_bytes + size_bytes <= DAEMON_MAX_BYTES
        )
        if held_bytes and not fits:
            return False
        self.used_bytes += size_bytes
        return True

    def give_back(self, size_bytes: int) -> None:
        self.used_bytes -= size_bytes
        assert self.used_bytes >= 0, "more was given back than taken"
