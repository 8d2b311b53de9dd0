"""Groups a file server's accesses into bursts, to count the transfers under way at once."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterable

# How far a read may begin from the end of the burst that it belongs to: twice the 128 KiB that
# Linux reads ahead by default.
NEAR_BYTES = 256 * 1024


@dataclasses.dataclass(frozen=True, slots=True)
class Access:
    """One successful SFTP read or write.

    Times are from `time.monotonic()`: `asked_s`, when the request reached the file server;
    `answered_s`, when the last byte of the reply was sent. `length` is the number of bytes
    transferred, which at the end of a file is less than was requested.
    """

    asked_s: float
    answered_s: float
    host: str
    path: str
    offset: int
    length: int


@dataclasses.dataclass(slots=True)
class Burst:
    """A run of accesses of one host to nearly contiguous, growing offsets of one file."""

    host: str
    path: str
    begin_s: float
    end_s: float
    end_offset: int


def group_bursts(accesses: Iterable[Access], pause_s: float) -> list[Burst]:
    """Group `accesses`, which are ordered by `asked_s`, into bursts."""
    found: list[Burst] = []
    latest: dict[tuple[str, str], list[Burst]] = {}
    for access in accesses:
        bursts = latest.setdefault((access.host, access.path), [])
        bursts[:] = [burst for burst in bursts if access.asked_s - burst.end_s <= pause_s]
        near = [b for b in bursts if abs(access.offset - b.end_offset) <= NEAR_BYTES]
        if near:
            burst = min(near, key=lambda b: abs(access.offset - b.end_offset))
        else:
            burst = Burst(access.host, access.path, access.asked_s, access.answered_s, 0)
            bursts.append(burst)
            found.append(burst)
        burst.end_s = max(burst.end_s, access.answered_s)
        burst.end_offset = max(burst.end_offset, access.offset + access.length)
    return found


def hosts_peak(bursts: Iterable[Burst]) -> int:
    """The largest number of hosts with a burst at one instant."""
    return keys_peak((burst, burst.host) for burst in bursts)


def keys_peak(bursts: Iterable[tuple[Burst, object]]) -> int:
    """The largest number of distinct keys with a burst at one instant. Takes (burst, key) pairs;
    bursts are closed intervals."""
    edges = [
        edge
        for number, (burst, who) in enumerate(bursts)
        for edge in ((burst.begin_s, 0, number, who), (burst.end_s, 1, number, who))
    ]
    open_bursts: dict[object, int] = {}
    peak = 0
    for _, is_end, _, who in sorted(edges):
        open_bursts[who] = open_bursts.get(who, 0) + (-1 if is_end else 1)
        peak = max(peak, sum(count > 0 for count in open_bursts.values()))
    return peak
