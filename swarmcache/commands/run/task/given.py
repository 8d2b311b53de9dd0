"""What a launcher was given by its caller, so that the job's program gets the same.

A launcher is a bash script that starts swarmcache's Python. Both change what they pass on: bash
resets SHELLOPTS and drops PS1, the launcher sets the dynamic loader's variables for Python, and
Python sets LC_CTYPE and ignores two signals. So the launcher first copies the kernel's record of
its own start into variables, which other users cannot read:

    _SWARMCACHE_GIVEN_0, _1 ...     the entries of /proc/self/environ, each as NAME=VALUE
    _SWARMCACHE_GIVEN_STAT          /proc/self/stat, which has the ignored signals

Each launcher makes a new record, so a task gets what Slurm or a script has set in between.
"""

from __future__ import annotations

import os

_PREFIX = "_SWARMCACHE_GIVEN_"
# SIGPIPE and SIGXFSZ. Importing ``signal`` would take a third of a task's start.
IGNORED_BY_PYTHON = (13, 25)
_IGNORED_FIELD = 30  # "sigignore" of proc(5), counted from the field after the program's name


class Given:
    """``ignored_signals``: those of ``IGNORED_BY_PYTHON`` that the caller has ignored too."""

    def __init__(self, variables: dict[str, str], ignored_signals: tuple[int, ...]) -> None:
        self.variables = variables
        self.ignored_signals = ignored_signals


def read_given() -> Given:
    """The launcher's record. Without one, as with ``python -m``, this process's variables."""
    if f"{_PREFIX}0" not in os.environ:
        return Given(dict(os.environ), ())

    variables: dict[str, str] = {}
    count = 0
    while (entry := os.environ.get(f"{_PREFIX}{count}")) is not None:
        name, _, value = entry.partition("=")
        if name:
            variables.setdefault(name, value)
        count += 1

    fields = os.environ[f"{_PREFIX}STAT"].rpartition(")")[2].split()
    mask = int(fields[_IGNORED_FIELD])
    return Given(variables, tuple(each for each in IGNORED_BY_PYTHON if mask >> (each - 1) & 1))


def forget_given() -> None:
    """Keep the record from swarmcache's own child processes."""
    for name in [name for name in os.environ if name.startswith(_PREFIX)]:
        del os.environ[name]
