"""Recognises swarmcache's own directories among the sources of a recursive copy.

``run`` often puts its cache into the job's scratch directory. A copy of that directory would write
the cached inputs back to the file server, and the cache's growing index would withhold the results.
"""

from __future__ import annotations

import os
import re

from swarmcache.system.copies import is_user_directory
from swarmcache.values.locations import OWN_DIRECTORY

LEFT_OUT = "not copied, because its source is swarmcache's own cache"

_OWN_NAME = os.fsencode(OWN_DIRECTORY)
# See ``run/workspace/directories.py``. The saved and unsaved files of jobs have other names.
_DIRECTORY_OF_RUN = re.compile(rb"swarmcache-\d+-(kept|job-.+)")


def is_cache(real_directory: bytes) -> bool:
    """Whether a directory belongs to a swarm of ``run``, or has a daemon's own files."""
    name = os.path.basename(real_directory)
    if name == _OWN_NAME:
        return _has_daemon_files(real_directory)
    return _DIRECTORY_OF_RUN.fullmatch(name) is not None


def cache_entries(real_directory: bytes, subdirectories: list[bytes]) -> set[bytes]:
    """The names of those subdirectories that belong to a cache.

    They are judged one by one, because a ``cache.dir`` may have other entries too.
    """
    paths = {name: os.path.join(real_directory, name) for name in subdirectories}

    names = {name for name, path in paths.items() if is_cache(path)}
    if _OWN_NAME in names:
        names |= {name for name, path in paths.items() if is_user_directory(path)}
    return names


def is_cache_dir(entry_count: int, of_cache: set[bytes]) -> bool:
    """Whether a directory with these ``cache_entries`` is a ``cache.dir`` and nothing else."""
    return _OWN_NAME in of_cache and len(of_cache) == entry_count


def _has_daemon_files(directory: bytes) -> bool:
    try:
        os.lstat(os.path.join(directory, b"objects"))
    except PermissionError:  # root's daemon admits no user
        return True
    except OSError:
        return False
    return True
