"""Lets signals end a command while a file server hangs: see ``client/threads.py``.

Imported on every cache hit, so it uses the C module behind ``signal``, which needs no ``enum``.
"""

from __future__ import annotations

import _signal  # type: ignore[import-not-found]
import os

from swarmcache.engine.client.threads import CLEANUP_S, CallState
from swarmcache.system.open_files import close_before_exit

TYPE_CHECKING = False  # avoids importing typing
if TYPE_CHECKING:
    from collections.abc import Callable

# Ctrl-C, and the signals with which schedulers end or warn a job (Grid Engine uses the last three).
# SIGQUIT is left for users who do not want to wait for the cleanup.
_ENDING = (
    *(_signal.SIGINT, _signal.SIGTERM, _signal.SIGHUP),
    *(_signal.SIGUSR1, _signal.SIGUSR2, _signal.SIGXCPU),
)
# The fatal signals that ``writeback/deferred_signals.py`` cannot defer.
_ENDING_A_COPY = (_signal.SIGABRT, *range(_signal.SIGRTMIN, _signal.SIGRTMAX + 1))
_DEFAULTS = (_signal.SIG_DFL, _signal.default_int_handler)


class _Signalled(BaseException):
    """Raised in the main thread by the first signal."""


def run_until_signal(command: Callable[[], int], *, copies: bool = False) -> int:
    """Run a command in another thread and return its exit code.

    A signal cancels the command, and then has its default effect. Ctrl-C gives the exit code 130
    instead. A command that ``copies`` gets more time to remove its temporary file, finishes a
    publication that it has begun, and gives the exit code 128 + N for every signal that it handles.
    """
    cleanup_s = CLEANUP_S
    if copies:
        from swarmcache.writeback.copy import CLEANUP_S as COPY_CLEANUP_S

        cleanup_s += COPY_CLEANUP_S
    received: list[int] = []
    running = True

    def handle(number: int, _: object) -> None:
        received.append(number)
        if running and len(received) == 1:
            raise _Signalled

    former, code = {}, 0
    try:
        try:
            former = _install(handle, _ENDING + _ENDING_A_COPY if copies else _ENDING)
            # The main thread only waits here, so a signal can interrupt it.
            call = CallState(supervises=True)
            (code,) = call.results(lambda _: (command(),), None, None, cleanup_s + CLEANUP_S)
        finally:
            running = False
    except _Signalled:
        if copies:
            from swarmcache.writeback.deferred_signals import await_publications

            await_publications()
    finally:
        close_before_exit()
        for number, handler in former.items():
            _signal.signal(number, handler)

    if not received:
        return code
    if not copies and received[0] != _signal.SIGINT:
        die_of(received[0])
    return 128 + received[0]


def die_of(number: int) -> None:
    """End the process by the default action of a signal."""
    _signal.signal(number, _signal.SIG_DFL)
    os.kill(os.getpid(), number)


def _install(handle: Callable[[int, object], None], ending: tuple[int, ...]) -> dict[int, object]:
    """Handle the signals that are neither ignored, as under nohup, nor handled by the program.

    Returns the former handlers, by signal.
    """
    numbers = [number for number in ending if _signal.getsignal(number) in _DEFAULTS]
    try:
        return {number: _signal.signal(number, handle) for number in numbers}
    except ValueError:  # not the main thread
        return {}
