"""Decides which parts of a venv's base Python ``--mount`` copies."""

from __future__ import annotations

import glob
import os

from swarmcache.directories.client.root import FileSystemTypes
from swarmcache.engine.wire.directories import UNNEEDED_MAX
from swarmcache.inputs.environments.venvs import base_python
from swarmcache.system.files.mount_table import LOCAL_FILE_SYSTEMS

# The large directories of a standard library that few jobs read, largest first.
_RARELY_READ = (b"test", b"config-*", b"idlelib")


def parts_to_copy(venv: bytes) -> tuple[list[bytes], dict[bytes, list[bytes]]]:
    """The result of ``base_python``, without the parts that this node has on a disk of its own.

    That is a local file system other than the venv's, as for the links that a scan keeps. Each
    node decides for itself, since one node may export that disk. Raises OSError, ValueError.
    """
    programs, libraries = base_python(venv)
    venv_device = os.stat(venv).st_dev
    types = FileSystemTypes()

    def needs_copy(path: bytes) -> bool:
        device = os.stat(path).st_dev
        if device == venv_device:
            return True
        fs_type = types.of(device)  # empty for a Btrfs subvolume
        return bool(fs_type) and fs_type not in LOCAL_FILE_SYSTEMS

    def has_part_to_copy(library: bytes) -> bool:
        packages = set(glob.glob(b"py*/site-packages/", root_dir=library))  # they may be links
        needed = packages - {name + b"/" for name in libraries[library]}
        return any(needs_copy(os.path.join(library, name)) for name in (b"", *needed))

    copied_libraries = {path: libraries[path] for path in filter(has_part_to_copy, libraries)}
    return list(filter(needs_copy, programs)), copied_libraries


def left_out_of(library: bytes, unneeded: list[bytes]) -> list[bytes]:
    """The subdirectories that the copy of a library leaves out: ``unneeded``, and rarely read ones.

    A request can name only ``UNNEEDED_MAX``. So of a library with many versions of Python, the
    smallest are copied after all. A library without anything ``unneeded`` stays whole, because
    it then takes one mount, and otherwise one for each entry.
    """
    if not any(os.path.lexists(os.path.join(library, name)) for name in unneeded):
        return []

    versions = sorted(map(os.path.dirname, glob.glob(b"py*/os.py", root_dir=library)))
    patterns = [glob.escape(version) + b"/" + name for name in _RARELY_READ for version in versions]
    rarely_read = [name for each in patterns for name in sorted(glob.glob(each, root_dir=library))]
    return [*unneeded, *rarely_read][:UNNEEDED_MAX]
