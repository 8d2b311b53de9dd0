"""How much of a node's CPU time and inotify limits the observer of a job may take. Pure logic."""

from __future__ import annotations

_PAUSE_MIN_S = 0.01
_PAUSE_MAX_S = 0.25  # the kernel queues 16,384 events, which is enough for 65,000 opens a second
_SAMPLING_PAUSE_MAX_S = 1.0
_USUAL_SAMPLE_S = 0.0003  # the CPU time for a few processes
# An event takes about 1 microsecond. Those beyond this share of a core and the reserve are lost.
EVENTS_SHARE, EVENTS_RESERVE_S = 0.006, 0.2
_TIDYING_PAUSE_MIN_S, _TIDYING_PAUSE_MAX_S = 5.0, 60.0


class Pace:
    """Schedules an observer's work: reading inotify events, sampling /proc, and removing watches.

    Costs are CPU time.

    A job of a few seconds gets hundreds of samples. After 100 s they take 0.03 % of a core.
    """

    def __init__(self, began_s: float) -> None:
        self._began_s = self._sample_at_s = self._credited_at_s = began_s
        self._tidy_at_s = began_s + _TIDYING_PAUSE_MIN_S
        self._credit_s = EVENTS_RESERVE_S  # a token bucket

    def pause_s(self, now_s: float) -> float:
        return min(max(0.0, self._sample_at_s - now_s), _PAUSE_MAX_S)

    def may_take_events(self, now_s: float) -> bool:
        """Refill the token bucket, and return whether it has CPU time for reading events."""
        earned_s = (now_s - self._credited_at_s) * EVENTS_SHARE
        self._credit_s = min(EVENTS_RESERVE_S, self._credit_s + earned_s)
        self._credited_at_s = now_s
        return self._credit_s > 0

    def note_events(self, cost_s: float) -> None:
        self._credit_s -= cost_s

    def may_sample(self, now_s: float) -> bool:
        return now_s >= self._sample_at_s

    def note_sample(self, cost_s: float, now_s: float) -> None:
        """Schedule the next sample. The pause grows with the job's age and this sample's cost."""
        age_s = now_s - self._began_s
        usual_pause_s = min(max(_PAUSE_MIN_S, age_s / 100), _SAMPLING_PAUSE_MAX_S)
        self._sample_at_s = now_s + usual_pause_s * max(1.0, cost_s / _USUAL_SAMPLE_S)

    def take_tidying(self, now_s: float) -> bool:
        """Whether it is time to remove needless watches."""
        if now_s < self._tidy_at_s:
            return False
        self._tidy_at_s = now_s + min(now_s - self._began_s, _TIDYING_PAUSE_MAX_S)
        return True


def watch_allowance(instances: int, instances_max: int, watches: int, watches_max: int) -> int:
    """How many watches an observer may add, given the user's present use, with its own instance.

    Observers leave half of both limits to other programs. Each instance may be that of another
    observer, which is about to add its watches.
    """
    if instances > instances_max // 2:
        return 0
    return max(0, watches_max // 2 - watches) // max(1, instances)
