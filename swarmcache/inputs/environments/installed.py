"""Takes out of an environment's copy what a job has installed there with pip or uv.

The ``get`` of the copy has restored the files of the source. It leaves the files that jobs add,
which would mix two versions of a package. The installer's ``RECORD`` names them.

Invariant: nothing is removed that the source has, that the copy has from it, or that lies outside
the copy.
"""

from __future__ import annotations

import csv
import os
import shutil
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import cache

from swarmcache.inputs.environments.layer import Layer, in_libraries, read

_SUFFIX = b".dist-info"
_PACKAGES = b"python*/site-packages/*" + _SUFFIX


def added_to_copy(source: bytes, scanned: Callable[[], set[bytes]]) -> Callable[[bytes], bool]:
    """A function that tells whether a job has added a name to a source's copy. It raises OSError.

    One listing of site-packages answers for all packages that the source has. The copy may show an
    older state, so any other name is looked up in its snapshot, whose names ``scanned`` fetches.
    """
    scanned = cache(scanned)

    @cache
    def names_in(directory: bytes) -> set[bytes]:
        try:
            return set(os.listdir(os.path.join(source, directory)))
        except (FileNotFoundError, NotADirectoryError):
            return set()

    def is_added(name: bytes) -> bool:
        directory, base_name = os.path.split(name)
        return base_name not in names_in(directory) and name not in scanned()

    return is_added


def remove_added_packages(layer: Layer, is_added: Callable[[bytes], bool]) -> list[str]:
    """Remove the packages that jobs have installed, and return their names and versions.

    ``is_added`` tells whether a name is not from the source. The next ``Layer.write`` cleans up the
    layer itself. Raises OSError.
    """
    is_added = cache(is_added)
    packages = [
        (top, name)
        for top in (layer.copy, layer.path)  # site-packages may be a real directory of the layer
        for name in in_libraries(top, _PACKAGES)
        if _is_real_directory(os.path.join(top, name)) and is_added(name)
    ]

    names = {each for top, package in packages for each in _recorded(top, package)}
    to_remove = {_first_added(name, is_added) for name in names} | {name for _, name in packages}
    # The records go last, so that the next call completes an interrupted one.
    for name in sorted(filter(None, to_remove), key=lambda each: each.endswith(_SUFFIX)):
        _remove(os.path.join(os.path.realpath(layer.copy), name))
    return sorted({os.fsdecode(os.path.basename(n).removesuffix(_SUFFIX)) for _, n in packages})


def _is_real_directory(path: bytes) -> bool:
    return os.path.isdir(path) and not os.path.islink(path)


def _recorded(top: bytes, package: bytes) -> Iterator[bytes]:
    """The files of a package, relative to the environment."""
    with suppress(FileNotFoundError, csv.Error):
        lines = os.fsdecode(read(os.path.join(top, package, b"RECORD"))).splitlines()
        for row in filter(None, csv.reader(lines)):
            name = os.path.normpath(os.path.join(os.path.dirname(package), os.fsencode(row[0])))
            if name.split(b"/")[0] not in (b"", b".", b".."):
                yield name


def _first_added(name: bytes, is_added: Callable[[bytes], bool]) -> bytes:
    """The name or its topmost parent that the source lacks; empty if the source has it."""
    parts = name.split(b"/")
    parents = (b"/".join(parts[: depth + 1]) for depth in range(len(parts)))
    return next(filter(is_added, parents), b"")


def _remove(path: bytes) -> None:
    """Remove a file or directory, but never through a link. Other tasks may be doing the same."""
    if os.path.realpath(parent := os.path.dirname(path)) != parent:
        return
    if os.path.isdir(path):
        shutil.rmtree(path, ignore_errors=True)
    with suppress(FileNotFoundError):
        os.unlink(path)  # also raises for a directory that could not be removed
