"""Makes imports inside functions safe against ``fork``.

    with IMPORTING:
        import json

A child deadlocks if it imports a module that another thread of its parent was importing during the
fork. So a fork waits for these imports. Other imports never wait for the lock, because a signal
handler that interrupts an import may itself wait for a thread that imports.
"""

from __future__ import annotations

import os
from _thread import RLock  # the import of ``threading`` takes longer

# A longer import has hung, or has ended without releasing the lock because of a signal.
IMPORT_MAX_S = 10.0

_import_lock = RLock()  # held by the first importing thread, or by a forking one


def _begin_fork() -> None:
    if not _import_lock.acquire(timeout=IMPORT_MAX_S):
        _import_lock._at_fork_reinit()  # type: ignore[attr-defined]  # as threading does
        _import_lock.acquire()


def _end() -> None:
    if _import_lock._is_owned():  # type: ignore[attr-defined]  # as threading.Condition asks
        _import_lock.release()


os.register_at_fork(before=_begin_fork, after_in_parent=_end, after_in_child=_end)


class _Importing:
    def __enter__(self) -> None:
        _import_lock.acquire(blocking=False)

    def __exit__(self, *_: object) -> None:
        _end()


IMPORTING = _Importing()
