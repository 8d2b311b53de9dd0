"""Mounts the original of a ``--data`` input read-only, in the job's directory of links.

    DIRECTORY/original-INDEX/entry/nfs/corpus/train

The original's own path stays writable. The mount begins as far above the input as it can, so that
relative symbolic links still resolve.

A process outside the job's namespace, such as a worker that ssh has started, must find the same
files. So ``original-INDEX`` has other entries there:

| entry | inside | outside |
| --- | --- | --- |
| ``entry`` | A link to ``mounted`` | A link to the inner ``mounted``, through ``/proc/PID/root`` |
| ``mounted`` | Has the mount | Has a link to the original, where ``realpath`` ends up |
"""

from __future__ import annotations

import errno
import os
from collections.abc import Collection, Sequence
from contextlib import ExitStack
from functools import partial

from swarmcache.run import system_calls
from swarmcache.run.logic.protocol import Input
from swarmcache.run.mounts import namespace
from swarmcache.run.workspace import links
from swarmcache.system.procfs import read_mountinfo, unescaped
from swarmcache.values.paths import is_below, is_within, with_ancestors

# A mount that is hidden by another, or closed to the user. The job cannot reach it either.
_UNREACHABLE = (errno.EACCES, errno.ENOENT, errno.EINVAL)
_MOUNT_MAX_S = 20.0


def protect_originals(
    inputs: dict[int, Input], link_directories: Sequence[bytes], holding: bytes, stack: ExitStack
) -> str:
    """Turn the links of these inputs, by index, to such mounts. Returns the obstacle, or "".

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
        points = _mount_points()
        for index, given in inputs.items():
            place = os.path.join(link_directories[0], b"original-%d" % index)
            holder = jobs_namespace.holder
            mount = partial(_mount_original, given.path, place, points, holder)
            path = jobs_namespace.call_inside(mount, _MOUNT_MAX_S)
            for directory in link_directories:
                links.point(directory, given, path)
    except OSError as error:
        return str(error.strerror)
    return ""


def _mount_points() -> list[bytes]:
    return [unescaped(mount.point) for mount in read_mountinfo()]


def _mount_original(
    original: bytes, place: bytes, host_points: Collection[bytes], holder: int
) -> bytes:
    """In the job's namespace: mount an input below ``place``, and return its path there.

    ``host_points``: the ``_mount_points`` outside the namespace. ``holder``: a process that stays
    in it. Raises OSError.
    """
    path = _without_links(original)
    directory = path if os.path.isdir(path) else os.path.dirname(path)
    top = _top_for(directory, host_points)
    entry, mounted = place + b"/entry", place + b"/mounted"
    point = os.path.normpath(mounted + top)

    os.makedirs(os.path.dirname(point))
    os.symlink(top, point)
    os.symlink(b"/proc/%d/root%s" % (holder, mounted), entry)

    os.mkdir(place + b".inside")
    system_calls.bind(place + b".inside", place)
    os.symlink(b"mounted", entry)
    os.makedirs(point)
    system_calls.bind(top, point, recursive=True)
    system_calls.make_private(point)  # or a later mount of the host would arrive writable
    system_calls.make_read_only(point)
    for below in _mount_points():
        if is_below(below, point):
            _make_read_only_if_reachable(below)
    return entry + path


def _without_links(original: bytes) -> bytes:
    """The real path of an input. A file keeps its name and neighbours if it is a relative link."""
    directory, name = os.path.split(original)
    path = os.path.join(os.path.realpath(directory), name)
    if os.path.islink(path) and not os.path.isdir(path):
        target = os.path.join(os.path.dirname(path), os.readlink(path))
        is_one_step = not os.readlink(path).startswith(b"/") and not os.path.islink(target)
        if is_one_step and os.path.normpath(target) == os.path.realpath(path):
            return path
    return os.path.realpath(path)


def _top_for(directory: bytes, points: Collection[bytes]) -> bytes:
    """The highest directory at or above this one that brings no further mount with it."""
    top = directory
    for above in list(with_ancestors(directory))[1:]:
        others = (point for point in points if is_below(point, above))
        if top in points or not all(is_within(point, directory) for point in others):
            break
        top = above
    return top


def _make_read_only_if_reachable(point: bytes) -> None:
    try:
        system_calls.make_read_only(point)
    except OSError as error:
        if error.errno not in _UNREACHABLE:
            raise
