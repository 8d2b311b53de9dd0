"""A download's waits for its turn: at busy peers, and for one of the node's pipelines.

Such a download is *queued*, which is no stall. ``busy_peers.py`` decides when it stops waiting for
busy peers, and ``pipeline_rotation.py`` when it hands a pipeline over to another download.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

from swarmcache.engine.logic.node.torrenting.upload_slots import DELAYED_S

# Busy peers answer more often than this. After a longer gap the node has had nothing to ask for, as
# behind a slow file server, and its wait starts again.
ANSWER_GAP_MAX_S = 2 * DELAYED_S


@dataclass(slots=True)
class Queueing:
    """Whether, and since when, one download waits for its turn."""

    queued_at_s: float = -math.inf  # when it was last known to be queued
    busy_since_s: float = math.inf  # since when it has had busy answers without a gap
    waits_for_pipeline: bool = False  # other downloads have all pipelines
    slice_began_s: float = -math.inf  # the start of its latest time slice

    def queued_until_s(self, stall_s: float) -> float:
        """Until when the download counts as queued, unless an event comes first."""
        return math.inf if self.waits_for_pipeline else self.queued_at_s + stall_s

    def peer_was_busy(self, now_s: float) -> None:
        """A peer has refused a request, or reported a delay."""
        if now_s > self.queued_at_s + ANSWER_GAP_MAX_S:
            self.busy_since_s = now_s
        self.busy_since_s = min(self.busy_since_s, now_s)  # after a wait for a pipeline
        self.queued_at_s = now_s

    def set_waiting_for_pipeline(self, waiting: bool, now_s: float) -> None:
        """Record whether it waits for a pipeline. The stall timeout starts after that wait."""
        if self.waits_for_pipeline:
            self.queued_at_s = now_s
        self.waits_for_pipeline = waiting

    def begin_slice(self, now_s: float) -> None:
        self.slice_began_s = now_s
