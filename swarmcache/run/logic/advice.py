"""Sums up what a job has read from file servers, and judges whether to mount it. Pure logic.

Invariant: a path is offered only if its reads are attributed to the job, it is an environment or
was measured completely, and no node has seen a write or a recent change in it.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Sequence
from enum import IntEnum, auto
from typing import NamedTuple

from swarmcache.directories.logic.layout import is_in_any
from swarmcache.run.logic.observations import (
    BLOCK_BYTES,
    ENTRIES_MIN,
    WEIGHT_MIN_BYTES,
    Extent,
    ServerReads,
)
from swarmcache.values.paths import parent_of, with_ancestors

FINDINGS_MAX = 8
# A full PyTorch environment has seven times the bytes that one node reads of it.
WIDE_JOB_NODES = 8
# Of the weight of a copy. The file server then sends at most twice what it has sent without one.
_FAIR_SHARE = 0.5


class Verdict(IntEnum):
    """Whether a path is offered for ``--mount``, or why not."""

    OFFERED = auto()
    CHANGED = auto()
    NARROW_JOB = auto()
    LITTLE_READ = auto()
    UNMEASURED = auto()
    UNATTRIBUTED = auto()


class Finding(NamedTuple):
    verdict: Verdict
    path: bytes


def findings(reads: Sequence[ServerReads], is_input: Callable[[bytes], bool]) -> list[Finding]:
    """What the nodes have read outside the inputs, beginning with what is offered."""
    return _Reads(reads, is_input).findings()


def _is_attributed(found: Finding) -> bool:
    return found.verdict is not Verdict.UNATTRIBUTED


def _with_directories(attributed: set[bytes]) -> set[bytes]:
    """These paths, plus each directory in which at least ``ENTRIES_MIN`` entries lead to one."""
    entries = {above for path in attributed for above in with_ancestors(path)}
    counts = Counter(map(parent_of, entries))
    return attributed | {directory for directory in counts if counts[directory] >= ENTRIES_MIN}


class _Reads:
    """The reads of all nodes. A file counts once for each node that has opened it."""

    def __init__(self, reads: Sequence[ServerReads], is_input: Callable[[bytes], bool]) -> None:
        self._read_max_bytes = sum(node.read_max_bytes for node in reads)
        self._attributed = _with_directories({path for node in reads for path in node.attributed})
        self._extents: dict[bytes, Extent] = {}
        self._written = {path for node in reads for path in node.written}
        self._changed: set[bytes] = set()  # with the directories above
        for node in reads:
            extents = node.files | node.trees
            self._extents |= extents
            for path in (*node.written, *(it for it in extents if extents[it].is_recent)):
                self._changed.update(with_ancestors(path))

        # A mount of a venv covers its base Python, which so needs no advice of its own.
        bases = {prefix for node in reads for prefix in node.base_pythons}
        covered = {prefix + part for prefix in bases for part in (b"/bin", b"/lib")}
        self._environments = Counter(  # the number of nodes that have used each
            root
            for node in reads
            for root in node.environments
            if not (root in bases or is_in_any(root, covered) or is_input(root))
        )
        covered.update(self._environments)

        self._read_bytes: Counter[bytes] = Counter()  # the weight of the reads at or below a path
        self._opened_files: Counter[bytes] = Counter()  # directly in a directory
        self._subdirectories: dict[bytes, set[bytes]] = defaultdict(set)  # those with reads
        self._large_files: dict[bytes, set[bytes]] = defaultdict(set)
        self._add_reads(reads, lambda path: is_input(path) or is_in_any(path, covered))

    def _add_reads(self, reads: Sequence[ServerReads], is_covered: Callable[[bytes], bool]) -> None:
        by_directory = defaultdict(list)
        for node in reads:
            for directory in node.directories:
                by_directory[directory.path].append(directory)
            for path, extent in node.files.items():
                if not is_covered(path):
                    self._read_bytes[path] += extent.weight_bytes
                    self._large_files[parent_of(path)].add(path)

        for path, of_nodes in by_directory.items():
            if is_covered(path):
                continue

            # Most nodes measure only a few files. The others count with the mean.
            measured_files = sum(each.measured_files for each in of_nodes)
            measured_bytes = sum(each.measured_bytes for each in of_nodes)
            mean_bytes = measured_bytes // measured_files if measured_files else BLOCK_BYTES
            weight_bytes = mean_bytes * sum(each.files for each in of_nodes)
            self._opened_files[path] = max(each.files for each in of_nodes)
            for above in with_ancestors(path):
                self._read_bytes[above] += weight_bytes
                self._subdirectories[parent_of(above)].add(above)

    def findings(self) -> list[Finding]:
        environments = [Finding(self._verdict(root), root) for root in self._environments]
        tops = self._subdirectories[b""]
        return sorted([*environments, *(found for top in tops for found in self._at(top))])

    def _at(self, path: bytes) -> list[Finding]:
        """The findings at or below a directory.

        One finding for the whole directory replaces those below it if the directory can be offered
        for mounting, or if there are none or too many below it. If the directory's reads are not
        known to be the job's, it replaces only findings of which that is not known either, and only
        if ``ENTRIES_MIN`` of its entries have such findings.
        """
        if self._read_bytes[path] < WEIGHT_MIN_BYTES:
            return []

        subdirectories, files = self._subdirectories[path], self._large_files[path]
        by_entry = [[Finding(self._verdict(file), file)] for file in files]
        by_entry += map(self._at, subdirectories)
        below = [found for of_entry in by_entry for found in of_entry]
        if len(subdirectories) + max(len(files), self._opened_files[path]) < ENTRIES_MIN:
            return below

        own = Finding(self._verdict(path), path)
        if below and not _is_attributed(own):
            unclear_entries = sum(not all(map(_is_attributed, of_entry)) for of_entry in by_entry)
            return below if unclear_entries < ENTRIES_MIN else [*filter(_is_attributed, below), own]
        return below if own.verdict != Verdict.OFFERED and 0 < len(below) <= FINDINGS_MAX else [own]

    def _verdict(self, path: bytes) -> Verdict:
        if path not in self._attributed:
            return Verdict.UNATTRIBUTED
        if path in self._changed or parent_of(path) in self._written:
            return Verdict.CHANGED
        if path in self._environments:
            is_wide = self._environments[path] >= WIDE_JOB_NODES
            return Verdict.OFFERED if is_wide else Verdict.NARROW_JOB
        if path not in self._extents or path.endswith(b".bundle"):  # that mounts what it lists
            return Verdict.UNMEASURED

        read_bytes = min(self._read_bytes[path], self._read_max_bytes)
        is_fair = read_bytes >= _FAIR_SHARE * self._extents[path].weight_bytes
        return Verdict.OFFERED if is_fair else Verdict.LITTLE_READ
