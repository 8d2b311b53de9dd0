"""This node's own status record, and when to publish the next one.

The status is measured more often than it is published: small changes wait for the periodic record.

Invariant: each record has a higher (epoch, seq) than all earlier ones of this node, including those
of earlier incarnations that other nodes remember.
"""

from __future__ import annotations

import math

from swarmcache.membership.logic.gossip.payloads import encode_profiles, encode_statuses, stay
from swarmcache.membership.logic.gossip.records import (
    EPOCH_MAX,
    SEQ_MAX,
    NodeProfile,
    NodeStatus,
    StatusRecord,
    age_units,
    lasting,
    pack_profile,
    pack_status,
    profile_tag,
    read_body,
    ring_id,
    status_body,
)
from swarmcache.membership.logic.gossip.view import View

# The shortest interval for publishing a change, as a fraction of the period. An urgent change (a
# failing disk, becoming acting tracker) is published within a second.
CHANGE_PART = 0.7
URGENT_S = 1.0
# A change below this fraction of the capacity waits for the next period.
CHANGED_PART = 0.02


class LocalRecord:
    """This node's latest record: number ``seq`` of incarnation ``epoch``, made at ``made_s``."""

    def __init__(self, profile: NodeProfile, epoch: int, view: View) -> None:
        """``view`` is notified of each new incarnation."""
        assert 0 <= epoch <= EPOCH_MAX, "no epoch"
        self.profile = profile
        self.subject = ring_id(profile.address.node)
        self.epoch = epoch
        self.seq = 0
        self.made_s = -math.inf
        self._view = view
        self._measured = self._published = NodeStatus()
        self._body = status_body(self._published, profile_tag(profile))

    @property
    def status(self) -> NodeStatus:
        """The published status."""
        return read_body(self._body)

    def packed(self, now_s: float) -> bytes:
        """The record with its current age."""
        age = age_units(now_s - self.made_s)
        return pack_status(StatusRecord(self.subject, self.epoch, self.seq, age, self._body))

    def introduction(self, target: int, now_s: float) -> bytes:
        """Sections with our record and profile, for a target that may not know this node."""
        status = encode_statuses(stay(target), [self.packed(now_s)])
        return status + encode_profiles([pack_profile(self.profile)])

    # --- publishing -------------------------------------------------------------------------------

    def measure(self, status: NodeStatus, period_s: float) -> float | None:
        """Store the current status and return when to publish it. None: with the periodic
        record."""
        self._measured = status
        if lasting(self._measured_body()) != lasting(self._body):
            return self.made_s + URGENT_S
        return self.made_s + CHANGE_PART * period_s if self._has_changed() else None

    def renew(self, now_s: float) -> bool:
        """Make the next record, and return whether it is urgent."""
        body = self._measured_body()
        is_urgent = lasting(body) != lasting(self._body)
        self._body = body
        self._published = self._measured
        self.made_s = now_s
        self.seq += 1
        if self.seq > SEQ_MAX:
            self._set_epoch(self.epoch + 1)
        return is_urgent

    def refute(self, epoch: int) -> bool:
        """Refute a claim about incarnation ``epoch`` by moving to a higher one. Return False if
        this node has already done so."""
        if epoch < self.epoch:
            return False
        self._set_epoch(epoch + 1)
        return True

    def _set_epoch(self, epoch: int) -> None:
        self.epoch = min(epoch, EPOCH_MAX)
        self.seq = 0
        self._view.set_own_epoch(self.epoch)

    def _measured_body(self) -> bytes:
        return status_body(self._measured, profile_tag(self.profile))

    def _has_changed(self) -> bool:
        published, status = self._published, self._measured
        enough_bytes = CHANGED_PART * self.profile.capacity_bytes
        return (
            abs(published.free_bytes - status.free_bytes) > enough_bytes
            or abs(published.used_bytes - status.used_bytes) > enough_bytes
            or abs(published.pinned_bytes - status.pinned_bytes) > enough_bytes
            or _load_changed(published.uploads, status.uploads)
            or _load_changed(published.downloads, status.downloads)
        )


def _load_changed(published: int, load: int) -> bool:
    """Whether the load changed from or to zero, or by more than half and more than one."""
    return (published == 0) != (load == 0) or abs(published - load) > max(1, published / 2)
