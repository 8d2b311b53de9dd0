"""The directories and symbolic links of ``swarmcache cp -r``.

As with ``cp -r``, links in the tree are copied as links, and existing directories are merged. A
link named on the command line is followed, as source or destination. A link below it is not,
because another user may have planted it.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Iterator

from swarmcache.client.calls import check_cancelled
from swarmcache.client.cp.temp_files import new_name
from swarmcache.client.local_socket import reason_of
from swarmcache.client.names import Names
from swarmcache.client.source import is_directory, real_path_of
from swarmcache.client.transient import is_transient

TAKEN = "another source has the same destination"


def real_place(path: bytes, *, follow: bool) -> bytes:
    """Return the real path of a directory entry or, with ``follow``, of its target."""
    if follow:
        return real_path_of(path)
    directory, name = os.path.split(path)
    return os.path.join(real_path_of(directory or b"."), name)


def copy_tree(
    source: bytes, target: bytes, destination: bytes, copied: dict[bytes, bytes]
) -> Iterator[tuple[bytes, bytes, str]]:
    """Recreate the directories and links of a tree, and yield its files for copying.

    Yields (source, target, error). Each file must be copied before the next is requested.
    ``destination`` is the path that the user named (``target`` or its parent), and the only one
    where a link is followed. ``copied`` maps each written ``real_place`` to its source, so that no
    other source overwrites it; the links are added to it.
    """
    within = os.path.realpath(source)
    if os.path.commonpath([real_path_of(target), within]) == within:
        yield source, target, "a directory cannot be copied into itself"
        return
    closed: list[tuple[bytes, bytes, int]] = []
    try:
        yield from _copy_below(source, target, destination, copied, closed)
    finally:  # their contents are complete, or abandoned
        failed = list(_close(closed))
    yield from failed


def _copy_below(
    source: bytes,
    target: bytes,
    destination: bytes,
    copied: dict[bytes, bytes],
    closed: list[tuple[bytes, bytes, int]],
) -> Iterator[tuple[bytes, bytes, str]]:
    """Walk the tree. ``closed`` collects the directories that lack owner permissions, each with the
    bits to remove after the copy."""
    waiting = [(source, target)]
    while waiting:
        source, target = waiting.pop()
        try:
            names = sorted(os.listdir(source))
            mode = stat.S_IMODE(os.stat(source).st_mode)
            forbidden = ~mode & stat.S_IRWXU
            made = _make_directory(target, mode | stat.S_IRWXU, follow=target == destination)
            if forbidden and not made:  # an earlier copy may have removed these bits
                there = stat.S_IMODE(os.stat(target).st_mode)
                forbidden &= ~there
                if forbidden:
                    os.chmod(target, there | forbidden)
            if forbidden:
                closed.append((source, target, forbidden))
        except OSError as error:
            yield source, target, reason_of(error)
            continue
        directories = []
        for name in names:
            check_cancelled()
            if is_transient(name):
                continue
            below, place = os.path.join(source, name), os.path.join(target, name)
            if os.path.islink(below):
                link, replaced = real_place(below, follow=False), real_place(place, follow=False)
                if copied.get(replaced, link) != link:
                    yield below, place, TAKEN
                    continue
                try:
                    _copy_link(below, place)
                    copied[replaced] = link
                except OSError as error:
                    yield below, place, reason_of(error)
            elif os.path.isdir(below):
                directories.append((below, place))
            else:
                yield below, place, ""
        waiting += reversed(directories)


def _make_directory(path: bytes, mode: int, *, follow: bool) -> bool:
    """Create a directory. Returns False if it exists. Raises OSError."""

    def is_there() -> bool:
        return is_directory(path) and (follow or not os.path.islink(path))

    if is_there():  # checked first: a server may return EACCES instead of EEXIST
        return False
    try:
        os.mkdir(path, mode)
    except FileExistsError:
        Names().enter(os.path.dirname(path))  # another node has created it during this call
        if is_there():
            return False
        raise
    return True


def _close(closed: list[tuple[bytes, bytes, int]]) -> Iterator[tuple[bytes, bytes, str]]:
    """Remove the collected permission bits, and yield the failures."""
    for source, target, forbidden in reversed(closed):
        try:
            os.chmod(target, stat.S_IMODE(os.stat(target).st_mode) & ~forbidden)
        except OSError as error:
            yield source, target, reason_of(error)


def _copy_link(source: bytes, target: bytes) -> None:
    """Copy a link, atomically replacing an existing file or link."""
    text = os.readlink(source)
    try:
        os.symlink(text, target)
        return
    except FileExistsError:
        if os.path.islink(target) and os.readlink(target) == text:
            return
    beside = os.path.join(os.path.dirname(target), os.fsencode(new_name()))
    os.symlink(text, beside)
    try:
        os.replace(beside, target)
    except BaseException:
        os.unlink(beside)
        raise
