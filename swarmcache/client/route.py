"""``get`` for a mix of paths: each goes as a directory, as part of a long list, or as a file."""

from __future__ import annotations

import time

from swarmcache.client.directories.options import DirectoryOptions
from swarmcache.client.exchanges import SELECTION_FILES_MIN, time_left_s
from swarmcache.client.source import is_directory
from swarmcache.lazy_imports import IMPORTING

TYPE_CHECKING = False  # avoids importing typing
if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from swarmcache.client.exchanges import Answer, Progress
    from swarmcache.client.mirror import Client

    OnProgress = Callable[[Progress], None] | None


def get_paths(
    client: Client,
    paths: Sequence[bytes],
    timeout_s: float | None = None,
    on_progress: OnProgress = None,
    options: DirectoryOptions | None = None,
    *,
    selections: bool = True,
) -> Iterator[Answer]:
    """Like ``Client.get_all``, but also for directories.

    ``selections``: whether a long list of small files may be cached as a whole.
    """
    options = options or DirectoryOptions()
    end_s = None if timeout_s is None else time.monotonic() + timeout_s

    def left_s() -> float | None:
        return time_left_s(end_s, time.monotonic())

    selected: dict[int, Answer] = {}
    if selections and len(paths) >= SELECTION_FILES_MIN:
        with IMPORTING:
            from swarmcache.client.directories.selections import get_selections

        selected = get_selections(client.connections, paths, options, left_s(), on_progress)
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
