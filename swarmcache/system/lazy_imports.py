"""Makes imports inside functions safe against ``fork``.

    with IMPORTING:
        import json

A child deadlocks if it imports a module that another thread of its parent was importing during the
fork. So a fork waits for these imports. Other imports never wait for the lock, because a signal
handler that interrupts an import may itself wait for a thread that imports.

No lock helps with a library whose threads a child would lack, such as obstore. It may be imported
only if ``is_own_process()``, because a user's program can fork at any time.
"""

from __future__ import annotations

import os
from _thread import RLock  # the import of ``threading`` takes longer

# A longer import has hung, or has ended without releasing the lock because of a signal.
IMPORT_MAX_S = 10.0

_is_own_process = False


def mark_own_process() -> None:
    """Note that this process and its forks run one of swarmcache's programs, not a user's."""
    global _is_own_process  # noqa: PLW0603
    _is_own_process = True


def is_own_process() -> bool:
    return _is_own_process


class _Importing:
    """A lock that a fork waits for, and that an import takes only if it is free."""

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        self._lock = RLock()  # held by the first importing thread, or by a forking one

    def begin_fork(self) -> None:
        """Wait for the running import. Replace the lock if that takes over ``IMPORT_MAX_S``."""
        if not self._lock.acquire(timeout=IMPORT_MAX_S):
            self.reset()
            self._lock.acquire(timeout=IMPORT_MAX_S)

    def __enter__(self) -> None:
        self._lock.acquire(blocking=False)

    def __exit__(self, *_: object) -> None:
        try:
            self._lock.release()
        except RuntimeError:  # another thread was first, or the lock has been replaced
            return


IMPORTING = _Importing()
os.register_at_fork(
    before=IMPORTING.begin_fork, after_in_parent=IMPORTING.__exit__, after_in_child=IMPORTING.reset
)
