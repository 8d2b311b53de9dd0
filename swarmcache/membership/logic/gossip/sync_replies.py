"""Replies to anti-entropy requests.

A reply may be partial or omitted; the requester then asks another peer.

Invariant: replying does not change the view, and leaves budget for this node's own updates.
"""

from __future__ import annotations

from collections.abc import Sequence

from swarmcache.membership.logic.gossip.anti_entropy import OVERDUE_MAX, AntiEntropy
from swarmcache.membership.logic.gossip.events import GossipEffect
from swarmcache.membership.logic.gossip.members import Members
from swarmcache.membership.logic.gossip.payloads import (
    STATUSES_MAX,
    Digests,
    IntroductionsWanted,
    encode_digests,
    encode_introductions,
    encode_profiles,
    encode_statuses,
    profiles_for_datagrams,
    stay,
)
from swarmcache.membership.logic.gossip.profiles import ASKED_MAX
from swarmcache.membership.logic.gossip.records import pack_profile
from swarmcache.membership.logic.gossip.sender import Outbox
from swarmcache.membership.logic.gossip.view import View

# Replies stop below these fill levels of the budget. Profiles have priority over status records
# (``broadcast.py``), since a member is unusable without one: when 300 nodes start at once, half of
# all pairs know each other 3 s sooner than with equal levels.
RECORDS_SAVED = 0.4
PROFILES_SAVED = 0.1


class SyncReplies:
    """Sends the replies to the requests of ``sender``."""

    def __init__(
        self, view: View, members: Members, outbox: Outbox, anti_entropy: AntiEntropy
    ) -> None:
        self._view = view
        self._members = members
        self._outbox = outbox
        self._anti_entropy = anti_entropy

    def profiles(
        self, subjects: Sequence[int], sender: int, now_s: float, effects: list[GossipEffect]
    ) -> None:
        known = [self._members.profile_of(subject) for subject in subjects[:ASKED_MAX]]
        packed = [pack_profile(each) for each in known if each is not None]
        for part in profiles_for_datagrams(packed):
            if self._outbox.budget.saved(now_s) < PROFILES_SAVED:
                return
            self._outbox.send(sender, encode_profiles(part), effects)

    def introductions(
        self, wanted: IntroductionsWanted, sender: int, now_s: float, effects: list[GossipEffect]
    ) -> None:
        """Send the members that the requester lacks."""
        if self._outbox.budget.saved(now_s) < PROFILES_SAVED:
            return
        for section in encode_introductions(self._anti_entropy.unknown_to(wanted, now_s)):
            self._outbox.send(sender, section, effects)
            if self._outbox.budget.saved(now_s) < PROFILES_SAVED:
                return

    def digests(
        self, digests: Digests, sender: int, now_s: float, effects: list[GossipEffect]
    ) -> None:
        """Send the records of the buckets that differ, and our checksums for the reverse check."""
        sums = self._view.sums
        if list(sums) == list(digests.sums) or not self._outbox.reaches(sender):
            return
        if digests.answered:
            self._anti_entropy.unequal_sums = True
        else:
            self._outbox.send(sender, encode_digests(sums, answered=True), effects)
        self._records(self._anti_entropy.unequal(digests), sender, now_s, effects)

    def statuses(
        self,
        subjects: Sequence[int],
        since_s: float,
        sender: int,
        now_s: float,
        effects: list[GossipEffect],
    ) -> None:
        """Send those of the requested records that were made since ``since_s``."""
        view = self._view
        found = [(subject, view.find(subject)) for subject in subjects[:OVERDUE_MAX]]
        young = [each for each, index in found if index >= 0 and view.made_s[index] >= since_s]
        self._records(young, sender, now_s, effects)

    def _records(
        self, subjects: Sequence[int], sender: int, now_s: float, effects: list[GossipEffect]
    ) -> None:
        for start in range(0, len(subjects), STATUSES_MAX):
            if self._outbox.budget.saved(now_s) < RECORDS_SAVED:
                return
            part = subjects[start : start + STATUSES_MAX]
            records = [self._members.packed(subject, now_s) for subject in part]
            known = [record for record in records if record is not None]
            self._outbox.send(sender, encode_statuses(stay(sender), known), effects)
