"""The interface between ``submit`` and a scheduler, and helpers that run its programs."""

from __future__ import annotations

import shutil
import signal
import subprocess
import sys
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import BinaryIO, ClassVar

from msgspec import Struct, field

from swarmcache.errors import LocalError
from swarmcache.locating.client import NodeBytes
from swarmcache.system.console import abandon_stdout
from swarmcache.tools.submit.job_script import NoPreference, Submission

QUERY_MAX_S = 20.0  # timeout of a scheduler query; the job is then submitted without a preference


class CannotSubmit(LocalError):
    """The submission program cannot be started."""


class Rankings(Struct, frozen=True):
    """Nodes, under the scheduler's names, in descending order of cached bytes.

    ``whole`` counts all files of the job. ``of_tasks`` has a ranking per array task, if the tasks
    use different files.
    """

    whole: list[NodeBytes]
    of_tasks: dict[int, list[NodeBytes]] = field(default_factory=dict)


class Placement(Struct, frozen=True):
    """A placement decision.

    ``options`` are added to the command line, ``summary`` is shown to the user, and ``task_nodes``
    maps array tasks to the nodes that they are pinned to after submission.
    """

    options: list[str]
    summary: str
    task_nodes: dict[int, str] = field(default_factory=dict)


class Scheduler(ABC):
    """The scheduler-specific handling of one job."""

    directive: bytes  # prefix of the option lines in a job script
    variables_read: ClassVar[Mapping[str, str]] = {}  # environment variable -> option

    def __init__(self, submission: Submission) -> None:
        self.submission = submission

    @abstractmethod
    def check(self) -> None:
        """Raise NoPreference if the job's options rule out a node preference."""

    @abstractmethod
    def array(self) -> str | None:
        """Return the task range if the job is an array."""

    @abstractmethod
    def directory(self) -> str:
        """Return the job's initial working directory."""

    @abstractmethod
    def variables(self, task: int | None) -> dict[str, str]:
        """Return the job's environment variables that a script may use to choose files."""

    @abstractmethod
    def nodes(self) -> list[str]:
        """Return all nodes of the cluster. Called before ``place``. Raises NoPreference."""

    @abstractmethod
    def place(self, rankings: Rankings, *, wait: bool) -> Placement:
        """Prefer the best nodes, or with ``wait`` require the best one. Raises NoPreference."""

    @abstractmethod
    def follow_up(self, placement: Placement, first_line: str, *, wait: bool) -> None:
        """Finish the placement after submission. Raises NoPreference.

        ``first_line`` is the first line that the submission program printed.
        """

    def with_options(self, options: Sequence[str]) -> list[str]:
        """Return the command line with ``options`` before the user's own, which override them."""
        return [self.submission.words[0], *options, *self.submission.words[1:]]


def query(
    words: Sequence[str],
    *,
    env: Mapping[str, str] | None = None,
    stdin: bytes = b"",
    check: bool = True,
) -> subprocess.CompletedProcess[bytes]:
    """Run a scheduler program and capture its output.

    Raises NoPreference if it cannot run or times out, and with ``check`` if it fails.
    """
    try:
        done = subprocess.run(
            words, input=stdin, capture_output=True, env=env, timeout=QUERY_MAX_S, check=False
        )
    except OSError as error:
        raise NoPreference(f"{words[0]} cannot be run: {error.strerror}") from error
    except subprocess.TimeoutExpired as error:
        raise NoPreference(f"{words[0]} did not answer in {QUERY_MAX_S:.0f} s") from error
    if check and done.returncode != 0:
        lines = done.stderr.decode(errors="replace").strip().splitlines()
        raise NoPreference(f"{words[0]} failed: {(lines or [f'exit {done.returncode}'])[-1]}")
    return done


def submit(
    words: Sequence[str],
    stdin: bytes | None,
    then: Callable[[str], None] | None = None,
    *,
    rest: BinaryIO | None = None,
) -> int:
    """Run the submission command, passing on its stdout and exit code. Raises CannotSubmit.

    ``stdin`` replaces this process's stdin, and is followed by the content of ``rest``. ``then`` is
    called with the first line of output, which names the job, while the command may still be
    running (``sbatch --wait``).
    """
    # An inherited SIG_IGN for SIGCHLD would discard the exit code.
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    try:
        process = subprocess.Popen(
            words,
            stdin=None if stdin is None else subprocess.PIPE,
            stdout=subprocess.PIPE if then else None,
            close_fds=False,  # "sbatch <(...)" refers to an inherited file descriptor
        )
    except OSError as error:
        raise CannotSubmit(f"{words[0]} cannot be run: {error.strerror}") from error
    if stdin is not None:
        assert process.stdin is not None
        with suppress(BrokenPipeError), process.stdin:  # the program reports its own error
            process.stdin.write(stdin)
            if rest is not None:
                shutil.copyfileobj(rest, process.stdin)
    if then is not None:
        assert process.stdout is not None
        with process.stdout:
            first = process.stdout.readline()
            _forward(first)
            if first:
                then(first.decode(errors="replace").strip())
            for line in process.stdout:
                _forward(line)
    return process.wait()


def _forward(line: bytes) -> None:
    """Forward a line to stdout. A write error does not matter: the job is already submitted."""
    try:
        if sys.stdout is not None:
            sys.stdout.buffer.write(line)
            sys.stdout.buffer.flush()
    except OSError:
        abandon_stdout()
