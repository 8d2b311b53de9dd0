"""The witnesses of ``logic/signals.py``: processes that die of each signal, and are replaced."""

from __future__ import annotations

import os
import resource
import signal
import subprocess
from collections.abc import Iterator
from contextlib import suppress

from swarmcache.run.logic.signals import Placement
from swarmcache.run.processes import HELPER_VARIABLE, JOB_SIGNALS


class Witnesses:
    """One for each placement. Each is a ``cat`` of a pipe, so it ends with this process.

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


def placement_of(child: int) -> Placement:
    """That of a child which has not been reaped."""
    if os.getpgid(child) == os.getpgrp():
        return Placement.GROUP
    return Placement.SESSION if os.getsid(child) == os.getsid(0) else Placement.JOB
