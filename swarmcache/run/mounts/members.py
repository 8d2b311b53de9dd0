"""Gives a job a ``--data`` bundle whose uncached members it cannot write.

The job gets a list of its own. In that, a writable original has its path below a mount of
``read_only.py``. The list comes first, so without that mount the path leads nowhere.

    DIRECTORY/.swarmcache-list-INDEX/list/NAME      the list
    DIRECTORY/.swarmcache-list-INDEX/directories    what to mount, each path ended by NUL
    DIRECTORY/.swarmcache-list-INDEX/LINE/NAME      a link to a target with another name
"""

from __future__ import annotations

import os
from collections.abc import Container, Sequence
from contextlib import ExitStack

from swarmcache.engine.client.bundles import is_member
from swarmcache.engine.client.threads import side_by_side
from swarmcache.run.logic.protocol import Input
from swarmcache.run.mounts import read_only
from swarmcache.run.originals import can_write
from swarmcache.run.workspace import links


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
    uncached = [line for line in dict.fromkeys(lines) if is_member(line) and line not in copies]
    located = zip(uncached, side_by_side(_locate_if_writable, uncached), strict=True)
    writable = {line: found for line, found in located if found}

    paths = {}
    for number, (line, (path, _)) in enumerate(writable.items()):
        paths[line], name = entry + path, os.path.basename(os.path.normpath(line))
        if os.path.basename(path) != name or b"\n" in path:  # programs go by the suffix
            paths[line] = b"%s/%d/%s" % (own, number, name)
            os.makedirs(os.path.dirname(paths[line]))
            os.symlink(entry + path, paths[line])

    list_path = os.path.join(own, b"list", os.path.basename(given.path))
    os.makedirs(os.path.dirname(list_path))
    with open(list_path, "wb") as file:
        file.writelines(paths.get(line, line) + b"\n" for line in lines)
    os.chmod(list_path, 0o400)
    os.chmod(os.path.dirname(list_path), 0o500)  # nothing would save a file there
    with open(own + b"/directories", "wb") as file:
        file.writelines({directory + b"\0" for _, directory in writable.values()})

    for directory in link_directories:
        links.point(directory, given, list_path)
    return bool(writable)


def mount(index: int, link_directories: Sequence[bytes], holding: bytes, stack: ExitStack) -> str:
    """Make the paths of ``give_list`` lead to the originals. Returns the obstacle, or "".

    For the last two arguments, see ``read_only.protect_originals``.
    """

    def directories() -> list[bytes]:
        with open(_own_directory(link_directories, index) + b"/directories", "rb") as file:
            return file.read().split(b"\0")[:-1]

    return read_only.mount_directories(directories, link_directories[0], index, holding, stack)


def _own_directory(link_directories: Sequence[bytes], index: int) -> bytes:
    return b"%s/.swarmcache-list-%d" % (link_directories[0], index)


def _locate_if_writable(member: bytes) -> tuple[bytes, bytes] | None:
    return read_only.locate(member) if os.path.exists(member) and can_write(member) else None
