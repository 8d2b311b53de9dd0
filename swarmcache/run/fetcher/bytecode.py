"""Finds installed Python modules that have no bytecode. uv installs them that way."""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator

from swarmcache.directories.logic.layout import is_among_packages
from swarmcache.engine.wire.layers import LAYER_NAME

# Installers also leave a few modules that do not compile, such as templates and test data.
_UNCOMPILED_SHARE_MAX = 0.1


def lack_of_bytecode(copies: Iterable[bytes], environment: bytes) -> str:
    """A warning if many installed modules in these directories are not compiled, or "".

    ``copies``: the parts of an environment whose originals do not get the job's bytecode.
    """
    if os.environ.get("PYTHONPYCACHEPREFIX"):
        return ""

    modules: set[tuple[bytes, bytes]] = set()  # the directory and stem of each
    compiled: set[tuple[bytes, bytes]] = set()
    for directory, names in _directories_of_packages(copies):
        for name in names:
            if name.endswith(b".py"):
                modules.add((directory, name.partition(b".")[0]))
            elif name.endswith(b".pyc"):
                compiled.add((directory.removesuffix(b"/__pycache__"), name.partition(b".")[0]))

    uncompiled = len(modules - compiled)
    if uncompiled <= _UNCOMPILED_SHARE_MAX * len(modules):
        return ""

    return (
        f"{os.fsdecode(environment)!r} has no bytecode for {uncompiled:,} of its modules, so jobs"
        " compile those that they import again and again: run 'python -m compileall' on it once"
    )


def _directories_of_packages(copies: Iterable[bytes]) -> Iterator[tuple[bytes, list[bytes]]]:
    """Yield each directory of installed packages in these copies, with the names of its files.

    For ``--env``, the path is a layer of links inside the real copy, which is searched instead.
    """
    for copy in copies:
        for directory, _, names in os.walk(copy.partition(LAYER_NAME)[0]):
            if is_among_packages(directory + b"/") and LAYER_NAME not in directory:
                yield directory, names
