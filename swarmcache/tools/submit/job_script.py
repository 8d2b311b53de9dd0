"""A submission: its command line, the job script in it, and the paths that the script requests.

Both schedulers have too many options to list those that take a value. The script is therefore
identified by content: it is the first argument that names a file starting with ``#!`` or, for
qsub, one that names its shell with ``#$ -S``.
"""

from __future__ import annotations

import os
import re
import shlex
import sys
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from enum import IntEnum, auto
from itertools import islice, pairwise
from pathlib import Path
from typing import NamedTuple

from msgspec import Struct, field
from msgspec.structs import replace

from swarmcache.engine.client.names import has_bucket_scheme, is_hub_name
from swarmcache.engine.commands.fast_parser import RUN
from swarmcache.errors import LocalError

SCRIPT_MAX_BYTES = 4 << 20  # Slurm's default max_script_size
TASKS_MAX = 1000  # per array; each task needs its own dry run and placement
# FIRST[-LAST[:STEP]]. No task id has more digits, and ``int`` refuses thousands of them.
_TASK_RANGE = re.compile(r"(\d{1,20})(?:-(\d{1,20})(?::(\d{1,20}))?)?")

OPTIONS_WITH_VALUE = tuple(name for name, (_, value) in RUN.items() if not isinstance(value, bool))
_NAMED_INPUT_OPTIONS = ("--data", "--extract")  # their value is NAME=PATH
_INPUT_OPTIONS = ("--mount", "--prefetch", "--env", *_NAMED_INPUT_OPTIONS)
_EXCLUDING_OPTIONS = ("--exclude", "--writable")


class NoPreference(LocalError):
    """No node can be preferred for this job. The message gives the reason."""


class OversizedScript(NoPreference):
    """The script on stdin is too large to analyse. ``head`` is the part that has been read."""

    def __init__(self, head: bytes) -> None:
        super().__init__(f"the job script on stdin has more than {SCRIPT_MAX_BYTES >> 20} MiB")
        self.head = head


class JobScript(Struct, frozen=True):
    """A job script. ``name`` approximates its ``$0``, and ``arguments`` are its ``$@``."""

    text: bytes
    name: str
    arguments: list[str] = field(default_factory=list)


class Submission(Struct, frozen=True):
    """A parsed submission.

    ``words`` is the command line. ``options`` holds the options from the script, the environment
    and the command line, in that order; later ones override earlier ones. ``joined`` allows a value
    directly after a short option (``-a1-4``). ``stdin`` is the script, if it was read from there.
    """

    words: list[str]
    script: JobScript
    options: list[str]
    joined: bool
    stdin: bytes | None = None

    def option(self, *names: str) -> str | None:
        """Return the value of an option, given its short (``-a``) and long (``--array``) names."""
        return next(reversed(self.values(*names)), None)

    def values(self, *names: str) -> list[str]:
        """Return the value of each occurrence of an option, in order."""
        found = []
        for index, word in enumerate(self.options):
            for name in names:
                if word == name:
                    found.append(self.options[index + 1] if index + 1 < len(self.options) else "")
                elif name.startswith("--") and word.startswith(name + "="):
                    found.append(word[len(name) + 1 :])
                elif self.joined and len(name) == 2 and word.startswith(name):
                    found.append(word[2:])
        return found

    def has(self, *names: str) -> bool:
        """Return whether any of these options is present, with or without a value."""
        return self.option(*names) is not None


def read_submission(
    words: list[str], *, directive: bytes, variables: Mapping[str, str], slurm: bool
) -> Submission:
    """Find the job script in a file, in Slurm's ``--wrap`` or on stdin. Raises NoPreference.

    ``directive`` is the prefix of the script's option lines. ``variables`` maps environment
    variables to the options that they set.
    """
    from_environment = [
        f"{option}={os.environ[name]}" for name, option in variables.items() if os.environ.get(name)
    ]

    for index, word in enumerate(words[1:], 1):
        text = _with_interpreter(_file_text(word), slurm)
        if text.startswith(b"#!"):
            script = JobScript(text, word, words[index + 1 :])
            options = _directives(text, directive, slurm) + from_environment + words[1:index]
            return Submission(words, script, options, slurm)

    without_script = Submission(words, JobScript(b"", "sh"), from_environment + words[1:], slurm)
    if slurm and (command := without_script.option("--wrap")) is not None:
        return replace(
            without_script, script=JobScript(b"#!/bin/sh\n" + os.fsencode(command), "sh")
        )

    if sys.stdin is None or sys.stdin.isatty() or not _is_script_on_stdin(words[1:]):
        raise NoPreference("the command line names no file that begins with #!")
    text = sys.stdin.buffer.read(SCRIPT_MAX_BYTES + 1)
    if len(text) > SCRIPT_MAX_BYTES:
        raise OversizedScript(text)

    options = _directives(text, directive, slurm) + from_environment + words[1:]
    return Submission(words, JobScript(_with_interpreter(text, slurm), "sh"), options, slurm, text)


