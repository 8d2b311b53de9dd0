"""Finds the whole mounts from whose copy another job has removed entries.

Such a mount shows a directory of the permanent daemon's cache, which the user's other jobs reach
through ``get``. A removal that a later request has undone is not found.
"""

from __future__ import annotations

import os
from contextlib import suppress

from swarmcache.client.files.transient import is_transient
from swarmcache.protocol.run import Fetch, FilesLost, Mount
from swarmcache.run.reports import listed, send
from swarmcache.run.watch.journal import Journal


def report_lost_entries(order: Fetch, began_ns: int) -> None:
    """Fail the job if it has missed files. ``began_ns``: a time before its inputs were scanned."""
    switches = Journal(order.directories).read_new()
    wholes = (switch for switch in switches if isinstance(switch, Mount) and switch.is_whole)
    damaged = sorted({mount.point for mount in wholes if _has_lost_entries(mount, began_ns)})
    if damaged:
        text = (
            f"--mount: another job has removed files from the copy of {listed(damaged)}, so this"
            " job may have missed them: give --data to a job that cleans up its input"
        )
        send(FilesLost(text))


def _has_lost_entries(mount: Mount, began_ns: int) -> bool:
    if not os.path.isdir(mount.copy):
        return _is_older(mount.point, began_ns)

    for copy, directories, files in os.walk(mount.copy):
        with suppress(OSError):
            if _was_changed_by_job(os.stat(copy), began_ns):
                original = mount.point + copy.removeprefix(mount.copy)
                missing = set(os.listdir(original)).difference(directories, files)
                lasting = (name for name in missing if not is_transient(name))
                if any(_is_older(os.path.join(original, name), began_ns) for name in lasting):
                    return True
    return False


def _was_changed_by_job(directory: os.stat_result, began_ns: int) -> bool:
    """The daemon ends each change of its own by setting the original's mtime."""
    return directory.st_mtime_ns == directory.st_ctime_ns > began_ns


def _is_older(original: bytes, began_ns: int) -> bool:
    """Whether an original exists and is so old that the scan has seen it."""
    try:
        return os.lstat(original).st_ctime_ns < began_ns
    except OSError:
        return False
