"""Runs the user's COMMAND as a child process, and passes signals and the exit status through."""

from __future__ import annotations

import os
import resource
import signal
import subprocess
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager
from typing import NamedTuple

from swarmcache.base.console import EXIT_NOT_FOUND
from swarmcache.core.run.programs import shell_candidates
from swarmcache.run.processes import JOB_SIGNALS, die_with
from swarmcache.run.task.program import explain_missing_command, report_failure, start_first

_AWAITED = {*JOB_SIGNALS, signal.SIGTERM, signal.SIGCHLD}
_SI_KERNEL = 0x80


class Ending(NamedTuple):
    """``status``: the exit code, or the negated signal that killed the command.

    ``terminated``: SIGTERM has arrived, so processes of the command may still be handling it.
    """

    status: int
    terminated: bool = False


class Context(NamedTuple):
    """What a process inherits. ``limits``, by resource, and ``umask`` replace those of ``run``.

    ``ignored_signals``: those that ``subprocess`` would otherwise reset.
    """

    environ: Mapping[str, str]
    limits: Mapping[int, tuple[int, int]]
    umask: int | None = None
    ignored_signals: tuple[int, ...] = ()


def run_job(
    command: Sequence[str], context: Context, meanwhile: Callable[[], AbstractContextManager[None]]
) -> Ending:
    """Run the command, and wait for it within ``meanwhile``.

    The forwarded signals stay blocked afterwards, so that they cannot interrupt the cleanup.
    """
    ignored = list(context.ignored_signals)
    # An inherited SIG_IGN would discard the status.
    if signal.signal(signal.SIGCHLD, signal.SIG_DFL) == signal.SIG_IGN:
        ignored.append(signal.SIGCHLD)
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, _AWAITED)
    parent = os.getpid()

    def prepare() -> None:
        die_with(parent)
        for kind, limits in context.limits.items():
            resource.setrlimit(kind, limits)
        if context.umask is not None:
            os.umask(context.umask)
        for number in ignored:
            signal.signal(number, signal.SIG_IGN)
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)

    def start(path: str, words: Sequence[str]) -> subprocess.Popen[bytes]:
        return subprocess.Popen(
            words,
            executable=path,
            env=context.environ,
            close_fds=False,
            preexec_fn=prepare,  # noqa: PLW1509 (no threads)
        )

    candidates = shell_candidates(command[0], context.environ.get("PATH"))
    try:
        child = start_first(command, candidates, start)
    except OSError as error:
        status = report_failure(command[0], error)
        if status == EXIT_NOT_FOUND:
            explain_missing_command(command)
        return Ending(status)

    with meanwhile():
        return _wait_for(child)


def _wait_for(child: subprocess.Popen[bytes]) -> Ending:
    """Forward signals to the command until it exits."""
    received = set()
    while (status := child.poll()) is None:
        info = signal.sigwaitinfo(_AWAITED)
        received.add(info.si_signo)
        # The terminal sends Ctrl-C to the child too, and srun treats a second one as an abort.
        typed = info.si_code == _SI_KERNEL and info.si_signo in (signal.SIGINT, signal.SIGQUIT)
        if info.si_signo != signal.SIGCHLD and not typed:
            child.send_signal(info.si_signo)

    # A scheduler signals one process after the other, and the command may have been first.
    got_sigterm = signal.SIGTERM in {*received, *signal.sigpending()}
    died_of_sigterm = status in (-signal.SIGTERM, 128 + signal.SIGTERM)  # the latter from a shell
    return Ending(status, got_sigterm or died_of_sigterm)


def die_of(number: int) -> None:
    """End this process with the signal that killed the command, without a core dump."""
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    if number != signal.SIGKILL:
        signal.signal(number, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, {number})
    os.kill(os.getpid(), number)
