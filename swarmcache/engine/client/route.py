"""The stages of a ``get``, from top to bottom, and the route by which each path is cached.

1. *Resolve* ``hf://`` names to paths. ``s3://`` URLs leave here, for ``inputs/buckets/get.py``.
2. *Divide* the paths by mount. The later stages can hang, so they run in a call's thread.
3. *Expand* bundles. The paths that they list may be on any mount, and begin again at 2.
4. *Route* each path, as in the table.
5. *Check* the siblings of each new copy of a file, before its path is handed out.

A call for several paths, or for a bundle, holds its copies until it returns (``call_hold.py``).

A file's size does not choose the route, only how it travels on it:

=========  =========================  ======================================================
route      for                        its files travel
=========  =========================  ======================================================
file       a file, in a short list    up to 16 MiB in a batch with the others; a larger or
                                      single one in a torrent of its own
selection  a file, in a long list     up to 1 MiB in packs; larger ones as files
directory  a directory                up to 1 MiB in packs; larger ones as files
=========  =========================  ======================================================

Only the file route shares a copy among users. It also takes what a selection leaves out. A path
that ``run --mount`` has mounted needs no route.

The Python API has no bundles. Both of its clients first request all paths as files, and send only
the rest through the routes: see ``tries_files_first``.

Imported on every cache hit: see ``local_socket.py``.
"""

from __future__ import annotations

import os

from swarmcache.engine.client.files.source import NoFile, directories_among
from swarmcache.engine.client.names import absolute, has_bucket_scheme, is_hub_name, may_be_bundle
from swarmcache.engine.client.request import (
    Request,
    SiblingCheck,
    get_files,
    holding,
    in_time,
    originals,
)
from swarmcache.engine.client.threads import TimedOut, call
from swarmcache.system.lazy_imports import IMPORTING
from swarmcache.values.locations import DATA_VARIABLE, MOUNTS_VARIABLE

TYPE_CHECKING = False  # avoids importing typing
if TYPE_CHECKING:
    from collections.abc import Generator, Iterator

    from swarmcache.engine.client.answers import Answer, OnProgress

SELECTION_FILES_MIN = 1000  # a list is long if it has so many files on one file system
DIRECTORIES_IN_FLIGHT = 8  # each has its own threads and pack buffers


def get_answers(request: Request) -> Iterator[Answer]:
    """Cache the paths, and yield one answer for each, in order.

    Within ``run --data``, the answer for a directory of an input is the job's own tree.
    """
    if DATA_VARIABLE not in os.environ:
        return get_shared_answers(request)
    with IMPORTING:
        from swarmcache.directories.views.client.follower import Follower

    follower = Follower(os.fsencode(os.environ[DATA_VARIABLE]), request.connections)
    return follower.in_own_trees(get_shared_answers(request))


def get_shared_answers(request: Request) -> Iterator[Answer]:
    """``get_answers`` with the copies that all of the user's jobs share."""
    return holding(request, _resolve)


def _resolve(request: Request) -> Iterator[Answer]:
    if not any(map(has_bucket_scheme, request.paths)):
        return _resolve_hub_names(request)
    with IMPORTING:
        from swarmcache.inputs.buckets.get import get_with_urls

    return get_with_urls(request, _resolve_hub_names)


def _resolve_hub_names(request: Request) -> Iterator[Answer]:
    if not any(map(is_hub_name, request.paths)):
        return _divide(request)
    with IMPORTING:
        from swarmcache.inputs.hub.get import get_with_hub_names

    return get_with_hub_names(request, _divide)


def must_divide_by_mount(request: Request) -> bool:
    """Whether one path could take another past the timeout."""
    return request.end_s is not None and len(request.paths) > 1


def _divide(request: Request) -> Iterator[Answer]:
    if not must_divide_by_mount(request):
        return _supervise(request)
    with IMPORTING:
        from swarmcache.engine.client.by_mount import MountPart, get_by_mount

    return get_by_mount(request, _supervise, MountPart())


def _supervise(request: Request) -> Iterator[Answer]:
    """Run the remaining stages in a thread that is abandoned at the timeout."""
    return _get_at_once(request) if request.at_once else in_time(request, _expand)


def _expand(request: Request) -> Iterator[Answer]:
    if not any(may_be_bundle(path, request.bundle) for path in request.paths):
        return _route(request)
    with IMPORTING:
        from swarmcache.inputs.bundle_get import get_with_bundles

    return get_with_bundles(request, _divide)


def _route(request: Request) -> Iterator[Answer]:
    if MOUNTS_VARIABLE not in os.environ:
        return _route_originals(request)
    with IMPORTING:
        from swarmcache.engine.client.mounted import get_unless_mounted

    return get_unless_mounted(request, _route_originals)


