"""The lines with which ``run`` says what its job has opened. Pure logic.

Invariant: their number does not grow with the inputs or the nodes, and a count that may be wrong
says so.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from typing import NamedTuple

from swarmcache.run.logic.advice import FINDINGS_MAX, WIDE_JOB_NODES, Verdict, findings
from swarmcache.run.logic.observations import InputUse
from swarmcache.run.logic.observers import Outcome
from swarmcache.run.logic.problems import READ_ONLY
from swarmcache.run.logic.protocol import Plan
from swarmcache.values.paths import with_ancestors

_INPUTS_NAMED_MAX = _NODES_NAMED_MAX = 4
_PLAIN_IN_SHELL = frozenset("@%+=:,./-_")
_CAUTIONS = {
    Verdict.OFFERED: "",
    Verdict.CHANGED: " (changed recently, so a job may write there)",
    Verdict.NARROW_JOB: f" (an environment, worth a copy from {WIDE_JOB_NODES} nodes on)",
    Verdict.LITTLE_READ: " (only a small part)",
    Verdict.UNMEASURED: " (size unknown)",
    Verdict.UNATTRIBUTED: " (perhaps by another job)",
}


class Usage(NamedTuple):
    """How many of the cached files of an input the whole job has opened."""

    opened_files: int
    files: int
    is_exact: bool


def closing_report(plan: Plan, outcome: Outcome, waited_s: float, *, succeeded: bool) -> list[str]:
    """The report: how long the job waited, its use of each input, and its other reads.

    ``succeeded``: the command has succeeded, so it has opened and written all that it needs.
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
    offered = [path for verdict, path in found[:FINDINGS_MAX] if verdict is Verdict.OFFERED]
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
