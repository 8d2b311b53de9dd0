"""Makes the duplicates that are mounted in place of shared copies (``logic/mount_modes.py``).

A *duplicate* is one job's own copy of a small file, with the original's mode. A permanent daemon's
copies are read-only, and ``cp`` would pass that mode on.
"""

from __future__ import annotations

import os
import shutil
import stat
from collections.abc import Sequence
from contextlib import suppress

from msgspec.structs import replace

from swarmcache.run.logic.mount_modes import duplicable
from swarmcache.run.logic.protocol import Mount
from swarmcache.run.mounts.copy_check import is_noexec, needs_exec
from swarmcache.system.files.attributes import own_account, set_attributes
from swarmcache.system.logic.copy_modes import CopyModes, Rights

_DIRECTORY = b".swarmcache-duplicates"
_READ_BY_ALL = 0o444


class Duplicates:
    """The duplicates for one set of mounts. Thread-safe.

    They lie below ``disk`` at the paths of their sources, as copies do in a cache.
    """

    def __init__(self, job_directory: str, files: Sequence[Mount]) -> None:
        """``job_directory`` is private, and is removed when the job ends."""
        self.disk = os.path.join(os.fsencode(job_directory), _DIRECTORY)
        self._points = duplicable({mount.point: mount.size_bytes for mount in files})
        os.makedirs(self.disk, 0o700, exist_ok=True)

    def make(self, mount: Mount, original: Rights) -> Mount | None:
        """The mount of a new duplicate. None if there is no room for it."""
        if mount.point not in self._points:
            return None
        if is_noexec(self.disk) and needs_exec(mount.copy):
            return None

        duplicate = self.disk + mount.copy.removeprefix(mount.disk)
        try:
            _duplicate(mount.copy, duplicate, original)
        except OSError:
            return None
        return replace(mount, copy=duplicate, disk=self.disk)


def give_groups(planned: Sequence[Mount], mounted: Sequence[Mount]) -> None:
    """Outside the namespace, give duplicates the groups of their copies, which no one inside can.

    Without its group, a duplicate has none of that group's rights.
    """
    copies = {mount.source: mount.copy for mount in planned}
    for mount in mounted:
        if os.path.basename(mount.disk) != _DIRECTORY:
            continue
        with suppress(OSError):
            copy = os.stat(copies[mount.source])
            if copy.st_gid in os.getgroups():
                writes = mount.mode & (copy.st_mode & _READ_BY_ALL) >> 1
                os.chown(mount.copy, -1, copy.st_gid)
                os.chmod(mount.copy, stat.S_IMODE(copy.st_mode) | writes)


def _duplicate(copy: bytes, duplicate: bytes, original: Rights) -> None:
    """Copy a cached file, with a mode like its original's. On OSError it leaves no new file."""
    os.makedirs(os.path.dirname(duplicate), 0o700, exist_ok=True)
    status = os.stat(copy)
    executable = bool(status.st_mode & stat.S_IXUSR)
    attributes = CopyModes(own_account(), editable=True).of_file(original, executable)

    with open(duplicate, "xb") as target:  # an existing one may be mounted
        try:
            with open(copy, "rb") as source:
                shutil.copyfileobj(source, target)
            target.flush()
            set_attributes(target.fileno(), attributes)
            os.utime(target.fileno(), ns=(status.st_atime_ns, status.st_mtime_ns))
        except OSError:
            with suppress(OSError):
                os.unlink(duplicate)
            raise
