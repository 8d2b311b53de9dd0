"""Makes the directories that are mounted whole list in the file server's order.

Ranks and array tasks divide a listing by position, so all nodes must agree on it. A copy lists in
the order of its disk. But an overlay lists in the order of its lowest layer, and a tmpfs in the
order of creation. So the job gets a read-only overlay with two layers:

| layer | content |
| --- | --- |
| ``copy`` | The copy. The daemon sees this bind mount, but not the overlay |
| ``names`` | The directories, and a whiteout for each other name |

With whiteouts, a file that leaves the copy is missing. An empty file in its place would be read.
"""

from __future__ import annotations

import os
import stat
import tempfile
from collections.abc import Sequence
from itertools import count

from swarmcache.directories.logic.orders import OrderedDirectory
from swarmcache.errors import LocalError
from swarmcache.run import system_calls
from swarmcache.run.logic.mounts import names_fit_in_memory
from swarmcache.run.logic.protocol import Mount, Serving
from swarmcache.run.mounts.namespace import Namespace
from swarmcache.run.mounts.tree import Tree
from swarmcache.run.reports import send
from swarmcache.system.procfs import memory_limit_bytes

_NAMES_PER_REPORT = 50_000
# Without xino, files are on another device than their directory, and ``du -x`` skips them.
_OPTIONS = b"lowerdir=copy:names,xino=on"


class Unordered(LocalError):
    """Directories keep the order of the cache's disk. The text says why."""


def order_listings(namespace: Namespace, tree: Tree, wholes: Sequence[Mount]) -> None:
    """Set the ``overlay`` of these mounts of one tree. It forks. Raises Unordered."""
    directories = tree.listings(mount.source for mount in wholes)
    if directories is None:
        raise Unordered("the scan of its copy has not recorded the order")

    copy = wholes[0].copy.removesuffix(wholes[0].source.removeprefix(tree.root))
    memory_bytes = memory_limit_bytes()
    try:
        hidden = os.statvfs(namespace.hidden_directory)
        if not names_fit_in_memory(directories, hidden.f_files - hidden.f_ffree, memory_bytes):
            raise Unordered("its names would take over a tenth of the job's memory")
        overlay = namespace.call_inside(lambda: _mount_overlay(namespace, copy, directories))
    except OSError as error:
        raise Unordered(f"this node cannot mount an overlay ({error.strerror})") from error
    if not overlay:
        raise Unordered("the process that mounts its overlay was killed")

    for mount in wholes:
        mount.overlay = overlay + mount.source.removeprefix(tree.root)


def _mount_overlay(namespace: Namespace, copy: bytes, directories: list[OrderedDirectory]) -> bytes:
    """Inside the namespace: mount the overlay of a copy, and return its path. Raises OSError."""
    name = os.path.basename(tempfile.mkdtemp(dir=namespace.hidden_directory))
    place = os.path.join(namespace.hidden_directory, name)
    os.chdir(place)  # so that the options need no escapes
    for directory in (b"copy", b"names", b"overlay"):
        os.mkdir(directory)
    os.mknod(b"whiteout", stat.S_IFCHR, os.makedev(0, 0))

    system_calls.bind(copy, b"copy")
    system_calls.make_read_only(b"copy")
    # A layer must not change under an overlay. This trial spares the names if none can be mounted.
    system_calls.mount_new(b"overlay", b"overlay", _OPTIONS, read_only=True)
    system_calls.unmount(b"overlay")

    lists_newest_first = os.listdir(b".")[0] == b"whiteout"  # that depends on the kernel
    _create_names(directories, backwards=lists_newest_first)
    system_calls.mount_new(b"overlay", b"overlay", _OPTIONS, read_only=True)
    return os.path.join(place, b"overlay")


def _create_names(directories: list[OrderedDirectory], *, backwards: bool) -> None:
    """Fill the lowest layer. Hard links to one whiteout take less memory than an inode each."""
    created = count(1)
    for directory in directories:
        path = os.path.join(b"names", directory.name)
        os.makedirs(path, exist_ok=True)
        fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
        for name in reversed(directory.names) if backwards else directory.names:
            if name in directory.subdirectories:
                os.mkdir(name, dir_fd=fd)
            else:
                os.link(b"whiteout", name, dst_dir_fd=fd)
            if next(created) % _NAMES_PER_REPORT == 0:
                send(Serving())
        os.close(fd)
