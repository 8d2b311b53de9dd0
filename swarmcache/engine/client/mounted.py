"""``get`` inside ``run --mount``, where a mounted path is a copy already.

Job A has a copy mounted over ``/nfs/data/train``, and requests ``/nfs/data``. Its scan would see
that copy, and job B's request would take the result for the state of the file server. So a
directory with mounts in it is never scanned here.
"""

from __future__ import annotations

import os
from collections.abc import Iterator

from swarmcache.engine.client.answers import Answer, MountedAnswer
from swarmcache.engine.client.files.source import real_path_of, requested_path
from swarmcache.engine.client.threads import enter_directories_of, side_by_side
from swarmcache.errors import ReasonCode
from swarmcache.system.job_mounts import own_points

TYPE_CHECKING = False  # avoids importing typing
if TYPE_CHECKING:
    from swarmcache.engine.client.request import Request, Stage


def get_unless_mounted(request: Request, stage: Stage) -> Iterator[Answer]:
    """Answer for the mounted paths, and run a stage for the others."""
    points = set(own_points())
    enter_directories_of(request.paths)
    answers = side_by_side(lambda path: _answer(path, points) if points else None, request.paths)

    unanswered = [index for index, answer in enumerate(answers) if answer is None]
    stage_answers = stage(request.part(unanswered))
    for answer in answers:
        yield next(stage_answers) if answer is None else answer


def _answer(asked: bytes, points: set[bytes]) -> Answer | None:
    """The answer for a path that is mounted or contains mounts; None for any other.

    ``points``: the mount points, and with a final slash the directories that ``--mount`` named.
    """
    real = real_path_of(asked)
    parts = real.split(b"/")
    at_and_above = [b"/".join(parts[: depth + 1]) for depth in range(len(parts))]

    is_mounted = not points.isdisjoint(at_and_above)
    if is_mounted:
        return _hit(asked, real) if os.path.exists(real) else None

    has_mounts = os.path.isdir(real) and any(point.startswith(real + b"/") for point in points)
    if not has_mounts:
        return None

    is_in_named_directory = any(path + b"/" in points for path in at_and_above)
    if is_in_named_directory:
        return _hit(asked, real)

    reason = "a part of it is mounted: give the whole directory to run --mount"
    return Answer(asked, real, reason=reason, reason_code=ReasonCode.UNCACHEABLE)


def _hit(asked: bytes, real: bytes) -> Answer:
    size_bytes = os.path.getsize(real) if os.path.isfile(real) else 0
    return MountedAnswer(asked, requested_path(asked), cached=True, hit=True, size_bytes=size_bytes)
