"""A stand-in for a hung mount, for tests without root. ``tests/support/nfs.py`` has a real one."""

from __future__ import annotations

import os
import signal
import sys
import threading
from collections.abc import Callable
from typing import Any

from tests.support.local_daemons import PACKAGE_PARENT

# ``swarmcache`` with the hung directory as its first argument. It says "stuck" on stderr.
COMMAND = [
    sys.executable,
    "-c",
    f"""
import os, signal, sys
sys.path.insert(0, {str(PACKAGE_PARENT)!r})
from swarmcache.cli import run
from tests.support.hung_paths import HungPaths
signal.signal(signal.SIGTERM, signal.SIG_DFL)  # the test runner may ignore them
signal.signal(signal.SIGINT, signal.default_int_handler)
HungPaths(sys.argv.pop(1), setattr, lambda: os.write(2, b"stuck\\n"))
run()
""",
]


class HungPaths:
    """Makes calls such as ``open`` and ``stat`` below a directory wait until ``answering`` is set.

    As on NFS, a signal ends the wait only if it has no handler. ``stuck``: the waiting threads.
    """

    def __init__(
        self,
        directory: str | os.PathLike[str],
        patch: Callable[[object, str, object], None],
        on_stuck: Callable[[], object] = lambda: None,
    ) -> None:
        self.answering = threading.Event()
        self.stuck: set[int] = set()
        self._prefix = os.fsencode(directory)
        self._on_stuck = on_stuck
        for name in ("open", "stat", "lstat", "readlink", "mkdir", "rmdir", "remove", "rename"):
            patch(os, name, self._hanging(getattr(os, name)))

    def wait(self) -> None:
        handled = [each for each in signal.valid_signals() if callable(signal.getsignal(each))]
        former = signal.pthread_sigmask(signal.SIG_BLOCK, set(handled) - {signal.SIGALRM})
        self.stuck.add(threading.get_ident())
        try:
            self._on_stuck()
            self.answering.wait()
        finally:
            self.stuck.discard(threading.get_ident())
            signal.pthread_sigmask(signal.SIG_SETMASK, former)

    def _hanging(self, function: Callable[..., Any]) -> Callable[..., Any]:
        def hanging(path: Any, *arguments: Any, **options: Any) -> Any:
            below = not isinstance(path, int) and os.fsencode(path).startswith(self._prefix)
            if below and not self.answering.is_set():
                self.wait()
            return function(path, *arguments, **options)

        return hanging
