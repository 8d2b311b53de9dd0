"""``base/side_by_side.py`` for a client, whose helper threads are part of the current call.

Imported on every cache hit: see ``local_socket.py``.
"""

from __future__ import annotations

import _thread
import os

from swarmcache.base.lazy_imports import IMPORTING
from swarmcache.client.calls.threads import Call, current_call, current_names, note_exit

TYPE_CHECKING = False  # avoids importing typing
if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

    from swarmcache.base.side_by_side import Item, Result, Work
    from swarmcache.client.calls.names import Names


def side_by_side(function: Callable[[Item], Result], items: Iterable[Item]) -> list[Result]:
    """Return ``function(item)`` for each item, in order, from calls that overlap if they wait.

    ``check_cancelled`` and ``current_names`` work in ``function``. After an exception no further
    call begins, and that of the earliest item is raised once the running calls have ended.
    """
    items = list(items)
    if len(items) <= 1:
        return list(map(function, items))
    with IMPORTING:
        from swarmcache.base import side_by_side as loops

    call, caller = current_call() or Call(supervises=True), _thread.get_ident()

    def run(work: Work) -> None:
        call.run_here(work)
        if _thread.get_ident() != caller:
            note_exit()

    return loops.side_by_side(function, items, run)


def enter_directories_of(paths: Sequence[bytes], names: Names | None = None) -> None:
    """Revalidate the directories of paths that are about to be looked up side by side.

    Otherwise each thread would do so for a directory that is new to all of them.
    """
    if len(paths) > 1:
        side_by_side((names or current_names()).enter, dict.fromkeys(map(os.path.dirname, paths)))
