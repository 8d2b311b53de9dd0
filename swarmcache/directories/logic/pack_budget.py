"""Bounds the memory of the packs that a daemon has requested but not yet unpacked.

No request waits for another, whose file server may hang: each may always have one pack, and takes
further ones only while they fit.
"""

from __future__ import annotations

from collections.abc import Collection

from swarmcache.engine.wire.snapshot import PACKS_IN_FLIGHT

DAEMON_MAX_BYTES = 128 << 20
REQUEST_MAX_BYTES = DAEMON_MAX_BYTES // 2  # a request that is stuck leaves half to the others
REFILL_AT = 0.75  # of the limits of a request


class PackBudget:
    """Counts the bytes of the packs in flight, for all requests of one daemon."""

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
