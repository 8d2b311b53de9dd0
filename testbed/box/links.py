"""Shapes, cuts and counts the traffic of a host's link.

Each host has one link, shaped by `tc tbf` at both ends: egress at its own `eth0`, ingress at its
port of the switch. Segmentation offload stays on, since a timer and a trip through the bridge for
each 1,500 bytes would take more CPU than the daemons under test. tbf counts the headers that an
offloaded packet will have, so the rate and the counters include IP and Ethernet headers, as on a
wire.
"""

from __future__ import annotations

import json

from testbed.box.keeper import Keeper

# The token bucket's size. tbf splits longer packets, so it must hold an offloaded one (64 KiB and
# the headers of its 45 segments). 256 KiB are 0.1 % of a 256 MiB transfer, and 10 ms at 200 Mbit/s,
# more than the 4 ms between two ticks of a slow kernel.
BURST_BYTES = 256 * 1024
# The longest queueing delay before a packet is dropped. At 200 Mbit/s this is 1.25 MB of buffer per
# port, as in a deep-buffered switch; packets to a busy node are delayed by that much.
QUEUE_S = 0.05
QUEUE_MIN_BYTES = 512 * 1024
# An unlimited link is shaped too, at an unreachable rate, so that counters and partitions work in
# the same way.
UNSHAPED_MBIT = 100_000.0
UNSHAPED_BURST_BYTES = 16 * 1024 * 1024

NETWORK = "10.77.0.0/16"


def _tbf(mbit: float | None, factor: int) -> tuple[str, int]:
    """Parameters of tbf for a rate in dilated time, and the length of its queue in bytes."""
    burst_bytes = UNSHAPED_BURST_BYTES if mbit is None else BURST_BYTES
    rate_bit = round((UNSHAPED_MBIT if mbit is None else mbit) * 1e6)
    queue_bytes = max(QUEUE_MIN_BYTES, round(rate_bit / 8 * QUEUE_S))
    limit_bytes = queue_bytes + burst_bytes
    return f"tbf rate {rate_bit // factor}bit burst {burst_bytes} limit {limit_bytes}", limit_bytes


class LinkEnd:
    """One direction of a link: the sending device and its traffic shaping."""

    def __init__(self, keeper: Keeper, device: str, mbit: float | None, factor: int) -> None:
        self._keeper = keeper
        self._device = device
        self._factor = factor
        shape, self._limit_bytes = _tbf(mbit, factor)
        self._tc(f"qdisc add dev {device} root handle 1: {shape}")

    def _tc(self, *lines: str) -> None:
        self._keeper.call(["tc", "-batch", "-"], "\n".join(lines) + "\n")

    def shape(self, mbit: float | None) -> None:
        shape, self._limit_bytes = _tbf(mbit, self._factor)
        self._tc(f"qdisc change dev {self._device} root handle 1: {shape}")

    def cut(self) -> None:
        """Silently drop all packets, including those already queued."""
        self._tc(f"qdisc replace dev {self._device} parent 1:1 handle 20: blackhole")

    def heal(self) -> None:
        self._tc(
            f"qdisc replace dev {self._device} parent 1:1 handle 10: bfifo "
            f"limit {self._limit_bytes}"
        )

    def bytes_passed(self) -> int:
        """The bytes sent through this end, including IP and Ethernet headers."""
        text = self._keeper.call(["tc", "-s", "-j", "qdisc", "show", "dev", self._device])
        return sum(int(entry["bytes"]) for entry in json.loads(text) if entry.get("root"))
