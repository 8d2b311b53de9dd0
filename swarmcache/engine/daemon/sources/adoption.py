"""Keeps copies in use that were stored before version ids included the file's identity.

Such a copy is adopted when the source has evidently not changed since it was stored. The index then
binds it to the identity of the source, and it is a hit for exactly that identity.

It keeps its old version id, and so serves no peer: that id does not prove which file the bytes came
from, and a wrong copy must not spread. Adoption needs a user's descriptor, so it is no migration.
"""

from __future__ import annotations

import os
from contextlib import suppress

from swarmcache.chunks import CLOCKS_APART_NS_MAX, FileVersion, time_step_ns
from swarmcache.disk import Cache
from swarmcache.engine.daemon.sources.examiner import SourceExaminer


def adopted_version(
    cache: Cache, examiner: SourceExaminer, version: FileVersion
) -> FileVersion | None:
    """The old version under which the cache holds this source, if there is one.

    May block on the file server. Raises LocalError.
    """
    if version.ctime_ns is None:
        return None
    old = version.without_identity
    found = cache.adoption(old.version_id)
    if found is None:
        return None
    stored_s, adopted_as = found
    if adopted_as is not None:
        return old if adopted_as == version.version_id else None

    if not version.untouched:
        # The source's last change must precede the copy, even with clock skew and coarse times.
        skew_ns = 0 if examiner.is_local(version.path) else CLOCKS_APART_NS_MAX
        before_ns = int(stored_s * 1e9) - skew_ns - time_step_ns(version.ctime_ns)
        if version.ctime_ns >= before_ns or _directory_renamed(version.path, before_ns):
            return None
    return old if cache.adopt(old.version_id, version.version_id) else None


def _directory_renamed(path: bytes, since_ns: int) -> bool:
    """Whether a directory above ``path`` may have been renamed into place since then.

    A rename changes the ctime of the directory, but neither its mtime nor the files in it.
    """
    while (path := os.path.dirname(path)) != b"/":
        with suppress(OSError):  # root squash
            status = os.stat(path)
            if status.st_ctime_ns >= since_ns and status.st_ctime_ns != status.st_mtime_ns:
                return True
    return False
