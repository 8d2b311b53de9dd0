"""The lines with which ``run`` says what its job has opened. Pure logic.

Invariant: their number does not grow with the inputs or the nodes, and only an input that is
certainly unused is called so.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence

from swarmcache.base.paths import with_ancestors
from swarmcache.base.units import rounded_size
from swarmcache.core.run.advice import Finding, Surroundings, findings
from swarmcache.core.run.observations import InputUse, Observation
from swarmcache.core.run.observers import Outcome
from swarmcache.core.run.usage import Usage, total_of, united
from swarmcache.protocol.run import Input, Kind, Plan

_INPUT_LINES_MAX = 4
_NAMED_MAX = 3
_FINDINGS_MAX = 6
_PLAIN_IN_SHELL = frozenset("@%+=:,./-_")

_Used = tuple[Input, Usage]


def closing_report(
    plan: Plan, outcome: Outcome, surroundings: Surroundings, waited_s: float, *, succeeded: bool
) -> list[str]:
    """The report: how long the job waited, its use of each input, and its other reads.

    ``succeeded``: the command has succeeded, so it has opened and written all that it needs.
    """
    if not outcome.observations:
        return []

    used = _usages(plan, outcome)
    awaited = "to start" if plan.options.no_wait else "for its copies"
    lines = [f"the job waited {_duration(waited_s)} {awaited}"] if used else []
    lines += _lines_of_opened([each for each in used if each[1].opened_files])
    lines += _lines_of_unopened([each for each in used if not each[1].opened_files], succeeded)
    return lines + _lines_of_other_reads(plan, outcome, surroundings, succeeded)


# --- the inputs -----------------------------------------------------------------------------------


def _usages(plan: Plan, outcome: Outcome) -> list[_Used]:
    """Each observed input, with its use by all nodes together."""
    uses: dict[int, list[InputUse]] = defaultdict(list)
    for observation in outcome.observations:
        for use in observation.uses:
            uses[use.index].append(use)

    read_at_server = _indexes_read_at_server(outcome.observations)
    has_other_readers = _has_other_readers(plan, outcome)
    used = []
    for index in sorted(uses):
        usage = united(uses[index], outcome.nodes)
        usage.may_be_more |= outcome.has_gaps and usage.opened_files < usage.files
        usage.may_be_fewer = has_other_readers
        usage.has_other_uses |= index in read_at_server
        used.append((plan.options.inputs[index], usage))
    return used


def _indexes_read_at_server(observations: Sequence[Observation]) -> set[int]:
    """The indexes of the inputs of which the job has read some original."""
    files = {
        directory.path + b"/" + name
        for observation in observations
        for directory in observation.reads.directories
        for name in directory.sizes
    }
    read = {above for path in files for above in with_ancestors(path)}
    return {index for index, path in enumerate(observations[0].input_paths) if path in read}


def _has_other_readers(plan: Plan, outcome: Outcome) -> bool:
    """Whether another job, an upload or a scrub may have opened copies; inotify cannot tell."""
    options = plan.options
    if not plan.daemons or options.share is not None or options.keep_cache:
        return True
    has_late_copies = any(observation.had_late_copies for observation in outcome.observations)
    return outcome.nodes > 1 and (options.no_wait or outcome.started_early or has_late_copies)


def _lines_of_opened(used: list[_Used]) -> list[str]:
    """A line for each opened input. If there are many, the smaller ones share a line."""
    others: list[_Used] = []
    if len(used) > _INPUT_LINES_MAX:
        by_size = sorted(used, key=lambda each: -each[1].size_bytes)
        used, others = by_size[: _INPUT_LINES_MAX - 1], by_size[_INPUT_LINES_MAX - 1 :]

    lines = [f"{_text(given.path)}: {_opened(usage)}" for given, usage in used]
    if others:
        total = total_of([usage for _, usage in others])
        lines.append(f"{len(others):,} other inputs: {_opened(total)}")
    return lines


def _opened(usage: Usage) -> str:
    """A phrase such as "opened at least 3 of 10 files", with the sizes if they are known."""
    is_rough = usage.may_be_fewer if usage.may_be_more else usage.is_sampled
    if is_rough:
        bound = "about "
    elif usage.may_be_more:
        bound = "at least "
    else:
        bound = "at most " if usage.may_be_fewer else ""

    noun = f"{'cached ' if usage.is_partial else ''}file{'s' if usage.files > 1 else ''}"
    counts = f"opened {bound}{usage.opened_files:,} of {usage.files:,} {noun}"
    if usage.is_sampled:  # one large file outside the sample would falsify the bytes
        return counts

    opened, whole = rounded_size(usage.opened_bytes), rounded_size(usage.size_bytes)
    unit = whole.partition(" ")[2]
    return f"{counts} ({opened.removesuffix(f' {unit}')} of {whole})"


def _lines_of_unopened(used: list[_Used], succeeded: bool) -> list[str]:
    droppable, unused, doubtful = [], [], []
    for given, usage in used:
        if not usage.is_unused:
            doubtful.append(given.path)
        elif succeeded and given.kind is Kind.MOUNT:
            droppable.append(given.path)
        else:
            unused.append(given.path)

    options = "this --mount" if len(droppable) == 1 else "these --mount options"
    verdicts = [
        (droppable, f"never opened; drop {options}"),
        (unused, "never opened"),
        (doubtful, "no cached file was seen to be opened"),
    ]
    return [f"{_listed(paths)}: {verdict}" for paths, verdict in verdicts if paths]


def _listed(paths: Sequence[bytes]) -> str:
    return ", ".join(map(_text, paths[:_NAMED_MAX])) + _more(len(paths) - _NAMED_MAX)


# --- the other reads ------------------------------------------------------------------------------


def _lines_of_other_reads(
    plan: Plan, outcome: Outcome, surroundings: Surroundings, succeeded: bool
) -> list[str]:
    """At most one line: what else the job has read from file servers, and what to mount."""
    input_paths = set(outcome.observations[0].input_paths)
    recent_work = set(plan.options.recent_work) - input_paths

    def is_input(path: bytes) -> bool:
        """Whether an input covers a path. Recent work is not covered: it needs its own mount."""
        for above in with_ancestors(path):
            if above in input_paths or above in recent_work:
                return above in input_paths
        return False

    reads = [observation.reads for observation in outcome.observations]
    found = findings(reads, surroundings, is_input)
    if not found:
        return []

    shown = found[:_FINDINGS_MAX]
    places = ", ".join(_place(finding, outcome.nodes) for finding in shown)
    line = f"read from the file server: {places}{_more(len(found) - len(shown))}"
    options = [f"--mount {_quoted(finding.path)}" for finding in shown if finding.is_mountable]
    if not succeeded:  # it may have ended before it saved the checkpoint that it has read
        line += "; the job has ended early, so mount only what it never writes"
    elif options:
        line += f"; add {' '.join(options)}"
    else:
        line += "; mount only what the job never writes"
    return [f"also {line}" if plan.options.inputs else line]


def _place(finding: Finding, nodes: int) -> str:
    if nodes == 1:
        return _text(finding.path)
    if finding.nodes == nodes:
        return f"{_text(finding.path)} ({nodes:,} nodes)"
    return f"{_text(finding.path)} (seen on {finding.nodes:,} of {nodes:,} nodes)"


# --- words ----------------------------------------------------------------------------------------


def _duration(duration_s: float) -> str:
    return f"{duration_s:.1f} s" if duration_s < 10 else f"{duration_s:,.0f} s"


def _more(count: int) -> str:
    return f" and {count:,} more" if count > 0 else ""


def _text(path: bytes) -> str:
    return path.decode(errors="surrogateescape")


def _quoted(path: bytes) -> str:
    """A path as a word for a shell."""
    text = _text(path)
    if all(character.isalnum() or character in _PLAIN_IN_SHELL for character in text):
        return text
    return "'" + text.replace("'", "'\\''") + "'"
