"""``get`` inside ``run --mount``, where a mounted path is a copy already.

A directory with mounts in it is never scanned here: other jobs would take the copies that this job
sees for the state of the file server.
"""

from __future__ import annotations

import os
from collections.abc import Iterator

from swarmcache.base.job_mounts import own_points
from swarmcache.client.answers import Answer, MountedAnswer
from swarmcache.client.files.source import real_path_of, requested_path
from swarmcache.errors import ReasonCode

TYPE_CHECKING = False  # avoids importing typing
if TYPE_CHECKING:
    from swarmcache.client.request import Request, Stage


def get_unless_mounted(request: Request, stage: Stage) -> Iterator[Answer]:
    """Answer for the mounted paths, and run a stage for the others."""
    points = set(own_points())
    answers = [_answer(path, points) if points else None for path in request.paths]
    others = stage(request.part([index for index, each in enumerate(answers) if each is None]))
    for answer in answers:
        yield next(others) if answer is None else answer


def _answer(asked: bytes, points: set[bytes]) -> Answer | None:
    real = real_path_of(asked)
    parts = real.split(b"/")
    above = [b"/".join(parts[: depth + 1]) for depth in range(len(parts))]
    if points.isdisjoint(above):
        if not (os.path.isdir(real) and any(each.startswith(real + b"/") for each in points)):
            return None
        if not any(each + b"/" in points for each in above):
            reason = "a part of it is mounted: give the whole directory to run --mount"
            return Answer(asked, real, reason=reason, reason_code=ReasonCode.UNCACHEABLE)
    elif not os.path.exists(real):
        return None
    size_bytes = os.path.getsize(real) if os.path.isfile(real) else 0
    return MountedAnswer(asked, requested_path(asked), cached=True, hit=True, size_bytes=size_bytes)
