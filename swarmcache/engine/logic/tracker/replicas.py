"""The replica index: which nodes hold a complete copy of which file version.

The index may have 10^8 entries, so it is compact and no operation walks all of it:

* Each node has a one-character *code*, and a version's holders are a string of codes in
  announcement order. A replica costs one or two bytes, and a version about 150.
* The table is split into shards, which keeps the pauses for resizing short.
* There is no index by node. A lost node's code is *retired*: queries ignore it, and ``sweep``
  removes it one shard at a time. Until then the statistics still count its replicas.

A full announcement gives the node a new code. Entries under the previous code stay valid until the
announcement ends, which retires that code.

For example, a node with the code "a" holds X and Y, and then announces only X. Its new code "b"
replaces "a" among the holders of X. Retiring "a" then drops Y, without a search for it.

Invariants: every code in the table belongs to a connected node or is retired; a node occurs at most
once among a version's holders; no version has an empty string.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Iterator, Sequence
from itertools import islice
from random import Random

from msgspec import Struct

from swarmcache.chunks import mask_of
from swarmcache.engine.logic.tracker.nodes import TrackerNodes
from swarmcache.engine.logic.tracker.statistics import TrackerStatistics
from swarmcache.engine.wire.control import (
    BATCH_HOLDERS_MAX,
    LOCATED_NODES_MAX,
    Holders,
    Locate,
    Located,
)
from swarmcache.values.ids import VersionId

# ``held_by`` samples this many holders of a file and picks the one with most of the other files.
BATCH_SAMPLE_SIZE = 3
SHARDS = 256  # by the first byte of the version id, which is a hash
# Up to this many retired codes, one ``str.replace`` for each is faster than a loop over the
# holders.
REPLACED_MAX = 128


class _Holder(Struct):
    """One node in the index."""

    code: str  # the character that stands for it
    count: int = 0  # how many replicas it has
    previous: str = ""  # its former code, during a full announcement
    unconfirmed: int = 0  # how many of its replicas are still under ``previous``


class _Names(Collection[str]):
    """A string of codes, viewed as node names."""

    def __init__(self, codes: str, names: dict[str, str]) -> None:
        self._codes = codes
        self._names = names

    def __len__(self) -> int:
        return len(self._codes)

    def __iter__(self) -> Iterator[str]:
        return (self._names[code] for code in self._codes)

    def __contains__(self, name: object) -> bool:
        return any(each == name for each in self)


class TrackerReplicas:
    """The replicas of all connected nodes."""

    def __init__(self, rng: Random, nodes: TrackerNodes, statistics: TrackerStatistics) -> None:
        self._rng = rng
        self._nodes = nodes
        self._statistics = statistics
        self._shards: defaultdict[int, dict[VersionId, str]] = defaultdict(dict)
        self._holders: dict[str, _Holder] = {}  # by name
        self._names: dict[str, str] = {}  # by code
        self._retired: dict[str, int] = {}  # the value of ``_swept`` that frees it, oldest first
        self._free: list[str] = []
        self._swept = 0  # shards, in total

    def holders(self, version_id: VersionId) -> Collection[str]:
        """The holders of a file version, in announcement order."""
        return _Names(self._codes(version_id), self._names)

    def holds_all(self, node: str, version_ids: Iterable[VersionId]) -> bool:
        return all(self._code_in(self._entry(each), node) for each in version_ids)

    def count(self, node: str) -> int:
        """How many file versions a node holds."""
        return self._holders[node].count if node in self._holders else 0

    # --- announcements ----------------------------------------------------------------------------

    def begin_announcement(self, node: str) -> None:
        """Begin or continue a node's full announcement."""
        holder = self._holder(node)
        if not holder.previous:
            holder.previous, holder.code = holder.code, self._new_code(node)
            holder.unconfirmed = holder.count

    def end_announcement(self, node: str, among: Iterable[VersionId]) -> list[VersionId]:
        """Drop the replicas that the announcement did not repeat; return those ``among`` these."""
        holder = self._holder(node)
        if not holder.previous:
            return []
        dropped = sorted(each for each in among if holder.previous in self._entry(each))
        self._retire(holder.previous, holder.unconfirmed)
        holder.count -= holder.unconfirmed
        holder.previous, holder.unconfirmed = "", 0
        return dropped

    def add(self, node: str, version_ids: Iterable[VersionId]) -> None:
        """Record a node's replicas. Entries under its previous code move to the current one."""
        holder = self._holder(node)
        code, shards = holder.code, self._shards
        lengths = []  # for each new replica, how many holders its version had before
        for version_id in version_ids:
            shard = shards[version_id[0]]
            codes = shard.get(version_id, "")
            if holder.unconfirmed and holder.previous in codes:
                shard[version_id] = codes.replace(holder.previous, code)
                holder.unconfirmed -= 1
            elif code not in codes:
                shard[version_id] = codes + code
                lengths.append(len(codes))
        holder.count += len(lengths)
        for length, files in Counter(lengths).items():
            self._statistics.holders_changed(length, length + 1, files)

    def drop(self, node: str, version_id: VersionId) -> None:
        codes = self._entry(version_id)
        if code := self._code_in(codes, node):
            holder = self._holders[node]
            holder.count -= 1
            holder.unconfirmed -= code == holder.previous
            self._store(version_id, codes, codes.replace(code, ""))

    def lose_node(self, node: str) -> None:
        """Drop all replicas of a node, in constant time."""
        holder = self._holders.pop(node, None)
        if holder is not None:
            self._retire(holder.code, holder.count - holder.unconfirmed)
            if holder.previous:
                self._retire(holder.previous, holder.unconfirmed)

    @property
    def needs_sweep(self) -> bool:
        return bool(self._retired)

    def sweep(self) -> int:
        """Remove retired codes from the next shard. Returns the work, as in ``admission.py``."""
        shard, retired = self._shards.get(self._swept % SHARDS, {}), self._retired
        work = 1 + len(shard) // 4
        for version_id in [
            key for key, entry in shard.items() if len(entry) > 1 or entry in retired
        ]:
            codes = shard[version_id]
            live = self._without_retired(codes)
            work += 1 + min(len(codes), len(retired)) // 8
            if len(live) < len(codes):
                self._store(version_id, codes, live)
        self._swept += 1
        while retired and retired[code := next(iter(retired))] <= self._swept:
            del retired[code]
            self._free.append(code)
        return work

    # --- queries ----------------------------------------------------------------------------------

    def located(self, own: str, message: Locate) -> Located:
        """The holders of these file versions, except the requesting node ``own``."""
        share = LOCATED_NODES_MAX // max(len(message.version_ids), 1)
        nodes_max = min(message.nodes_max, share)
        found = []
        for version_id in message.version_ids:
            codes = self._codes(version_id)
            others = _Names(codes.replace(self._code_in(codes, own), ""), self._names)
            nodes = [self._nodes[name].address for name in islice(others, nodes_max)]
            found.append(Holders(len(others), nodes))
        return Located(message.request_id, found)

    def held_by(self, own: str, version_ids: Sequence[VersionId]) -> dict[str, int]:
        """A few nodes other than ``own`` that together hold most of these file versions.

        Returns a mask of the versions that each is chosen for. The masks do not overlap. The nodes
        are sampled at random, which spreads many identical requests over all holders.
        """
        left = {version_id: place for place, version_id in enumerate(version_ids)}
        holders: dict[str, int] = {}
        for version_id in version_ids:
            known = self._codes(version_id) if version_id in left else ""
            if not known:
                continue
            first = int(self._rng.random() * max(len(known) - BATCH_SAMPLE_SIZE + 1, 1))
            drawn = _Names(known[first : first + BATCH_SAMPLE_SIZE], self._names)
            candidates = [name for name in drawn if name != own and not self._nodes[name].silent]
            held = [
                [each for each in left if self._code_in(self._entry(each), name)]
                for name in candidates
            ]
            if not held:
                continue

            most = max(held, key=len)
            holders[candidates[held.index(most)]] = mask_of(left.pop(each) for each in most)
            if len(holders) == BATCH_HOLDERS_MAX:
                break
        return holders

    # --- codes ------------------------------------------------------------------------------------

    def _holder(self, node: str) -> _Holder:
        if node not in self._holders:
            self._holders[node] = _Holder(self._new_code(node))
        return self._holders[node]

    def _new_code(self, node: str) -> str:
        code = self._free.pop() if self._free else chr(len(self._names) + len(self._retired))
        self._names[code] = node
        return code

    def _retire(self, code: str, entry_count: int) -> None:
        """Take a code out of use. If the table still has it, it is free after one whole sweep."""
        del self._names[code]
        if entry_count:
            self._retired[code] = self._swept + SHARDS
        else:
            self._free.append(code)

    def _code_in(self, codes: str, node: str) -> str:
        """The code under which ``node`` is among ``codes``, or the empty string."""
        holder = self._holders.get(node)
        if holder is None:
            return ""
        if holder.code in codes:
            return holder.code
        return holder.previous if holder.previous in codes else ""

    def _entry(self, version_id: VersionId) -> str:
        """A version's codes, including retired ones."""
        return self._shards[version_id[0]].get(version_id, "")

    def _codes(self, version_id: VersionId) -> str:
        return self._without_retired(self._entry(version_id))

    def _without_retired(self, codes: str) -> str:
        if len(self._retired) > min(len(codes), REPLACED_MAX):
            return "".join([code for code in codes if code not in self._retired])
        for code in self._retired:
            codes = codes.replace(code, "")
        return codes

    def _store(self, version_id: VersionId, before: str, after: str) -> None:
        """Replace the codes of a version, and update the statistics."""
        self._statistics.holders_changed(len(before), len(after))
        if after:
            self._shards[version_id[0]][version_id] = after
        else:
            del self._shards[version_id[0]][version_id]

    def check(self) -> None:
        """Assert the invariants."""
        entries = [codes for shard in self._shards.values() for codes in shard.values()]
        self._statistics.check([len(codes) for codes in entries])
        for codes in entries:
            assert codes, "a file version without holders"
            names = [self._names.get(code) for code in codes if code not in self._retired]
            assert None not in names, "a code is neither in use nor retired"
            assert len(set(names)) == len(names), "a holder is listed twice"
        counts = Counter("".join(entries))
        assert all(name in self._nodes for name in self._names.values()), (
            "a holder is not connected"
        )
        for holder in self._holders.values():
            assert holder.unconfirmed == counts[holder.previous], "unconfirmed replicas miscounted"
            assert holder.count == holder.unconfirmed + counts[holder.code], "replicas miscounted"
