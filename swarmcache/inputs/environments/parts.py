"""Gets one part of an environment, without a second scan of what ``run`` has just prefetched.

A *part* is the environment's directory, or a path of its base Python.
"""

from __future__ import annotations

import os
import time
from collections.abc import Iterator, Mapping

from swarmcache.engine.client.answers import Answer
from swarmcache.engine.client.calls.names import absolute
from swarmcache.engine.client.directory_options import DirectoryOptions
from swarmcache.engine.client.files.source import real_path_of
from swarmcache.engine.client.request import Request
from swarmcache.engine.client.route import get_shared_answers
from swarmcache.inputs.environments import prefetched
from swarmcache.inputs.environments.layer import in_libraries
from swarmcache.system.files.server_stat import refresh_attributes
from swarmcache.system.lazy_imports import IMPORTING


def get_part(
    request: Request,
    unneeded: list[bytes],
    max_stale_s: float | None,
    *,
    with_snapshot: bool = False,
) -> Answer:
    """Cache the one path of a request. Raises ValueError, TypeError."""
    (path,) = request.paths
    given = request.options or DirectoryOptions(max_stale_s)

    def get_within(stale_s: float | None) -> Answer:
        options = DirectoryOptions(stale_s)
        options.unneeded, options.with_snapshot = unneeded, with_snapshot
        options.trusts_site_list = given.trusts_site_list
        options.earlier_states = given.earlier_states
        return next(get_shared_answers(request.replace(options=options, at_once=True)))

    if max_stale_s is None and prefetched.VARIABLE in os.environ:
        source = real_path_of(path)
        if age_s := prefetched.age_s((absolute(path), source), os.environ, time.time()):
            copy = get_within(age_s)
            if not copy.cached or _has_same_packages(os.fsencode(copy), source):
                return copy
    return get_within(max_stale_s)


def get_side_by_side(
    request: Request, parts: Mapping[bytes, list[bytes]], max_stale_s: float | None
) -> dict[bytes, Answer]:
    """``get_part`` for several paths at once, each with its unneeded subdirectories."""
    with IMPORTING:
        from swarmcache.engine.client.branches import Branches

    def get_one(branch: Request) -> Iterator[Answer]:
        yield get_part(branch, parts[branch.paths[0]], max_stale_s)

    stages = [([index], get_one) for index in range(len(parts))]
    branches = Branches(request.replace(paths=list(parts)), stages, supervises=False)
    return dict(zip(parts, branches.run(len(parts)), strict=True))


def _has_same_packages(copy: bytes, source: bytes) -> bool:
    """Whether no package was installed or removed at the source since the copy was scanned.

    The directories of a copy have the mtimes that the scan saw.
    """
    # pip, uv and conda change one of these directories whenever they install or remove a package.
    names = [name for name in (b"bin", b"conda-meta") if os.path.lexists(os.path.join(copy, name))]
    names += in_libraries(copy, b"*/site-packages")

    for name in names:
        original = os.path.join(source, name)
        refresh_attributes(original, -1)
        try:
            if os.stat(original).st_mtime_ns != os.stat(os.path.join(copy, name)).st_mtime_ns:
                return False
        except OSError:
            return False
    return True
