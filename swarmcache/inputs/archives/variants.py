"""The forms in which one archive is unpacked. Each has its own name, and so its own directory.

Imported on every cache hit: see ``local_socket.py``.
"""

from __future__ import annotations

import os
import stat

from swarmcache.errors import ArchiveRefused
from swarmcache.inputs.archives.names import extraction_name
from swarmcache.system.lazy_imports import IMPORTING

TYPE_CHECKING = False  # avoids importing typing
if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from swarmcache.engine.client.files.source import Source


class NoArchive(ArchiveRefused):
    """A file is of no format that archives have."""


class Variant:
    """The read-only extraction that all jobs of a user share."""

    editable = False  # whether members keep their write permission

    def name(self, source: Source) -> bytes:
        return extraction_name(source)

    def refusal_of_other_file(self, asked: bytes, error: NoArchive) -> str:
        """What the user is told about a file that is no archive."""
        return f"cannot extract it: {error}"

    def finish(self, directory: bytes) -> None:
        """Change the unpacked files before any job sees them. Raises OSError."""


class Writable(Variant):
    """An extraction for one call, in which the files that match a glob may be written.

    No other call gets it, so none sees the edits of a job that overlaps with it or was killed.
    ``editable``: it is in the cache of a single job. Without globs, it then takes the place of the
    read-only one.
    """

    def __init__(self, globs: Sequence[bytes], *, editable: bool = False) -> None:
        self.editable = editable
        self._globs = globs
        self._token = os.urandom(16) if globs else b""

    def name(self, source: Source) -> bytes:
        return extraction_name(source, self._token)

    def finish(self, directory: bytes) -> None:
        with IMPORTING:
            from swarmcache.values.globs import Globs

        writable = Globs(self._globs)
        for file in regular_files(directory) if self._globs else ():
            if writable.match_name(file.path[len(directory) + 1 :]):
                os.chmod(file, stat.S_IMODE(file.stat().st_mode) | stat.S_IWUSR)


SHARED = Variant()


def regular_files(directory: bytes) -> Iterator[os.DirEntry[bytes]]:
    """Yield the regular files below a directory. Raises OSError.

    Unlike ``os.walk``, this has no limit of depth.
    """
    pending = [directory]
    while pending:
        with os.scandir(pending.pop()) as entries:
            for entry in entries:
                if entry.is_dir(follow_symlinks=False):
                    pending.append(entry.path)
                elif entry.is_file(follow_symlinks=False):
                    yield entry
