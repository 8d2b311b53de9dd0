"""Chooses the paths that ``submit --prefetch`` names to the prolog, which copies each one whole."""

from __future__ import annotations

import os
from collections.abc import Collection, Sequence
from itertools import compress

from swarmcache.engine.client.calls.threads import call, side_by_side
from swarmcache.tools.submit.requests import Request, Use
from swarmcache.tools.submit.samples import SAMPLE_FILES_MAX
from swarmcache.values.paths import is_within


def paths_to_prefetch(of_tasks: Collection[Sequence[Request]]) -> list[bytes]:
    """Return the existing paths that every task needs whole, given the requests of each task.

    Mounts come last: they tend to be large, and the comment has room for only the first paths.
    """
    first, *others = of_tasks
    common_paths = _without_exclusions(first)
    for task in others:
        common_paths &= _without_exclusions(task)
    common = [each for each in first if each.path in common_paths and not each.exclusions]

    copied = [request for request in common if request.use is not Use.MOUNT]
    mounts = [request for request in common if request.use is Use.MOUNT]
    del mounts[SAMPLE_FILES_MAX:]
    are_whole = call(lambda _: side_by_side(_is_needed_whole, mounts), ())

    chosen = [*copied, *compress(mounts, are_whole)]
    return list(dict.fromkeys(request.path for request in chosen))


def _without_exclusions(requests: Sequence[Request]) -> set[bytes]:
    return {request.path for request in requests if not request.exclusions}


def _is_needed_whole(mount: Request) -> bool:
    """Whether a mount is neither a pattern nor a project, of which ``run`` omits recent work."""
    if not os.path.exists(mount.path):
        return False
    return not is_within(os.path.realpath(mount.working_directory), os.path.realpath(mount.path))