def _route_originals(request: Request) -> Iterator[Answer]:
    """Choose the route for paths that ``run --mount`` has not mounted."""
    selected: dict[int, Answer] = {}
    if _may_select(request):
        with IMPORTING:
            from swarmcache.directories.client.selections import get_selections

        request = _with_directory_options(request)
        selected = get_selections(request, SELECTION_FILES_MIN)

    rest = [path for index, path in enumerate(request.paths) if index not in selected]
    directories = directories_among(rest)
    if not selected and not directories:
        return SiblingCheck(request).run(get_files(request))

    answers = _get_mixed(_with_directory_options(request), selected, directories)
    return SiblingCheck(request, selected.values()).run(answers)


def _with_directory_options(request: Request) -> Request:
    with IMPORTING:
        from swarmcache.engine.client.directory_options import DirectoryOptions

    return request.replace(options=request.options or DirectoryOptions())


def _may_select(request: Request) -> bool:
    """Whether the paths may be cached as a selection: the list is long, and needs no records.

    The files of a selection have no records of their own. Callers of ``cf`` need those to locate a
    file, and ``--all-or-nothing`` to tell which files are new.
    """
    is_long = len(request.paths) >= SELECTION_FILES_MIN
    return is_long and not (request.real_paths or request.all_or_nothing)


def _get_mixed(
    request: Request, selected: dict[int, Answer], directory_paths: set[bytes]
) -> Iterator[Answer]:
    """Send the paths that are not ``selected`` by their routes, and merge the answers in order."""
    rest = [index for index in range(len(request.paths)) if index not in selected]
    directories = {index for index in rest if request.paths[index] in directory_paths}
    files = set(rest) - directories
    postponed = files & _postponed(request) if directories else set()

    directory_answers = _get_directories(request.part(sorted(directories)))
    routes: dict[int, Iterator[Answer]] = dict.fromkeys(directories, directory_answers)
    for indexes in (files - postponed, postponed):
        routes |= dict.fromkeys(indexes, get_files(request.part(sorted(indexes))))

    turns = iter(sorted(rest, key=lambda index: index in postponed))
    ready = dict(selected)
    try:
        for index in range(len(request.paths)):
            while index not in ready:
                turn = next(turns)
                ready[turn] = next(routes[turn])
            yield ready.pop(index)
    finally:
        directory_answers.close()


def _postponed(request: Request) -> set[int]:
    """The indexes of the paths that lie, by their names, inside another path of the request.

    Such a file is requested last. A hit in the outdated copy of its directory would protect that
    copy, whose room the update may need.
    """
    if len(request.paths) < 2:
        return set()

    options = request.options
    if options is not None and (options.writable or options.excluded or options.quota):
        return set()  # such a copy could keep the file from being cached afterwards

    with IMPORTING:
        from swarmcache.values.paths import parent_of, with_ancestors

    paths = [os.path.normpath(absolute(path)) for path in request.paths]
    parents = [parent_of(path) for path in paths]
    named = set(paths)
    inside = {parent for parent in set(parents) if not named.isdisjoint(with_ancestors(parent))}
    return {index for index, parent in enumerate(parents) if parent in inside}


def _get_directories(request: Request) -> Generator[Answer, None, None]:
    if len(request.paths) > 1:  # side by side, so that a slow one cannot use up the timeout
        with IMPORTING:
            from swarmcache.engine.client.parallel_parts import ParallelParts

        parts = [([index], _get_directories) for index in range(len(request.paths))]
        yield from ParallelParts(request, parts, supervises=False).run(DIRECTORIES_IN_FLIGHT)
        return
    with IMPORTING:
        from swarmcache.directories.client.get import get_tree

    yield get_tree(request)


# --- the shortcut of the Python API --------------------------------------------------------------


def tries_files_first(request: Request) -> bool:
    """Whether all paths are first requested as files, and only the others take the stages.

    That saves most calls a ``stat``, and ``aio.py`` a thread.
    """
    if MOUNTS_VARIABLE in os.environ:
        return False
    if _may_select(request) or any(map(is_hub_name, request.paths)):
        return False
    if any(map(has_bucket_scheme, request.paths)):
        return False
    return not _postponed(request)


def _get_at_once(request: Request) -> Iterator[Answer]:
    """Collect all answers in a call's thread, and return them together.

    Unlike ``in_time``, this keeps the answers that come after a late one.
    """
    paths, indexes = request.paths, range(len(request.paths))
    ready: dict[int, Answer] = {}

    def fill(report: OnProgress) -> None:
        reporting = request.replace(on_progress=report) if report else request
        if tries_files_first(request):
            answers = SiblingCheck(reporting).run(reporting.exchanges(defers=True).run())
            for index, answer in enumerate(answers):
                if not isinstance(answer, NoFile):
                    ready[index] = answer
        if rest := [index for index in indexes if index not in ready]:
            ready.update(zip(rest, _route(reporting.part(rest)), strict=True))

    try:
        call(fill, paths, request.call_timeout_s(), request.on_progress)
        found = ready
    except TimedOut as error:
        found = ready.copy()  # the abandoned thread may still add to it
        late = [index for index in indexes if index not in found]
        fallbacks = originals(request.connections, [paths[index] for index in late], error)
        found.update(zip(late, fallbacks, strict=True))
    return (found[index] for index in indexes)
