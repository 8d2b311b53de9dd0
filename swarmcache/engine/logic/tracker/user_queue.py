"""The order in which one user's tickets for one file server get that user's turns.

Every other turn goes to the oldest ticket, so none starves and equal tasks end one after another.
The turns between let small work overtake. They rotate among three tickets: the read with the fewest
bytes left, the oldest scan and the oldest write.

For example, a user asks for files of 100 GB, 50 GB and 1 GB, in that order. The first and the third
take turns, and the second waits until the third is read.

The size of a scan or write is unknown, and it keeps its slot twenty times as long as a read. So
each of these two kinds overtakes only while it has less than half of the slots.

Invariant: the order by age and the order by size have the same tickets.
"""

from __future__ import annotations

import itertools
from collections import OrderedDict
from collections.abc import Collection, Iterator
from enum import Enum, auto
from typing import NamedTuple

from sortedcontainers import SortedList


class Work(Enum):
    """What a slot is for."""

    SCAN = auto()
    WRITE = auto()
    READ = auto()


class _Entry(NamedTuple):
    """A queued ticket. Entries sort by size, and then by arrival."""

    left_bytes: int  # what a read has left; 0 for a scan or write
    arrival: int  # a serial number
    ticket: bytes
    work: Work


class UserQueue:
    """The tickets of one user. No operation goes through all of them."""

    def __init__(self) -> None:
        self._by_age: OrderedDict[bytes, _Entry] = OrderedDict()
        # The kind of work that overtakes next comes first.
        self._by_size: dict[Work, SortedList[_Entry]] = {work: SortedList() for work in Work}
        self._arrivals = itertools.count()
        self._is_turn_of_oldest = True

    def __len__(self) -> int:
        return len(self._by_age)

    def __contains__(self, ticket: bytes) -> bool:
        return ticket in self._by_age

    def count(self, work: Work) -> int:
        """How many tickets are for this kind of work."""
        return len(self._by_size[work])

    def put(self, ticket: bytes, work: Work, left_bytes: int) -> None:
        """Add a ticket, or update its size and keep its age."""
        former = self._by_age.get(ticket)
        if former is None:
            entry = _Entry(left_bytes, next(self._arrivals), ticket, work)
        elif former.left_bytes == left_bytes:
            return
        else:
            entry = former._replace(left_bytes=left_bytes)
            self._by_size[former.work].remove(former)

        self._by_age[ticket] = entry
        self._by_size[entry.work].add(entry)

    def remove(self, ticket: bytes) -> None:
        entry = self._by_age.pop(ticket)
        self._by_size[entry.work].remove(entry)

    def in_order(self, at_share: Collection[Work]) -> Iterator[bytes]:
        """All tickets, in their order for the next turn. The kinds ``at_share`` do not overtake."""
        if self._is_turn_of_oldest:
            return iter(self._by_age)

        kinds = sorted(self._by_size, key=lambda work: work in at_share)
        return (entry.ticket for work in kinds for entry in self._by_size[work])

    def served(self, work: Work) -> None:
        """A ticket for this kind of work has had the turn."""
        if not self._is_turn_of_oldest:
            self._by_size[work] = self._by_size.pop(work)
        self._is_turn_of_oldest = not self._is_turn_of_oldest

    def check(self) -> None:
        """Assert the invariant."""
        entries = [entry for of_kind in self._by_size.values() for entry in of_kind]
        assert sorted(entries) == sorted(self._by_age.values()), "the two orders differ"
