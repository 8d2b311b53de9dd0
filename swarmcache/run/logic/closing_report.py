"""The lines with which ``run`` says what its job has opened, and what to mount. Pure logic.

Invariants:

1. The number of lines does not grow with the inputs or the nodes, and a count that may be wrong
   says so.
2. A path is offered only if its reads are attributed to the job, it is an environment or was
   measured completely, and no node has seen a write or a recent change in it.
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
    FINDINGS_MAX,
    WEIGHT_MIN_BYTES,
    Extent,
    InputUse,
    ServerReads,
)
from swarmcache.run.logic.observers import Outcome
from swarmcache.run.logic.problems import READ_ONLY
from swarmcache.run.logic.protocol import Plan
from swarmcache.values.paths import parent_of, with_ancestors

_INPUTS_NAMED_MAX = _NODES_NAMED_MAX = 4
_PLAIN_IN_SHELL = frozenset("@%+=:,./-_")
# A full PyTorch environment has seven times the bytes that one node reads of it.
WIDE_JOB_NODES = 8
# Of the weight of a copy. The file server then sends at most twice what it has sent without one.
_FAIR_SHARE = 0.5


class MountAdvice(IntEnum):
    """Whether a path is offered for ``--mount``, or why not."""

    OFFERED = auto()
    CHANGED = auto()
    NARROW_JOB = auto()
    LITTLE_READ = auto()
    UNMEASURED = auto()
    UNATTRIBUTED = auto()


class Finding(NamedTuple):
    verdict: MountAdvice
    path: bytes


def findings(reads: Sequence[ServerReads], is_input: Callable[[bytes], bool]) -> list[Finding]:
    """What the nodes have read outside the inputs, beginning with what is offered."""
    return _Reads(reads, is_input).findings()


def _is_attributed(found: Finding) -> bool:
    return found.verdict is not MountAdvice.UNATTRIBUTED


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
        keeps_below = own.verdict != MountAdvice.OFFERED and 0 < len(below) <= FINDINGS_MAX
        return below if keeps_below else [own]

    def _verdict(self, path: bytes) -> MountAdvice:
        if path not in self._attributed:
            return MountAdvice.UNATTRIBUTED
        if path in self._changed or parent_of(path) in self._written:
            return MountAdvice.CHANGED
        if path in self._environments:
            is_wide = self._environments[path] >= WIDE_JOB_NODES
            return MountAdvice.OFFERED if is_wide else MountAdvice.NARROW_JOB
        if path not in self._extents or path.endswith(b".bundle"):  # that mounts what it lists
            return MountAdvice.UNMEASURED

        read_bytes = min(self._read_bytes[path], self._read_max_bytes)
        is_fair = read_bytes >= _FAIR_SHARE * self._extents[path].weight_bytes
        return MountAdvice.OFFERED if is_fair else MountAdvice.LITTLE_READ


_CAUTIONS = {
    MountAdvice.OFFERED: "",
    MountAdvice.CHANGED: " (changed recently, so a job may write there)",
    MountAdvice.NARROW_JOB: f" (an environment, worth a copy from {WIDE_JOB_NODES} nodes on)",
    MountAdvice.LITTLE_READ: " (only a small part)",
    MountAdvice.UNMEASURED: " (size unknown)",
    MountAdvice.UNATTRIBUTED: " (perhaps by another job)",
}


class Usage(NamedTuple):
    """How many of the cached files of an input the whole job has opened."""

    opened_files: int
    files: int
    is_exact: bool


def closing_report(plan: Plan, outcome: Outcome, waited_s: float, *, succeeded: bool) -> list[str]:
    """The report: how long the job waited, its use of each input, and its other reads.

    ``waited_s``: from the start of ``run`` to that of the command. ``succeeded``: the command has
    succeeded, so it has opened and written all that it needs.
    """
    if not outcome.observations:
        return []

    lines = _lines_of_inputs(plan, outcome)
    if lines:
        duration = f"{waited_s:.1f} s" if waited_s < 10 else f"{waited_s:,.0f} s"
        awaited = "to start" if plan.options.no_wait else "for its copies"
        lines.insert(0, f"the job waited {duration} {awaited}")
        if plan.options.mounts and not plan.daemons:  # no line has named the cache, and said this
            lines[0] += f"; {READ_ONLY}"
    return lines + _lines_of_bypass(outcome) + _lines_of_other_reads(plan, outcome, succeeded)


def united(uses: Sequence[InputUse], nodes: int) -> Usage:
    """The union of the uses of one input, in a job with this many nodes."""
    # The bitmaps of nodes with different files cannot be united, so the largest union counts.
    unions: dict[int, int] = defaultdict(int)
    for use in uses:
        unions[use.digest] |= int.from_bytes(use.bitmap, "little")
    opened_files = max(
        round(unions[use.digest].bit_count() * use.files / use.listed_files) for use in uses
    )

    fullest = max(uses, key=lambda use: use.files)
    has_gaps = len(unions) > 1 or len(uses) < nodes or any(use.has_gaps for use in uses)
    return Usage(
        opened_files, fullest.files, fullest.listed_files == fullest.files and not has_gaps
    )


def _lines_of_inputs(plan: Plan, outcome: Outcome) -> list[str]:
    """A line for each of the largest inputs that were opened, and one for all unopened ones."""
    uses: dict[int, list[InputUse]] = defaultdict(list)
    for observation in outcome.observations:
        for use in observation.uses:
            uses[use.index].append(use)

    # inotify does not tell the job's opens from those of another job, or of a scrub.
    options = plan.options
    has_other_readers = not plan.daemons or options.share is not None or options.keep_cache
    usages = {index: united(uses[index], outcome.nodes) for index in sorted(uses)}
    opened, unopened = [], []
    for index, usage in sorted(usages.items(), key=lambda item: -item[1].files):
        name = _text(options.inputs[index].typed or options.inputs[index].path)
        is_exact = usage.is_exact and not (outcome.has_gaps or has_other_readers)
        count = f"{'' if is_exact else 'about '}{usage.opened_files:,} of {usage.files:,}"
        if usage.opened_files:
            opened.append(f"{name}: opened {count} file{'s' if usage.files > 1 else ''}")
        else:
            unopened.append(name)

    lines = opened[:_INPUTS_NAMED_MAX]
    if unopened:
        names = _listed(unopened, _INPUTS_NAMED_MAX)
        lines.append(f"{names}: no cached file was seen to be opened")
    return lines


def _lines_of_bypass(outcome: Outcome) -> list[str]:
    """At most one line: the nodes on which the mounts were of no use."""
    if not outcome.bypassing:
        return []
    return [
        f"{_listed(outcome.bypassing, _NODES_NAMED_MAX)}: the originals of mounted files were"
        " opened, and no copy: unless another job was the reader, start this job's tasks there"
        " with 'swarmcache exec --'"
    ]


def _lines_of_other_reads(plan: Plan, outcome: Outcome, succeeded: bool) -> list[str]:
    """At most one line: what else the nodes have read from file servers, and what to mount."""
    input_paths = set(outcome.observations[0].input_paths)
    recent_work = set(plan.options.recent_work) - input_paths

    def is_input(path: bytes) -> bool:
        """Whether an input covers a path. Recent work is not covered: it needs its own mount."""
        for above in with_ancestors(path):
            if above in input_paths or above in recent_work:
                return above in input_paths
        return False

    found = findings([observation.reads for observation in outcome.observations], is_input)
    if not found:
        return []

    places = [_text(path) + _CAUTIONS[verdict] for verdict, path in found]
    line = f"read from the file server: {_listed(places, FINDINGS_MAX)}"
    offered = [path for verdict, path in found[:FINDINGS_MAX] if verdict is MountAdvice.OFFERED]
    if offered and not all(observation.can_mount for observation in outcome.observations):
        line += "; these nodes allow no mounts, so a copy needs --data or --env"
    elif offered and succeeded:  # otherwise it may have ended before a write
        line += f"; add {' '.join(f'--mount {_quoted(path)}' for path in offered)}"
    return [f"also {line}" if plan.options.inputs else line]


def _listed(names: Sequence[str], named_max: int) -> str:
    more = len(names) - named_max
    return ", ".join(names[:named_max]) + (f" and {more:,} more" if more > 0 else "")


def _text(path: bytes) -> str:
    return path.decode(errors="surrogateescape")


def _quoted(path: bytes) -> str:
    """A path as a word for a shell."""
    text = _text(path)
    if all(character.isalnum() or character in _PLAIN_IN_SHELL for character in text):
        return text
    return "'" + text.replace("'", "'\\''") + "'"
