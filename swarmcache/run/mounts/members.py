"""Gives a job a ``--data`` bundle whose uncached members it cannot write.

The job gets a list of its own. In that, a writable original has its path below a mount of
``read_only.py``. Without that mount, the job keeps a list that has the originals themselves.

    DIRECTORY/.swarmcache-list-INDEX/plain/NAME      the list with the originals
    DIRECTORY/.swarmcache-list-INDEX/mounted/NAME    the list with the read-only paths
    DIRECTORY/.swarmcache-list-INDEX/directories     what to mount, each path ended by NUL
    DIRECTORY/.swarmcache-list-INDEX/LINE/NAME       a link to a target with another name
"""

from __future__ import annotations

import os
import stat
from collections.abc import Callable, Container, Iterable, Sequence
from contextlib import ExitStack
from functools import cache, partial

from swarmcache.engine.client.bundles import is_listed_path
from swarmcache.engine.client.threads import side_by_side
from swarmcache.run.logic.protocol import Input
from swarmcache.run.mounts import read_only
from swarmcache.run.originals import can_change_file, can_write
from swarmcache.run.workspace import links

_PLAIN, _MOUNTED = b"plain", b"mounted"


def give_list(
    given: Input,
    index: int,
    lines: Sequence[bytes],
    copies: Container[bytes],
    link_directories: Sequence[bytes],
) -> bool:
    """Turn a bundle's link to a list of these lines. Returns whether that needs ``mount``.

    ``copies``: the lines that stay as they are. It asks the file server. Raises OSError.
    """
    own = _own_directory(link_directories, index)
    entry = read_only.entry_of(link_directories[0], index)
    uncached = [
        line for line in dict.fromkeys(lines) if is_listed_path(line) and line not in copies
    ]
    locate = partial(_locate_if_writable, cache(os.path.realpath))
    located = zip(uncached, side_by_side(locate, uncached), strict=True)
    writable = {line: found for line, found in located if found}

    paths = {}
    for number, (line, (path, _)) in enumerate(writable.items()):
        paths[line], name = entry + path, os.path.basename(os.path.normpath(line))
        if os.path.basename(path) != name or b"\n" in path:  # programs go by the suffix
            paths[line] = b"%s/%d/%s" % (own, number, name)
            os.makedirs(os.path.dirname(paths[line]))
            os.symlink(entry + path, paths[line])

    _write_list(_list_in(own, _PLAIN, given), lines)
    if writable:
        _write_list(_list_in(own, _MOUNTED, given), (paths.get(line, line) for line in lines))
        with open(own + b"/directories", "wb") as file:
            file.writelines({directory + b"\0" for _, directory in writable.values()})

    for directory in link_directories:
        links.point(directory, given, _list_in(own, _PLAIN, given))
    return bool(writable)


def mount(
    given: Input, index: int, link_directories: Sequence[bytes], holding: bytes, stack: ExitStack
) -> str:
    """After ``give_list``, turn the link to the read-only paths. Returns the obstacle, or "".

    For the last three arguments, see ``read_only.protect_originals``.
    """
    own = _own_directory(link_directories, index)
    try:
        with open(own + b"/directories", "rb") as file:
            directories = file.read().split(b"\0")[:-1]
        read_only.mount_directories(directories, link_directories[0], index, holding, stack)
        for directory in link_directories:
            links.point(directory, given, _list_in(own, _MOUNTED, given))
    except OSError as error:
        return str(error.strerror)
    return ""


def _own_directory(link_directories: Sequence[bytes], index: int) -> bytes:
    return b"%s/.swarmcache-list-%d" % (link_directories[0], index)


def _list_in(own: bytes, kind: bytes, given: Input) -> bytes:
    return os.path.join(own, kind, os.path.basename(given.path))


def _write_list(path: bytes, lines: Iterable[bytes]) -> None:
    os.makedirs(os.path.dirname(path))
    with open(path, "wb") as file:
        file.writelines(line + b"\n" for line in lines)
    os.chmod(path, 0o400)
    os.chmod(os.path.dirname(path), 0o500)  # nothing would save a file there


def _locate_if_writable(
    real_path_of: Callable[[bytes], bytes], member: bytes
) -> tuple[bytes, bytes] | None:
    """``read_only.locate``, with two calls for a plain file, since a bundle may have millions."""
    try:
        is_plain = stat.S_ISREG(os.lstat(member).st_mode)
    except OSError:
        return None
    if not is_plain:
        return read_only.locate(member) if os.path.exists(member) and can_write(member) else None
    if not can_change_file(member):
        return None

    directory = real_path_of(os.path.dirname(member))
    return os.path.join(directory, os.path.basename(member)), directory
