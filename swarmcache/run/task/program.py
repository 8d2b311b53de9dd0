"""Starts the user's program as a shell does: the first candidate that runs, even without ``#!``."""

from __future__ import annotations

import errno
import os

from swarmcache.run import system_calls
from swarmcache.run.task.given import IGNORED_BY_PYTHON, Given
from swarmcache.system.console import EXIT_CANNOT_EXECUTE, EXIT_NOT_FOUND, report

TYPE_CHECKING = False  # avoids importing typing
if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from typing import TypeVar

    Started = TypeVar("Started")

# For a script without "#!". Batch scripts are nearly always bash, which runs such a file itself.
_SHELL = "/bin/bash"
_FIRST_LINE_MAX_BYTES = 128  # a binary's header has a NUL well before that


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

    for number in IGNORED_BY_PYTHON:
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
    """Call ``start`` with a path and ``argv`` until a candidate runs. Raises OSError."""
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
