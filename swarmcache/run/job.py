"""Runs the user's COMMAND as a child process, and passes signals and the exit status through."""

from __future__ import annotations

import math
import os
import resource
import signal
import subprocess
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, closing, suppress
from typing import NamedTuple

from swarmcache.run.logic.programs import shell_candidates
from swarmcache.run.logic.signals import Forwarding, Placement
from swarmcache.run.processes import HELPER_VARIABLE, JOB_SIGNALS, die_with
from swarmcache.run.task.program import explain_missing_command, report_failure, start_first
from swarmcache.system.console import EXIT_NOT_FOUND

_AWAITED = {*JOB_SIGNALS, signal.SIGTERM, signal.SIGCHLD}
_POLL_S = 0.02  # while a signal is undecided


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

    with closing(_Witnesses()) as witnesses, meanwhile():
        return _wait_for(child, witnesses)


def _wait_for(child: subprocess.Popen[bytes], witnesses: _Witnesses) -> Ending:
    """Until the command exits, forward the signals that have not reached it too."""
    forwarding, received = Forwarding(), set()
    while (status := child.poll()) is None:
        for number, placement in witnesses.take_signals():
            forwarding.witness(number, placement, time.monotonic())
        for number in forwarding.due(_placement_of(child.pid), time.monotonic()):
            with suppress(PermissionError):  # it is a setuid program
                os.kill(child.pid, number)

        # Not ``sigtimedwait``, which returns garbage if this process is suspended past its timeout.
        if forwarding.wake_at_s() < math.inf and _AWAITED.isdisjoint(signal.sigpending()):
            time.sleep(_POLL_S)
        elif (number := signal.sigwaitinfo(_AWAITED).si_signo) != signal.SIGCHLD:
            received.add(number)
            forwarding.receive(number, time.monotonic())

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


class _Witnesses:
    """The witnesses of ``logic/signals.py``: processes that die of each signal, and are replaced.

    There is one for each placement. Each is a ``cat`` of a pipe, so it ends with this process.
    Without one, as at the limit on processes, all signals are forwarded.
    """

    def __init__(self) -> None:
        self._input, self._input_end = os.pipe()
        self._processes: dict[Placement, subprocess.Popen[bytes]] = {}
        for placement in Placement:
            self._start(placement)

    def take_signals(self) -> Iterator[tuple[int, Placement]]:
        """The signals that witnesses have got since the last call."""
        for placement, process in list(self._processes.items()):
            status = process.poll()
            if status is not None:
                del self._processes[placement]
            if status is not None and status < 0:
                self._start(placement)
                yield -status, placement

    def close(self) -> None:
        os.close(self._input)
        os.close(self._input_end)
        for process in self._processes.values():
            process.kill()
            process.wait()

    def _start(self, placement: Placement) -> None:
        with suppress(OSError):
            self._processes[placement] = subprocess.Popen(
                ["cat"],
                env={"PATH": f"{os.defpath}:{os.environ.get('PATH', '')}", HELPER_VARIABLE: "1"},
                cwd="/",
                stdin=self._input,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
                process_group=0 if placement is Placement.SESSION else None,
                start_new_session=placement is Placement.JOB,
                preexec_fn=_expose_to_signals,  # noqa: PLW1509 (it takes no lock)
            )


def _expose_to_signals() -> None:
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    for number in (*JOB_SIGNALS, signal.SIGTERM):
        signal.signal(number, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_SETMASK, ())


def _placement_of(child: int) -> Placement:
    """That of a child which has not been reaped."""
    if os.getpgid(child) == os.getpgrp():
        return Placement.GROUP
    return Placement.SESSION if os.getsid(child) == os.getsid(0) else Placement.JOB
