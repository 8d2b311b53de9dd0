"""The forms in which one archive is unpacked. Each has its own name, and so its own directory.

Imported on every cache hit: see ``local_socket.py``.
"""

from __future__ import annotations

import os
import stat

from blake3 import blake3

from swarmcache.engine.client.files.source import Source
from swarmcache.errors import ArchiveRefused
from swarmcache.system.lazy_imports import IMPORTING

TYPE_CHECKING = False  # avoids importing typing

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from swarmcache.engine.client.files.source import Source

NAME_MAX_BYTES = 128
# Raise it when a correction changes the tree of some archive. Earlier extractions then stay for the
# jobs that use them, but are not answered again. A migration lets their pins pass on.
UNPACKER_REVISION = 2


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


def extraction_name(source: Source, variant: bytes = b"") -> bytes:
    """The name under which the daemon knows the extraction of an archive.

    It is the archive's file name, followed by a hash of its version and of ``variant``. The client
    may choose the name, because no other user gets the extraction.
    """
    status = os.fstat(source.fd)
    changed_ns = status.st_ctime_ns if stat.S_ISREG(status.st_mode) else 0  # or it is a relay
    version = repr((source.version, changed_ns, UNPACKER_REVISION)).encode()
    stem = os.path.basename(source.real_path).lstrip(b".")[:NAME_MAX_BYTES]
    return b"%s-%s" % (stem, blake3(version + variant).hexdigest(16).encode())