def _is_script_on_stdin(words: Sequence[str]) -> bool:
    """Return whether every argument is an option or a possible option value.

    Otherwise the scheduler would not read stdin, and reading it here might block forever.
    """
    before = ""
    for word in words:
        # Uses os.path because pathlib raises an error for a value that is too long for a file name.
        may_be_value = before.startswith("-") and "=" not in before and not os.path.isfile(word)
        if not word.startswith("-") and not may_be_value:
            return False
        before = word
    return True


def _file_text(word: str) -> bytes:
    """Return the contents of the file that a word names, or nothing."""
    try:
        if not Path(word).is_file():
            return b""
        with open(word, "rb") as file:
            return file.read(SCRIPT_MAX_BYTES)
    except (OSError, ValueError):
        return b""


def _with_interpreter(text: bytes, slurm: bool) -> bytes:
    """Add a ``#!`` line to a script for qsub that names its shell only with ``#$ -S``."""
    if slurm or text.startswith(b"#!"):
        return text

    for option, value in pairwise(_directives(text, b"#$", slurm)):
        if option == "-S":
            return b"#!" + os.fsencode(value) + b"\n" + text
    return text


def _directives(text: bytes, prefix: bytes, slurm: bool) -> list[str]:
    """Return the script's options. sbatch stops at the first command; qsub reads all lines.

    Neither sbatch nor qsub needs a space after the prefix (``#$-cwd``).
    """
    options: list[str] = []
    for line in text.splitlines():
        if slurm and line.strip() and not line.lstrip().startswith(b"#"):
            break
        if line.startswith(prefix):
            try:
                options += shlex.split(os.fsdecode(line[len(prefix) :]), comments=True)
            except ValueError:  # unbalanced quotes, which the scheduler will report
                continue
    return options


def array_tasks(text: str) -> list[int]:
    """Expand an array specification such as ``1-7:2,9%3`` to task ids. Raises NoPreference."""
    tasks: dict[int, None] = {}
    for part in text.partition("%")[0].split(","):
        match = _TASK_RANGE.fullmatch(part.strip())
        if match is None or int(match[3] or 1) == 0:
            raise NoPreference(f"cannot parse the array specification {text!r}")

        first = int(match[1])
        last = int(match[2] or first)
        step = int(match[3] or 1)
        task_ids = islice(range(first, last + 1, step), TASKS_MAX + 1)  # the range may be huge
        tasks.update(dict.fromkeys(task_ids))
        if len(tasks) > TASKS_MAX:
            raise NoPreference(f"an array of more than {TASKS_MAX} tasks is not analysed")
    return list(tasks)


def names_at_scheduler(nodes: Iterable[str], known: Iterable[str]) -> dict[str, str]:
    """Map node names to the scheduler's names, omitting nodes that it does not know.

    A daemon may call itself ``n1.example.org`` while the scheduler uses ``n1``, or the reverse.
    Such names match by their first label, if that is unambiguous.
    """
    nodes, exact = list(nodes), set(known)
    by_label: defaultdict[str, list[str]] = defaultdict(list)
    for name in exact:
        by_label[_first_label(name)].append(name)
    nodes_per_label = Counter(map(_first_label, nodes))

    found: dict[str, str] = {}
    for node in nodes:
        label = _first_label(node)
        if node in exact:
            found[node] = node
        elif nodes_per_label[label] == 1 and len(by_label[label]) == 1:
            found[node] = by_label[label][0]
    return found


def _first_label(name: str) -> str:
    return name.partition(".")[0]


class Use(IntEnum):
    """How a script requests a path."""

    COPY = auto()  # with ``get``, ``env`` or ``cf``, or as another input of ``run`` or ``start``
    MOUNT = auto()  # with ``run --mount``


class Request(NamedTuple):
    """A path that a job script passes to swarmcache, as its dry run records it.

    It is absolute. That of a mount may be a pattern or a prefix. Only a mount has ``exclusions``,
    and the ``working_directory`` of its ``run``.
    """

    path: bytes
    use: Use = Use.COPY
    exclusions: tuple[bytes, ...] = ()
    working_directory: bytes = b""


def inputs_of_run(directory: bytes, words: Iterable[bytes]) -> Iterator[Request]:
    """Yield the inputs of a ``run`` in ``directory``. Each word has the form ``--OPTION=VALUE``."""
    parts = (word.partition(b"=") for word in words)
    options = [(os.fsdecode(option), value) for option, _, value in parts]
    exclusions = tuple(value for option, value in options if option in _EXCLUDING_OPTIONS)

    for option, value in options:
        typed = value.partition(b"=")[2] if option in _NAMED_INPUT_OPTIONS else value
        is_no_path = is_hub_name(typed) or has_bucket_scheme(typed)
        if option not in _INPUT_OPTIONS or not typed or is_no_path:
            continue

        path = os.path.join(directory, os.path.expanduser(typed))
        if option == "--mount":
            yield Request(path, Use.MOUNT, exclusions, directory)
        else:
            yield Request(path)
