"""Defers the signals that would kill the process while ``cp -r`` renames its entries.

A program may copy in any thread, but only the main thread can call ``signal.signal``, and a signal
mask protects only its own thread. ``faulthandler.register`` works in every thread. Its handler
writes a traceback to a descriptor, so a pipe per signal records which ones have arrived.

Invariant: a deferred signal takes effect when no publication is left, or when none has made
progress for ``STALL_S``.
"""

from __future__ import annotations

import atexit
import faulthandler
import os
import re
import select
import signal
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress

from swarmcache.engine.client.threads import POLL_S

# Then the file server counts as hung. Slurm sends SIGKILL 30 s after SIGTERM.
STALL_S = 10.0
# Those whose default action ends a process, except the real-time signals and those of a crash.
FATAL = (
    *(signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2),
    *(signal.SIGXCPU, signal.SIGALRM, signal.SIGQUIT, signal.SIGVTALRM, signal.SIGPROF),
    *(signal.SIGPWR, signal.SIGIO, signal.SIGPIPE, signal.SIGXFSZ),
)


class _Deferral:
    """The signals that are being deferred, for all publications of this process.

    A publication is the renames of one ``cp -r``. ``progress_s``: when each last made progress.
    """

    def __init__(self) -> None:
        self.lock = threading.Lock()
        self.progress_s: dict[object, float] = {}
        self.pipes: dict[int, tuple[int, int]] = {}  # by signal

    def is_progressing(self) -> bool:
        return any(time.monotonic() < each + STALL_S for each in list(self.progress_s.values()))

    def catch(self) -> None:
        """Catch the signals that have their default action, as far as descriptors are free."""
        with suppress(OSError), open("/proc/self/status", "rb") as status:
            # Only the kernel knows the handlers of C code. The file stays open while the pipes are
            # made, so that its descriptor is free for the publication afterwards.
            masks = re.findall(rb"^Sig(?:Ign|Cgt):\s*(\w+)", status.read(), re.MULTILINE)
            for number in FATAL:
                is_taken = any(int(mask, 16) >> (number - 1) & 1 for mask in masks)
                if not is_taken and number not in self.pipes:
                    self.pipes[number] = _, write_fd = os.pipe()
                    os.set_blocking(write_fd, False)
                    faulthandler.register(number, write_fd, all_threads=False)

    def received(self) -> list[int]:
        """The signals that have arrived: those whose pipes are readable."""
        numbers = {read_fd: number for number, (read_fd, _) in self.pipes.items()}
        poll = select.poll()
        for read_fd in numbers:
            poll.register(read_fd, select.POLLIN)
        return [numbers[read_fd] for read_fd, _ in poll.poll(0)]

    def restore(self) -> list[int]:
        """Give the signals their default action again, and return those that have arrived."""
        for number in self.pipes:
            if signal.getsignal(number) == signal.SIG_DFL:  # or else the program has taken it since
                faulthandler.unregister(number)
        received = self.received()
        while self.pipes:
            for fd in self.pipes.popitem()[1]:
                os.close(fd)
        return received

    def release(self) -> None:
        """Stop deferring, and send this process the signals that have arrived."""
        for number in self.restore():
            os.kill(os.getpid(), number)

    def watch(self, ended: threading.Event) -> None:
        """Release the signals if all publications hang. It runs in a thread of its own."""
        while not ended.wait(POLL_S):
            with self.lock:
                if not self.is_progressing() and self.received():
                    self.release()

    def reset_after_fork(self) -> None:
        self.restore()
        self.lock, self.progress_s = threading.Lock(), {}


_deferral = _Deferral()
os.register_at_fork(after_in_child=_deferral.reset_after_fork)


@contextmanager
def deferred_signals() -> Iterator[Callable[[], None]]:
    """Enclose a publication, which reports its progress by calling the yielded function."""
    ended = threading.Event()

    def on_progress() -> None:
        _deferral.progress_s[ended] = time.monotonic()

    watcher = threading.Thread(target=_deferral.watch, args=(ended,), daemon=True)
    try:
        with _deferral.lock, suppress(RuntimeError):  # the job's process limit
            on_progress()
            watcher.start()
            _deferral.catch()
        yield on_progress
    finally:
        with _deferral.lock:
            del _deferral.progress_s[ended]
            if not _deferral.progress_s:
                _deferral.release()
        ended.set()
        if watcher.is_alive():
            watcher.join()


@atexit.register
def await_publications() -> None:
    """Wait until the publications have ended or stalled.

    A caller that leaves by an exception calls this after it has cancelled its call.
    """
    while _deferral.is_progressing():
        time.sleep(POLL_S)
