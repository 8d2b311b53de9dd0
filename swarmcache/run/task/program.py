"""Starts the user's program as a shell does, with what its launcher was given by the caller.

A launcher is a bash script that starts swarmcache's Python. Both change what they pass on: bash
resets SHELLOPTS and drops PS1, the launcher sets the dynamic loader's variables for Python, and
Python sets LC_CTYPE and ignores two signals. So a subshell of the launcher writes the kernel's
record of its start into a pipe: /proc/self/stat, which has the ignored signals, and then the
entries of /proc/self/environ, each with a final NUL. ``_SWARMCACHE_GIVEN`` names the pipe's
descriptor and the subshell's process id. The record itself would not fit into variables, since the
kernel limits their total size.

Each launcher makes a new record, so a task gets what Slurm or a script has set in between.
"""

from __future__ import annotations

import errno
import os

from swarmcache.run import system_calls
from swarmcache.system.console import EXIT_CANNOT_EXECUTE, EXIT_NOT_FOUND, report

TYPE_CHECKING = False  # avoids importing typing
if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from typing import TypeVar

    Started = TypeVar("Started")

# For a script without "#!". Batch scripts are nearly always bash, which runs such a file itself.
_SHELL = "/bin/bash"
_FIRST_LINE_MAX_BYTES = 128  # a binary's header has a NUL well before that
_GIVEN_VARIABLE = "_SWARMCACHE_GIVEN"
# SIGPIPE and SIGXFSZ. Importing ``signal`` would take a third of a task's start.
_IGNORED_BY_PYTHON = (13, 25)
_IGNORED_FIELD = 30  # "sigignore" of proc(5), counted from the field after the program's name
_START_FIELD = 19  # "starttime"


class Given:
    """``ignored_signals``: those of ``_IGNORED_BY_PYTHON`` that the caller has ignored too.

    ``start_ticks``: when the launcher began, in clock ticks since boot; None without a launcher.
    """

    def __init__(
        self,
        variables: dict[str, str],
        ignored_signals: tuple[int, ...],
        start_ticks: int | None = None,
    ) -> None:
        self.variables = variables
        self.ignored_signals = ignored_signals
        self.start_ticks = start_ticks


def take_given() -> Given:
    """The launcher's record, which can be read only once.

    Without one, as with ``python -m``, this process's variables.
    """
    record = _take_record()
    if not record:
        return Given(dict(os.environ), ())

    status, *entries = os.fsdecode(record).split("\0")
    variables: dict[str, str] = {}
    for entry in entries:
        name, _, value = entry.partition("=")
        if name:
            variables.setdefault(name, value)

    fields = status.rpartition(")")[2].split()
    mask = int(fields[_IGNORED_FIELD])
    ignored = tuple(each for each in _IGNORED_BY_PYTHON if mask >> (each - 1) & 1)
    return Given(variables, ignored, int(fields[_START_FIELD]))


def _take_record() -> bytes:
    """Read the pipe, and leave the job neither its descriptor nor the subshell as a child."""
    try:
        fd, subshell = map(int, os.environ.pop(_GIVEN_VARIABLE, "").split())
        with open(fd, "rb") as pipe:
            record = pipe.read()
    except (ValueError, OSError):  # no launcher, or a wrapper of Python has closed the pipe
        return b""

    try:  # noqa: SIM105 (importing contextlib would slow down each task)
        os.waitpid(subshell, 0)
    except ChildProcessError:  # SIGCHLD is ignored, or a wrapper of Python has forked
        pass
    return record


def become(
    command: Sequence[str],
    candidates: Sequence[str],
    given: Given,
    *,
    named_by_path: bool = False,
) -> int:
    """Replace this process with the command. Returns the exit code of a failure.

    With ``named_by_path``, the program gets its path as ``argv[0]``, as it does from Slurm.
    """

    def execute(path: str, words: Sequence[str]) -> int:
        name = path if named_by_path else words[0]
        os.execve(path, [name, *words[1:]], given.variables)  # noqa: S606

    for number in _IGNORED_BY_PYTHON:
        if number not in given.ignored_signals:
            system_calls.reset_signal(number)
    try:
        return start_first(command, candidates, execute)
    except OSError as error:
        return report_failure(command[0], error)


def start_first(
    command: Sequence[str],
    candidates: Sequence[str],
    start: Callable[[str, Sequence[str]], Started],
) -> Started:
    """Call ``start`` with a path and ``argv`` until a candidate runs, even without ``#!``.

    Raises OSError.
    """
    failure: OSError = FileNotFoundError(errno.ENOENT, "command not found")
    if not command[0]:
        raise failure

    for path in filter(os.path.exists, candidates):
        try:
            return start(path, command)
        except OSError as error:
            if error.errno == errno.ENOEXEC and _is_text(path):
                return start(_SHELL, [_SHELL, "--", path, *command[1:]])
            failure = error
    raise failure


def report_failure(name: str, error: OSError) -> int:
    """Say why a program did not start, and return the exit code that a shell would give."""
    report(f"cannot run {name}: {error.strerror}")
    return EXIT_NOT_FOUND if isinstance(error, FileNotFoundError) else EXIT_CANNOT_EXECUTE


def explain_missing_command(command: Sequence[str]) -> None:
    """Name a likely cause if the command of ``run`` was not found.

    In ``--exclude A B -- C``, the command begins at B unless that is clearly a path.
    """
    if "--" in command[1:]:
        report(
            f"if {command[0]} is a path and not the command, repeat the option before each path,"
            " as in --exclude A --exclude B"
        )


def _is_text(path: str) -> bool:
    with open(path, "rb") as file:
        return b"\0" not in file.readline(_FIRST_LINE_MAX_BYTES)
