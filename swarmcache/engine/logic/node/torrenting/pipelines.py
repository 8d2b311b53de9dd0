"""Request pipelining: how many chunk requests a download keeps outstanding in each pipeline.

A *pipeline* is a sequence of requests to one peer on one connection. It occupies one upload slot
there and one receive buffer here, and it ends with its last outstanding request.

Between two chunks a pipeline would be idle for its *turnaround*: one round trip, plus the time to
hash and write. So it keeps enough further requests outstanding to cover that time at the measured
rate, which is the bandwidth-delay product. Where the turnaround is negligible the depth stays 1:
the later a chunk is chosen, the better rarest-first works.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field

# The measured rate is limited by the current depth. A gain above 1 lets the depth grow until the
# link is the limit, as BBR's congestion window does.
GAIN = 2.0
# A turnaround below this fraction of a chunk's transfer time is not worth pipelining, since the
# download's other pipelines use the link meanwhile.
NEGLIGIBLE = 0.1
# Four pipelines of the smallest chunks then have 64 MiB outstanding: 100 Gbit/s for 5 ms.
DEPTH_MAX = 64


@dataclass(slots=True, eq=False)
class Pipeline:
    """The requests of one download on one connection to a peer."""

    node: str
    number: int  # unique among the download's open pipelines
    # The first chunk of each outstanding request, with its position when it was sent, from 1.
    requests: dict[int, int] = field(default_factory=dict)
    free_since_s: float = -math.inf  # when the last request ended
    is_late: bool = False  # since then, the peer has used up the time planned for a long span
    draining: bool = False  # it gets no more requests

    def service_s(self, chunk: int, elapsed_s: float) -> float:
        """The mean time per chunk while this one was outstanding. Unlike the time between two
        arrivals, it is not distorted by bursts."""
        return elapsed_s / self.requests[chunk]


def pipeline_depth(turnaround_s: float, service_s: float) -> int:
    """How many requests keep a pipeline busy that delivers one chunk every ``service_s``.

    With 10 ms per chunk, that is one request for a turnaround of 0.5 ms, and three for 10 ms.
    """
    if service_s <= 0:
        return 1
    return 1 + math.ceil(min(max(GAIN * (turnaround_s / service_s - NEGLIGIBLE), 0), DEPTH_MAX - 1))
