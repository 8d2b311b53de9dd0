"""The exit codes of swarmcache's programs, and their messages on stderr.

A cache hit and the start of each task import this file, so it imports almost nothing.
"""

from __future__ import annotations

import os
import sys

TYPE_CHECKING = False  # avoids importing typing
if TYPE_CHECKING:
    from swarmcache.errors import SwarmcacheError

EXIT_FAILED = 1
EXIT_USAGE = 2
EXIT_NOT_CACHED = 3
EXIT_NOT_COPIED = 4
EXIT_CANNOT_EXECUTE, EXIT_NOT_FOUND = 126, 127  # as in a shell


class BadOption(Exception):
    """An option's value is invalid, or conflicts with another option."""

    def __init__(self, option: str, problem: object) -> None:
        super().__init__(problem)
        self.option = option


def print_stderr(*lines: str) -> None:
    """Print lines to stderr. Write errors are ignored, so that a job still gets its paths.

    A message may contain any file name, so unprintable characters are escaped. They could forge a
    line or control the terminal.
    """
    if sys.stderr is None:
        return
    try:
        print("\n".join(map(printable, lines)), file=sys.stderr, flush=True)
    except OSError:  # broken pipe or full disk
        sys.stderr = None


def printable(line: str) -> str:
    """Escape what could end a line or control the terminal."""
    if line.isprintable():
        return line
    return "".join(each if each.isprintable() else repr(each)[1:-1] for each in line)


def report(text: str, *further_lines: str) -> None:
    """Print a message to stderr, prefixed with the program's name."""
    print_stderr(f"swarmcache: {text}", *further_lines)


def fail(error: SwarmcacheError) -> int:
    """Report the error that ended a command, and return the exit code for it."""
    from swarmcache.errors import ConfigError  # a task's start does without this module

    report(str(error), *getattr(error, "__notes__", ()))
    return EXIT_USAGE if isinstance(error, ConfigError) else EXIT_FAILED


def abandon_stdout() -> None:
    """Redirect a broken stdout to /dev/null, so that Python's flush at exit does not fail too."""
    if sys.stdout is not None:
        os.dup2(os.open(os.devnull, os.O_WRONLY | os.O_CLOEXEC), sys.stdout.fileno())
