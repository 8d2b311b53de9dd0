"""Finds the small files that the user's copies have under other names, as after a rename.

The record of a copy has the range of the ctimes in each segment. So the segments that cannot have
any wanted file are not even decoded, and a new dataset costs next to nothing.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence

from swarmcache.directories.logic.reuse import nameless_key
from swarmcache.directories.store.building.copy_states import CopyState, Matches
from swarmcache.engine.wire.snapshot import (
    SEGMENT_ENTRIES_MEAN,
    DirectorySource,
    Entry,
    packed_among,
)

# Bounds the search: an entry takes about 1 µs to examine, and a file 100 µs or more to fetch.
ENTRIES_PER_WANTED_MAX = 4
SEGMENTS_MIN = 32  # so that a small directory is found too


class OtherNames:
    """The segments of other states that have some wanted files. Thread-safe after the constructor.

    The constructor and ``matches`` raise LocalError.
    """

    def __init__(
        self, states: Sequence[CopyState], source: DirectorySource, wanted: Iterable[Entry]
    ) -> None:
        """``states``: the most promising first. ``wanted`` is not consumed if none can help."""
        self._root = source.root
        # By the hash of a file's key, which takes less memory than the key.
        self._places: dict[int, tuple[CopyState, int]] = {}

        states = [state for state in states if state.record.volume == source.volume]
        if states and source.volume:
            self._search(states, wanted)

    def __bool__(self) -> bool:
        return bool(self._places)

    def _search(self, states: Sequence[CopyState], wanted: Iterable[Entry]) -> None:
        ctimes_ns = sorted([entry.ctime_ns for entry in wanted if entry.inode and entry.size_bytes])
        is_wanted = set(ctimes_ns).__contains__

        # Only the segments without any wanted file count against the limit.
        misses_left = SEGMENTS_MIN + ENTRIES_PER_WANTED_MAX * len(ctimes_ns) // SEGMENT_ENTRIES_MEAN
        for state, index in _segments_among(states, ctimes_ns):
            place, root = (state, index), state.record.root
            files = packed_among(state.listing.segment(index).values())
            found = [file for file in files if is_wanted(file.ctime_ns)]
            for file in found:
                self._places.setdefault(hash(nameless_key(root, file)), place)

            misses_left -= not found
            if not misses_left:
                return

    def matches(self, entries: Iterable[Entry]) -> Iterator[tuple[CopyState, Matches]]:
        """Find these files in the other states."""
        by_place: dict[tuple[CopyState, int], list[Entry]] = defaultdict(list)
        for entry in entries if self._places else ():
            key = nameless_key(self._root, entry)
            if key is not None and hash(key) in self._places:
                by_place[self._places[hash(key)]].append(entry)

        for (state, index), wanted in by_place.items():
            files = packed_among(state.listing.segment(index).values())
            theirs = {nameless_key(state.record.root, file): file for file in files}
            keys = ((ours, nameless_key(self._root, ours)) for ours in wanted)
            yield (
                state,
                Matches(index, [(ours, theirs[key]) for ours, key in keys if key in theirs]),
            )


def _segments_among(
    states: Sequence[CopyState], ctimes_ns: Sequence[int]
) -> Iterator[tuple[CopyState, int]]:
    """The written segments whose range includes one of these sorted ctimes."""
    for state in states:
        for index, (first_ns, last_ns) in enumerate(state.record.ctime_ranges):
            place = bisect_left(ctimes_ns, first_ns)
            is_in_range = place < len(ctimes_ns) and ctimes_ns[place] <= last_ns
            if is_in_range and index in state.record.checksums:
                yield state, index
