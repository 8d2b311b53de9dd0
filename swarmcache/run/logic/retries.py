"""Decides whether and when a node tries again to cache an input of a running job. Pure logic."""

from __future__ import annotations

from collections.abc import Iterator

from swarmcache.errors import ReasonCode

# The causes of a fallback that pass by themselves.
TRANSIENT = frozenset(
    {
        ReasonCode.FILE_SERVER_HANGS,
        ReasonCode.NO_TRACKER,
        ReasonCode.OVERLOADED,
        ReasonCode.SOURCE_FAILED,
        ReasonCode.STALLED,
        ReasonCode.TIMEOUT,
        ReasonCode.DAEMON_FAILED,
    }
)
_PAUSE_MAX_S = 600.0  # an attempt may cost the file server a scan


def pauses_s() -> Iterator[float]:
    """Exponential backoff, for as long as the job runs."""
    pause_s = 1.0
    while True:
        yield pause_s
        pause_s = min(2 * pause_s, _PAUSE_MAX_S)
