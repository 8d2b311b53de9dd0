"""Mounts the original of a ``--data`` input read-only, in the job's directory of links.

    DIRECTORY/original-INDEX/entry/nfs/corpus/train

The original's own path stays writable. The mount begins as far above the input as it can, so that
relative symbolic links still resolve.

A process outside the job's namespace, such as a worker that ssh has started, must find the same
files. So ``original-INDEX`` has other entries there:

| entry | inside | outside |
| --- | --- | --- |
| ``entry`` | A link to ``mounted`` | A link to the inner ``resolved``, through ``/proc/PID/root`` |
| ``mounted`` | Has the mount | The same link, since ``getcwd`` gives this name there too |
| ``resolved`` | A link to ``mounted`` | Has a link to the original, where ``realpath`` ends up |
"""

from __future__ import annotations

import errno
import os
from collections.abc import Callable, Collection, Sequence
from contextlib import ExitStack, suppress
from functools import partial
from itertools import islice

from swarmcache.run import system_calls
from swarmcache.run.logic.protocol import Input
from swarmcache.run.mounts import namespace
from swarmcache.run.workspace import links
from swarmcache.system.linux import O_PATH
from swarmcache.system.procfs import read_mountinfo, unescaped
from swarmcache.values.paths import is_below, is_within, parent_of, with_ancestors

# A mount that is hidden by another, or closed to the user. The job cannot reach it either.
_UNREACHABLE = (errno.EACCES, errno.ENOENT, errno.EINVAL)
_MOUNT_MAX_S = 20.0
_LINKS_BESIDE_MAX = 10_000  # in one directory; they take about a second


def protect_originals(
    inputs: dict[int, Input],
    link_directories: Sequence[bytes],
    holding: bytes,
    stack: ExitStack,
    *,
    is_job_outside: bool = False,
) -> str:
    """Turn the links of these inputs, by index, to such mounts. Returns the obstacle, or "".

    The mounts are in the first of the ``link_directories``. ``holding`` is the one for the record
    of the job's namespace, which is created if the job has none, and ends with ``stack``.
    ``is_job_outside``: the job's command does not enter that namespace.
    """
    try:
        for index, given in inputs.items():
            place = links.place_of_original(link_directories[0], index)
            mount = partial(_mount_original, given.path, place, is_job_outside=is_job_outside)
            path = _call_inside(mount, holding, stack)
            for directory in link_directories:
                links.point(directory, given, path)
    except OSError as error:
        return str(error.strerror)
    return ""


def mount_directories(
    directories: list[bytes], link_directory: bytes, index: int, holding: bytes, stack: ExitStack
) -> None:
    """Mount real ``directories`` below an input's ``entry_of``. Raises OSError."""
    _call_inside(
        partial(_mount_all, directories, links.place_of_original(link_directory, index)),
        holding,
        stack,
    )


def entry_of(link_directory: bytes, index: int) -> bytes:
    """The directory that stands for "/" in the read-only paths of an input."""
    return links.place_of_original(link_directory, index) + b"/entry"


def locate(original: bytes) -> tuple[bytes, bytes]:
    """The path of an original below ``entry_of``, and the directory to mount for it."""
    path = _without_links(original)
    return path, path if os.path.isdir(path) else os.path.dirname(path)


def _call_inside(
    mount: Callable[[Collection[bytes], int], bytes | None], holding: bytes, stack: ExitStack
) -> bytes:
    """Call ``mount`` in the job's namespace, which is created if need be. Raises OSError.

    It gets the ``_mount_points`` outside the namespace, and a process that stays in it.
    """
    if namespace.find([holding]) is None and (
        cause := namespace.create(os.fsdecode(holding), stack)
    ):
        raise OSError(0, cause)
    jobs_namespace = namespace.find([holding])
    assert jobs_namespace is not None

    work = partial(mount, _mount_points(), jobs_namespace.holder)
    return jobs_namespace.call_inside(work, _MOUNT_MAX_S)


def _mount_points() -> list[bytes]:
    return [unescaped(mount.point) for mount in read_mountinfo()]


def _mount_original(
    original: bytes,
    place: bytes,
    host_points: Collection[bytes],
    holder: int,
    *,
    is_job_outside: bool,
) -> bytes:
    """Mount an input below ``place``, and return its path there. Raises OSError."""
    path, directory = locate(original)
    if is_job_outside:
        # There ``getcwd`` lists each parent, so the mount must begin below those that forbid that.
        # Their children count as mount points, above which no mount begins.
        paths = with_ancestors(directory)
        unlisted = [each for each in paths if not os.access(os.path.dirname(each), os.R_OK)]
        host_points = [*host_points, *unlisted]

    _mount_all([directory], place, host_points, holder, is_job_outside=is_job_outside)
    return place + b"/entry" + path


def _mount_all(
    directories: list[bytes],
    place: bytes,
    host_points: Collection[bytes],
    holder: int,
    *,
    is_job_outside: bool = False,
) -> None:
    """Mount directories below ``place``. Its ``entry`` comes last, so a failure exposes none.

    If the job is outside the namespace, what lies beside the mounts gets links, so that relative
    links still lead there. No agent saves what it would write among those, so it cannot.
    """
    entry, mounted, resolved = (place + name for name in (b"/entry", b"/mounted", b"/resolved"))
    tops = _tops_for(directories, host_points)
    for top in tops:
        link = os.path.normpath(resolved + top)
        os.makedirs(os.path.dirname(link), exist_ok=True)
        os.symlink(top, link)

    outer_fd = os.open(place, O_PATH)  # this child exits soon
    inside = place + b"/.inside"  # if it were beside ``place``, an outer ``getcwd`` could name it
    os.mkdir(inside)
    system_calls.bind(inside, place)
    for top in tops:
        point = os.path.normpath(mounted + top)
        os.makedirs(point)
        system_calls.bind(top, point, recursive=True)
        system_calls.make_private(point)  # or a later mount of the host would arrive writable
        system_calls.make_read_only(point)
        if is_job_outside and top != b"/":
            _link_beside(top, mounted)
    for below in _mount_points():
        if is_below(below, mounted):
            _make_read_only_if_reachable(below)

    for inner_link in (resolved, entry):
        os.symlink(b"mounted", inner_link)
    if is_job_outside:
        system_calls.make_read_only(place)
    for outer_name in (b"mounted", b"entry"):
        os.symlink(b"/proc/%d/root%s" % (holder, resolved), b".new", dir_fd=outer_fd)
        os.rename(b".new", outer_name, src_dir_fd=outer_fd, dst_dir_fd=outer_fd)


def _link_beside(top: bytes, mounted: bytes) -> None:
    """Fill the directories above a mount with links to the other entries that can be listed."""
    for path in with_ancestors(top):
        parent = parent_of(path)
        with suppress(PermissionError), os.scandir(parent or b"/") as entries:
            names = {entry.name for entry in islice(entries, _LINKS_BESIDE_MAX)}
            for name in names - {os.path.basename(path)}:
                os.symlink(parent + b"/" + name, mounted + parent + b"/" + name)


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


def _tops_for(directories: list[bytes], points: Collection[bytes]) -> list[bytes]:
    """The ``_top_for`` each directory, without those that are within another."""
    if b"/" in directories:  # it is not among the ``with_ancestors`` of the others
        return [b"/"]

    tops: set[bytes] = set()
    for directory in directories:
        if tops.isdisjoint(with_ancestors(directory)):
            tops.add(_top_for(directory, points))
    return sorted(top for top in tops if tops.isdisjoint(with_ancestors(parent_of(top))))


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
