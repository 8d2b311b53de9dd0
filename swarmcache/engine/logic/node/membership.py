"""A download's standing with the tracker. It changes independently of the download's phase.

Invariant: only a download that has joined waits for a slot.
"""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(slots=True)
class Membership:
    """What the tracker knows of one download."""

    joined: bool = False  # ``Join`` was sent on the current tracker connection
    waiting_for_slot: bool = False  # by the tracker's last reply to a heartbeat
    paused: bool = False  # the tracker was told to grant this download no lease

    def join(self) -> None:
        """``Join`` is sent, which also ends a pause."""
        self.joined = True
        self.paused = False

    def tracker_lost(self) -> None:
        self.joined = False
        self.waiting_for_slot = False

    def set_waiting_for_slot(self, waiting: bool) -> None:
        """Record whether the download is queued for a slot. Ignored unless it has joined."""
        self.waiting_for_slot = waiting and self.joined

    def set_paused(self, paused: bool) -> None:
        self.paused = paused
