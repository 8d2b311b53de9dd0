"""Chooses the route by which each path of a ``get`` is cached.

A file's size does not choose the route, only how it travels on it:

=============  ==========================  ======================================================
route          for                         its files travel
=============  ==========================  ======================================================
``FILE``       a file, in a short list     up to 16 MiB in a batch with the others; a larger or
                                           single one in a swarm of its own
``SELECTION``  a file, in a long list      up to 1 MiB in packs; larger ones as ``FILE``
``DIRECTORY``  a directory                 up to 1 MiB in packs; larger ones as ``FILE``
``MIRROR``     a directory, file by file   as ``FILE``
=============  ==========================  ======================================================

Only ``FILE`` shares a copy among users. What a selection leaves out falls back to ``FILE``. A
directory falls back to ``MIRROR`` if it is inside the cache, if the daemon is of version 0.2.0, or
if the client cannot start a thread.

Every cache hit imports this module, so keep its imports light (see ``local_socket.py``).
"""

from __future__ import annotations

import time

from swarmcache.base.lazy_imports import IMPORTING
from swarmcache.client.files.exchanges import time_left_s
from swarmcache.client.files.source import is_directory

TYPE_CHECKING = False  # avoids importing typing
if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from swarmcache.client.directories.options import DirectoryOptions
    from swarmcache.client.files.exchanges import Answer, Progress
    from swarmcache.client.mirror import Client

    OnProgress = Callable[[Progress], None] | None

# A list is long if it has so many files on one file system.
SELECTION_FILES_MIN = 1000


class Route:
    """Plain strings, because importing ``enum`` would slow down a cache hit."""

    FILE = "file"
    SELECTION = "selection"
    DIRECTORY = "directory"
    MIRROR = "mirror"


def choose_route(
    listed: int, *, directory: bool = False, selections: bool = True, per_file: bool = False
) -> str:
    """The route of one among ``listed`` paths.

    ``selections``: whether a list may be cached as a whole, so that the tracker does not know its
    files. ``per_file``: the caller needs a result for each file, even of a directory.
    """
    if directory:
        return Route.MIRROR if per_file else Route.DIRECTORY
    whole = selections and not per_file and listed >= SELECTION_FILES_MIN
    return Route.SELECTION if whole else Route.FILE


def get_paths(
    client: Client,
    paths: Sequence[bytes],
    timeout_s: float | None = None,
    on_progress: OnProgress = None,
    options: DirectoryOptions | None = None,
    *,
    selections: bool = True,
    per_file: bool = False,
) -> Iterator[Answer]:
    """Like ``Client.get_all``, but each path takes its route; see ``choose_route``."""
    if choose_route(len(paths), directory=True, per_file=per_file) == Route.MIRROR:
        with IMPORTING:
            from swarmcache.client.mirror import get_everything

        return get_everything(client, paths, timeout_s, on_progress)
    select = choose_route(len(paths), selections=selections) == Route.SELECTION
    if not select and not any(map(is_directory, paths)):
        return client.get_all(paths, timeout_s, on_progress)
    with IMPORTING:
        from swarmcache.client.directories.options import DirectoryOptions

    return _get_mixed(client, paths, timeout_s, on_progress, options or DirectoryOptions(), select)


def _get_mixed(
    client: Client,
    paths: Sequence[bytes],
    timeout_s: float | None,
    on_progress: OnProgress,
    options: DirectoryOptions,
    select: bool,
) -> Iterator[Answer]:
    end_s = None if timeout_s is None else time.monotonic() + timeout_s

    def left_s() -> float | None:
        return time_left_s(end_s, time.monotonic())

    selected: dict[int, Answer] = {}
    if select:
        with IMPORTING:
            from swarmcache.client.directories.selections import get_selections

        selected = get_selections(
            client.connections, paths, options, left_s(), on_progress, SELECTION_FILES_MIN
        )
    rest = [index for index in range(len(paths)) if index not in selected]
    directories = {index for index in rest if is_directory(paths[index])}
    files = [index for index in rest if index not in directories]

    def get_files() -> Iterator[Answer]:
        report = on_progress and _renumbering(on_progress, files)
        yield from client.get_all([paths[index] for index in files], left_s(), report)

    def get_directory(index: int, report: OnProgress) -> Answer:
        with IMPORTING:
            from swarmcache.client.directories.get import get_tree

        answer = get_tree(client.connections, paths[index], options, left_s(), report, index)
        if answer is None:
            with IMPORTING:
                from swarmcache.client.mirror import get_everything

            (answer,) = get_everything(client, [paths[index]], left_s(), report)
        return answer

    file_answers = get_files()
    directory_answers = (get_directory(index, on_progress) for index in directories)
    if len(directories) > 1:
        with IMPORTING:
            from swarmcache.client.directories.several import get_several

        directory_answers = get_several(get_directory, sorted(directories), on_progress)
    try:
        for index in range(len(paths)):
            if index in selected:
                yield selected.pop(index)
            else:
                yield next(directory_answers if index in directories else file_answers)
    finally:
        directory_answers.close()


def _renumbering(on_progress: Callable[[Progress], None], indexes: list[int]) -> OnProgress:
    with IMPORTING:
        from copy import copy

    def report(progress: Progress) -> None:
        renumbered = copy(progress)
        renumbered.index = indexes[progress.index]
        on_progress(renumbered)

    return report
