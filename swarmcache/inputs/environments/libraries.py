"""The directories in which an environment keeps its Python packages."""

from __future__ import annotations

import glob
import os


def in_libraries(prefix: bytes, *patterns: bytes) -> list[bytes]:
    """The names that match below an environment's ``lib`` and ``lib64``, relative to ``prefix``.

    ``lib64`` is usually a link to ``lib``, and is then left out. On RHEL and SUSE, virtualenv makes
    it a directory, which holds the compiled packages.
    """
    is_link = os.path.islink(os.path.join(prefix, b"lib64"))
    libraries = [b"lib"] if is_link else [b"lib", b"lib64"]
    return [
        name
        for library in libraries
        for pattern in patterns
        for name in glob.glob(os.path.join(library, pattern), root_dir=prefix)
    ]
