"""The membership table and the ring of ids. It stores what it is given, and decides nothing.

Parallel arrays take 60 bytes per member, so that one simulator can hold 10,000 nodes with full
views. A member is found by bisecting the ring. Rows are unordered, so adding hundreds of members at
once is cheap.

Invariants: all columns have the same length; the ring has each row once; its ids are sorted and
distinct, and exclude this node's; ``sums`` covers all members and this node.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left
from collections.abc import Callable, Iterator, Sequence
from itertools import pairwise
from typing import TypeAlias

from swarmcache.membership.logic.gossip.records import (
    AGE,
    AGE_AT,
    BODY_AT,
    BUCKETS,
    EPOCH_BYTES,
    ID_BYTES,
    RING,
    SEQ_BYTES,
    STATUS_BYTES,
    NodeProfile,
    StatusRecord,
    age_units,
    pack_status,
)

# A row number has 16 bits, and a full table takes 4 MB. No real cluster is larger, and the limit
# bounds a node that invents members.
MEMBERS_MAX = 1 << 16
# A record, its packed form, when it was made, and the profile.
Newcomer: TypeAlias = tuple[StatusRecord, bytes, float, NodeProfile]
_MASK = 0xFFFFFFFF


def _sum_of(subject: int, epoch: int) -> int:
    """A member's term in its bucket's checksum: a hash of its id and incarnation."""
    mixed = (subject * 0x9E3779B97F4A7C15 ^ epoch * 0xC2B2AE3D27D4EB4F) & 0xFFFFFFFFFFFFFFFF
    mixed ^= mixed >> 29
    return (mixed * 0xBF58476D1CE4E5B9 >> 32) & _MASK


class View:
    """The members other than this node, alive or suspect. Row indexes are valid until a removal.

    ``ring``: the sorted ids. ``rows``: the row index of each. ``version`` grows when a member is
    added or removed, gets its profile, or enters or leaves suspicion. ``unreachable``: the ids
    without a profile. ``reaches``: see ``reach``. ``records``: the latest packed records as
    received; ``made_s`` gives their real age.
    """

    def __init__(self, own_id: int, own_epoch: int) -> None:
        self.own_id = own_id
        self.ring = array("Q")
        self.rows = array("H")
        self.made_s = array("d")
        self.records = bytearray()
        self.suspected = bytearray()
        self.reaches = bytearray()
        self.profiles: list[NodeProfile | None] = []
        self.sums = array("Q", bytes(8 * BUCKETS))
        self.version = 0
        self.unreachable: set[int] = set()
        self._own_epoch = own_epoch
        self._add_to_sum(own_id, own_epoch, 1)

    def __len__(self) -> int:
        return len(self.ring)

    @property
    def reachable(self) -> int:
        """The number of members whose address is known."""
        return len(self.ring) - len(self.unreachable)

    def find(self, subject: int) -> int:
        """The index of this member, or -1."""
        ring = self.ring
        place = bisect_left(ring, subject)
        return self.rows[place] if place < len(ring) and ring[place] == subject else -1

    def insert(self, record: StatusRecord, made_s: float, profile: NodeProfile | None) -> int:
        """Add a new member and return its index."""
        index = len(self.ring)
        place = bisect_left(self.ring, record.subject)
        self.ring.insert(place, record.subject)
        self.rows.insert(place, index)
        self.made_s.append(made_s)
        self.records += pack_status(record)
        self.suspected.append(0)
        self.reaches.append(0)
        self.profiles.append(profile)
        if profile is None:
            self.unreachable.add(record.subject)
        self._add_to_sum(record.subject, record.epoch, 1)
        self.version += 1
        return index

    def insert_all(self, newcomers: Sequence[Newcomer]) -> None:
        """Add new members, sorted by id, in one pass over the ring."""
        if not newcomers:
            return
        count = len(newcomers)
        ids = array("Q", [record.subject for record, _, _, _ in newcomers])
        places = [bisect_left(self.ring, subject) for subject in ids]
        _splice(self.rows, array("H", range(len(self.ring), len(self.ring) + count)), places)
        _splice(self.ring, ids, places)
        for record, packed, made_s, profile in newcomers:
            self.records += packed
            self.made_s.append(made_s)
            self.profiles.append(profile)
            self._add_to_sum(record.subject, record.epoch, 1)
        self.suspected += bytes(count)
        self.reaches += bytes(count)
        self.version += 1

    def remove(self, index: int) -> None:
        """Remove a member. The last row moves into its row."""
        subject, last = self.subject(index), len(self.ring) - 1
        self.unreachable.discard(subject)
        self._add_to_sum(subject, self.epoch(index), -1)
        self.rows[bisect_left(self.ring, self.subject(last))] = index
        place = bisect_left(self.ring, subject)
        del self.ring[place], self.rows[place]
        self.records[index * STATUS_BYTES : (index + 1) * STATUS_BYTES] = self.records[
            last * STATUS_BYTES :
        ]
        del self.records[last * STATUS_BYTES :]
        self.made_s[index] = self.made_s[last]
        self.suspected[index] = self.suspected[last]
        self.reaches[index] = self.reaches[last]
        self.profiles[index] = self.profiles[last]
        del self.made_s[last], self.suspected[last], self.reaches[last], self.profiles[last]
        self.version += 1

    def replace(self, index: int, record: StatusRecord, made_s: float) -> None:
        """Store a later record of this member."""
        epoch = self.epoch(index)
        if epoch != record.epoch:
            self._add_to_sum(record.subject, epoch, -1)
            self._add_to_sum(record.subject, record.epoch, 1)
        self.made_s[index] = made_s
        self.records[index * STATUS_BYTES : (index + 1) * STATUS_BYTES] = pack_status(record)

    def set_profile(self, index: int, profile: NodeProfile) -> None:
        self.unreachable.discard(self.subject(index))
        self.profiles[index] = profile
        self.version += 1

    def set_suspected(self, index: int, *, suspected: bool) -> None:
        self.suspected[index] = suspected
        self.version += 1

    def set_own_epoch(self, epoch: int) -> None:
        self._add_to_sum(self.own_id, self._own_epoch, -1)
        self._add_to_sum(self.own_id, epoch, 1)
        self._own_epoch = epoch

    def subject(self, index: int) -> int:
        """The id of this member."""
        at = index * STATUS_BYTES
        return int.from_bytes(self.records[at : at + ID_BYTES], "big")

    def epoch(self, index: int) -> int:
        """The incarnation number of this member's record."""
        at = index * STATUS_BYTES + ID_BYTES
        return int.from_bytes(self.records[at : at + EPOCH_BYTES], "big")

    def seq(self, index: int) -> int:
        at = index * STATUS_BYTES + ID_BYTES + EPOCH_BYTES
        return int.from_bytes(self.records[at : at + SEQ_BYTES], "big")

    def body(self, index: int) -> bytes:
        at = index * STATUS_BYTES
        return bytes(self.records[at + BODY_AT : at + STATUS_BYTES])

    def packed(self, index: int, now_s: float) -> bytearray:
        """This member's record with its current age."""
        at = index * STATUS_BYTES
        record = self.records[at : at + STATUS_BYTES]
        AGE.pack_into(record, AGE_AT, age_units(now_s - self.made_s[index]))
        return record

    def distance(self, subject: int) -> int:
        """The ring distance from this node to that id; the whole ring for our own."""
        return (subject - self.own_id) % RING or RING

    def reach(self, limit: int) -> int:
        """The distance to ``limit`` as a power of two; 0 for an empty segment. A known update is
        forwarded again if it arrives with a longer reach."""
        return (self.distance(limit) - 1).bit_length()

    def between(self, start: int, limit: int) -> list[range]:
        """The ring positions from ``start`` up to ``limit``, as one or two ranges; the whole ring
        if they are equal."""
        first, end = bisect_left(self.ring, start), bisect_left(self.ring, limit)
        if start < limit:
            return [range(first, end)]
        return [range(first, len(self.ring)), range(end)]

    def ids_from(self, start: int, count: int) -> list[int]:
        """Up to ``count`` ids in ring order, from the first one at or after ``start``."""
        first = bisect_left(self.ring, start)
        ids = self.ring[first : first + count]
        return (ids + self.ring[: min(count - len(ids), first)]).tolist()

    def onwards(self, start: int) -> Iterator[int]:
        """All indexes in the order of the ring, from the first one at or after ``start``."""
        for places in self.between(start, start):
            for place in places:
                yield self.rows[place]

    def fingers(self, usable: Callable[[int], bool]) -> list[int]:
        """The ids of the members 1, 2, 4, 8, ... positions ahead, nearest first. A member whose
        index is not ``usable`` is replaced by its successor."""
        count = len(self.ring)
        own = bisect_left(self.ring, self.own_id)
        found: list[int] = []
        step = 1
        while step <= count:
            while step <= count and not usable(self.rows[(own + step - 1) % count]):
                step += 1
            if step > count:
                break
            found.append(self.ring[(own + step - 1) % count])
            step = 1 << step.bit_length()
        return found

    def _add_to_sum(self, subject: int, epoch: int, sign: int) -> None:
        bucket = subject % BUCKETS
        self.sums[bucket] = (self.sums[bucket] + sign * _sum_of(subject, epoch)) & _MASK

    def check(self) -> None:
        count = len(self.ring)
        ring = [self.subject(index) for index in self.rows]
        assert ring == list(self.ring), "rows that are not those of the ring"
        assert all(a < b for a, b in pairwise(ring)), "ids out of order"
        assert self.find(self.own_id) < 0, "a node would gossip with itself"
        for column in (self.made_s, self.suspected, self.profiles, self.reaches):
            assert len(column) == count, "columns of different length"
        without = {self.subject(index) for index in range(count) if self.profiles[index] is None}
        assert self.unreachable == without, "unreachable members that are not those without profile"
        assert len(self.records) == count * STATUS_BYTES, "records of different length"
        sums = [0] * BUCKETS
        incarnations = [(self.subject(index), self.epoch(index)) for index in range(count)]
        for subject, epoch in [*incarnations, (self.own_id, self._own_epoch)]:
            sums[subject % BUCKETS] = (sums[subject % BUCKETS] + _sum_of(subject, epoch)) & _MASK
        assert sums == list(self.sums), "sums that are not those of the members"


def _splice(column: array[int], items: array[int], places: Sequence[int]) -> None:
    """Insert each item before its position in ``places``."""
    end = len(column)
    column.extend(items)
    for number in range(len(places) - 1, -1, -1):  # Backwards, to overwrite nothing.
        start = places[number]
        column[start + number + 1 : end + number + 1] = column[start:end]
        column[start + number] = items[number]
        end = start
