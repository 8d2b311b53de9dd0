"""Anti-entropy: finds the members and records that this node has missed.

``AntiEntropy`` builds the requests, which ``state.py`` sends, and ``SyncReplies`` answers them.

* When a cluster starts or a partition heals, each node must learn of thousands. A node that has
  just learned of several members requests more every ``SOON_S``, until replies covering the whole
  ring bring nothing new. A request carries *marks*, a Bloom filter with one hash function of the
  known members, so few duplicates are sent. In a large cluster each request covers the next segment
  of the ring. A peer without budget does not reply, and another peer gets the same request.
* A large cluster needs many replies, some are lost, and a missed member may not publish again for
  minutes. There, a reply with several new members starts *fast sync*: a request every
  ``FAST_SYNC_S`` while the budget allows, until ``FAST_SYNC_ROUNDS`` passes over the ring bring
  nothing new. It asks the most recently learned members. The earliest ones are known to all nodes
  and have no budget left, and after a partition the recent ones are on the other side.
* A node that learns little backs off exponentially, except while replies differ from its view. Its
  request carries per-bucket checksums, which reveal a single missing member or new incarnation.
* Overdue status records are requested by id.

Invariant: the interval between requests lies between ``FAST_SYNC_S`` and ``QUIET_S``.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import filterfalse
from random import Random

from msgspec import Struct

from swarmcache.membership.logic.gossip.events import GossipEffect
from swarmcache.membership.logic.gossip.members import Members
from swarmcache.membership.logic.gossip.payloads import (
    MARKS_MAX,
    STATUSES_MAX,
    Digests,
    Introduction,
    IntroductionsWanted,
    encode_digests,
    encode_introductions,
    encode_introductions_wanted,
    encode_profiles,
    encode_statuses,
    profiles_for_datagrams,
    stay,
)
from swarmcache.membership.logic.gossip.records import BUCKETS, pack_profile
from swarmcache.membership.logic.gossip.sender import Outbox
from swarmcache.membership.logic.gossip.view import View

SOON_S = 0.5
QUIET_S = 10.0
# Eight requests a second use up to three quarters of the budget, so they are sent only while this
# fraction of it is left. Replies have priority (``SyncReplies``). Status records, which never
# run out during a mass join, leave half (``broadcast.py``), less the cost of the last request.
FAST_SYNC_S = 0.125
FAST_SYNC_SAVED = 0.4
# Fewer than 1 in 100,000 missing members are overlooked this often in a row (``MARKS_EACH``).
FAST_SYNC_ROUNDS = 8
# With a smaller fraction, a few nodes that join a large cluster would be flooded with requests.
FAST_SYNC_ASKED_PART = 0.25
# A cluster of up to this size converges within seconds without fast sync.
SMALL_CLUSTER_MAX = 100
# A single join is broadcast reliably. With this many since the last request, some may have been
# missed.
NEWS_WORTH_ASKING = 5
# Version 0.1 daemons do not reply to this request. When 10,000 nodes start at once most are too
# busy to reply, and this is far more than any of them sees in a row.
UNANSWERED_MAX = 40
# With 4 marks per member, 1 in 5 missing members is a false positive; different ones each time.
MARKS_EACH = 4
SALT = 64
MARKED_MAX = (MARKS_MAX - SALT) // MARKS_EACH
# Eight datagrams, or 0.7 s of the budget.
INTRODUCED_MAX = 300
RECORDS_MAX = 3 * STATUSES_MAX
OVERDUE_S = 4.0
OVERDUE_MAX = 60

# Replies stop below these fill levels of the budget. Profiles have priority over status records
# (``broadcast.py``), since a member is unusable without one: when 300 nodes start at once, half of
# all pairs know each other 3 s sooner than with equal levels.
RECORDS_SAVED = 0.4
PROFILES_SAVED = 0.1

ASKED_MAX = 21
PEERS_MAX = 4
TRIES_MAX = 3


class AntiEntropy:
    """The anti-entropy schedule of one node.

    ``news``: members and incarnations learned since the last request, from any source. ``flooded``:
    there were many at the last request, or fast sync was on. ``unequal_sums``: a reply since then
    had different checksums.
    """

    def __init__(self, view: View, rng: Random) -> None:
        self.news = 0
        self.flooded = False
        self.unequal_sums = False
        self._pause_s = SOON_S
        self._view = view
        self._rng = rng
        # The ring segment of the last request, and the number of members that it covered.
        self._start = self._limit = view.own_id
        self._about = 0
        self._unanswered = 0  # consecutive requests
        self._covered = 0  # members covered by empty replies since the last new member
        self._fast_sync_left = 0  # members that empty replies may cover before fast sync ends

    # --- requests ---------------------------------------------------------------------------------

    def next_request(self) -> bytes:
        """The request to send now. The next one is due after ``pause_s``."""
        news, self.news = self.news, 0
        self.flooded = news >= NEWS_WORTH_ASKING
        if self.flooded or (news and self._pause_s == SOON_S):
            self._covered = self._unanswered = 0
        if self._in_fast_sync():
            self.flooded = True
            return self.members_request()
        if self._covered <= len(self._view) + 1 and self._unanswered < UNANSWERED_MAX:
            self._pause_s = SOON_S
            return self.members_request()
        if not news and not self.unequal_sums:
            self._pause_s = min(2 * self._pause_s, QUIET_S)
        self.unequal_sums = False
        return encode_digests(self._view.sums, answered=False)

    def pause_s(self, saved: float) -> float:
        """The time until the next request. ``saved``: the fraction of the budget that is left."""
        return FAST_SYNC_S if self._in_fast_sync() and saved >= FAST_SYNC_SAVED else self._pause_s

    def asked_part(self) -> float:
        """The fraction of the members, the most recently learned ones, that may be asked."""
        return FAST_SYNC_ASKED_PART if self._in_fast_sync() else 1.0

    def _in_fast_sync(self) -> bool:
        return self._fast_sync_left > 0 and self._unanswered < UNANSWERED_MAX

    def members_request(self) -> bytes:
        """A request for the members that this node lacks, or whose profile it lacks."""
        view, start = self._view, self._start
        ids = view.ids_from(start, MARKED_MAX + 1)
        limit = ids.pop() if len(ids) > MARKED_MAX else start
        self._limit, self._about = limit, len(ids) + 1
        self._unanswered += 1
        size = MARKS_EACH * len(ids) + SALT - self._rng.randrange(SALT)
        marks = bytearray(size)
        marks[view.own_id % size] = 1
        for subject in filterfalse(view.unreachable.__contains__, ids):
            marks[subject % size] = 1
        return encode_introductions_wanted(start, limit, marks)

    def answered(self, newcomers: int) -> None:
        """A reply has brought this many new members."""
        known = len(self._view)
        self.news += newcomers
        self._unanswered = 0
        self._start = self._limit
        if not newcomers:
            self._covered += self._about
            self._fast_sync_left -= self._about
        elif self._in_fast_sync() or (newcomers >= NEWS_WORTH_ASKING and known > SMALL_CLUSTER_MAX):
            self._fast_sync_left = FAST_SYNC_ROUNDS * known
            self._pause_s = SOON_S

    def overdue(self, since_s: float, until_s: float) -> list[int]:
        """Unsuspected members whose latest record was made between these times."""
        view = self._view
        found = [i for i, made_s in enumerate(view.made_s) if since_s < made_s < until_s]
        return self._some([view.subject(i) for i in found if not view.suspected[i]], OVERDUE_MAX)

    # --- replies ----------------------------------------------------------------------------------

    def unknown_to(self, wanted: IntroductionsWanted, now_s: float) -> list[Introduction]:
        """The members that the requester lacks."""
        view = self._view
        marks, size = wanted.marks, len(wanted.marks)
        missing: list[int] = []
        for places in view.between(wanted.start, wanted.limit):
            first = places.start
            ids = view.ring[first : places.stop]
            missing += [first + at for at, each in enumerate(ids) if not marks[each % size]]
        found: list[Introduction] = []
        for place in self._some(missing, INTRODUCED_MAX):
            index = view.rows[place]
            profile = view.profiles[index]
            if profile is not None:
                found.append((bytes(view.packed(index, now_s)), profile))
        return found

    def unequal(self, digests: Digests) -> list[int]:
        """The members, this node included, in the buckets whose checksums differ."""
        view = self._view
        differs = [theirs != ours for theirs, ours in zip(digests.sums, view.sums, strict=True)]
        # Only members whose profile we can supply too.
        found = [
            each for each in view.ring if differs[each % BUCKETS] and each not in view.unreachable
        ]
        own = [view.own_id] if differs[view.own_id % BUCKETS] else []
        return own + self._some(found, RECORDS_MAX - len(own))

    def _some(self, found: list[int], count: int) -> list[int]:
        """A sample in random order, since the budget may run out before the last ones are sent."""
        return self._rng.sample(found, min(len(found), count))

    def check(self) -> None:
        assert SOON_S <= self._pause_s <= QUIET_S, "anti-entropy interval out of range"


class SyncReplies:
    """Sends the replies to the requests of ``sender``.

    A reply may be partial or omitted; the requester then asks another peer.

    Invariant: replying does not change the view, and leaves budget for this node's own updates.
    """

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


class Missing(Struct):
    """``sender``: the node that sent the record. ``limit``: how far to forward the record when the
    profile arrives."""

    sender: int
    limit: int
    tries: int = 0


class MissingProfiles:
    """The missing profiles by subject, in request order, and the peers to request them from.

    Records are broadcast without profiles. The sender of a record has the profile, since a record
    is forwarded only once its profile is known, so it is asked first. After ``TRIES_MAX`` tries a
    random member is asked.

    Invariant: missing profiles are requested round-robin, so none starves.
    """

    def __init__(self) -> None:
        self._missing: dict[int, Missing] = {}

    def __len__(self) -> int:
        return len(self._missing)

    def add(self, subject: int, sender: int, limit: int) -> None:
        """A record has arrived whose profile is unknown or has changed."""
        self._missing[subject] = Missing(sender, limit)

    def pop(self, subject: int) -> Missing | None:
        """The profile has arrived, or the member is gone."""
        return self._missing.pop(subject, None)

    def requests(
        self, reachable: Callable[[int], bool], fallback: int | None
    ) -> list[tuple[int, list[int]]]:
        """The (peer, subjects) requests to send now. The peer for the longest-missing profile comes
        first, then the peers that can supply the most."""
        by_peer: dict[int, list[int]] = {}
        for subject, each in self._missing.items():
            told = each.tries < TRIES_MAX and reachable(each.sender)
            peer = each.sender if told else fallback
            if peer is not None:
                by_peer.setdefault(peer, []).append(subject)
        first = next(iter(by_peer), None)
        peers = sorted(by_peer, key=lambda peer: (peer != first, -len(by_peer[peer])))
        requests = [(peer, by_peer[peer][:ASKED_MAX]) for peer in peers[:PEERS_MAX]]
        for _, subjects in requests:
            for subject in subjects:
                each = self._missing.pop(subject)
                each.tries += 1
                self._missing[subject] = each  # Move it to the end.
        return requests
