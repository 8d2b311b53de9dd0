"""Turns the links of uncached ``--data`` inputs to read-only mounts of their originals."""

from __future__ import annotations

import os
from collections.abc import Sequence
from contextlib import ExitStack
from functools import partial

from swarmcache.run.logic.protocol import Input
from swarmcache.run.mounts import namespace, read_only
from swarmcache.run.workspace import links

_MOUNT_MAX_S = 20.0


def protect_originals(
    inputs: dict[int, Input], link_directories: Sequence[bytes], holding: bytes, stack: ExitStack
) -> str:
    """Protect these inputs, given by their index. Returns why that is impossible, or "".

    The mounts are in the first of the ``link_directories``. ``holding`` is the one for the record
    of the job's namespace, which is created if the job has none, and ends with ``stack``.
    """
    if namespace.find([holding]) is None and (
        cause := namespace.create(os.fsdecode(holding), stack)
    ):
        return cause
    jobs_namespace = namespace.find([holding])
    assert jobs_namespace is not None

    try:
        points = read_only.mount_points()
        for index, given in inputs.items():
            place = os.path.join(link_directories[0], b"original-%d" % index)
            holder = jobs_namespace.holder
            mount = partial(read_only.mount_original, given.path, place, points, holder)
            path = jobs_namespace.call_inside(mount, _MOUNT_MAX_S)
            for directory in link_directories:
                links.point(directory, given, path)
    except OSError as error:
        return str(error.strerror)
    return ""
