"""Decides when an agent stops its daemon and deletes the cache. Pure logic.

SIGTERM does not end the swarm. It may be a warning, as at the start of a preemption's grace time,
and a job that is being cancelled still needs its copies to save a checkpoint.

Slurm does not close an agent's stdin when it kills the coordinator. So the coordinator sends
heartbeats, and counts as gone if they cease after SIGTERM. Silence alone means nothing, because
the coordinator may be suspended.

Invariant: without the order to stop, an agent stays while the job has a process on its node.
"""

from __future__ import annotations

from collections.abc import Callable

from msgspec import Struct

HEARTBEAT_S = 0.5
ALIVE_S = 2.0  # between the heartbeats of an agent
# Short, because Slurm's SIGKILL follows SIGTERM after 30 s by default.
SILENCE_MAX_S = 3.0


class Lifetime(Struct):
    """What an agent knows. ``stopped``: the coordinator has sent ``Stop``.

    ``heard_s``: when it last heard from the coordinator. ``terminated``: SIGTERM has arrived.
    """

    heard_s: float
    terminated: bool = False
    stdin_ended: bool = False
    stopped: bool = False
    is_comparer: bool = False  # it compares the mounted files with their originals in the end

    def is_cut_off(self, now_s: float) -> bool:
        """Whether the coordinator is gone."""
        return self.stdin_ended or (self.terminated and now_s > self.heard_s + SILENCE_MAX_S)

    def is_over(self, now_s: float, job_has_process: Callable[[], bool]) -> bool:
        return self.stopped or (self.is_cut_off(now_s) and not job_has_process())
