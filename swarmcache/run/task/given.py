"""What a launcher was given by its caller, so that the job's program gets the same.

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

import os

_VARIABLE = "_SWARMCACHE_GIVEN"
# SIGPIPE and SIGXFSZ. Importing ``signal`` would take a third of a task's start.
IGNORED_BY_PYTHON = (13, 25)
_IGNORED_FIELD = 30  # "sigignore" of proc(5), counted from the field after the program's name
_START_FIELD = 19  # "starttime"


class Given:
    """``ignored_signals``: those of ``IGNORED_BY_PYTHON`` that the caller has ignored too.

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
    ignored = tuple(each for each in IGNORED_BY_PYTHON if mask >> (each - 1) & 1)
    return Given(variables, ignored, int(fields[_START_FIELD]))


def _take_record() -> bytes:
    """Read the pipe, and leave the job neither its descriptor nor the subshell as a child."""
    try:
        fd, subshell = map(int, os.environ.pop(_VARIABLE, "").split())
        with open(fd, "rb") as pipe:
            record = pipe.read()
    except (ValueError, OSError):  # no launcher, or a wrapper of Python has closed the pipe
        return b""

    try:  # noqa: SIM105 (importing contextlib would slow down each task)
        os.waitpid(subshell, 0)
    except ChildProcessError:  # SIGCHLD is ignored, or a wrapper of Python has forked
        pass
    return record
