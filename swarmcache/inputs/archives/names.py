"""The name under which the daemon knows the extraction of an archive."""

from __future__ import annotations

import os
import stat

from blake3 import blake3

from swarmcache.engine.client.files.source import Source

NAME_MAX_BYTES = 128
# Raise it when a correction changes the tree of some archive. Earlier extractions then stay for the
# jobs that use them, but are not answered again. A migration lets their pins pass on.
UNPACKER_REVISION = 2


def extraction_name(source: Source, variant: bytes = b"") -> bytes:
    """The archive's file name, followed by a hash of its version and of ``variant``.

    The client may choose the name, because no other user gets the extraction.
    """
    status = os.fstat(source.fd)
    changed_ns = status.st_ctime_ns if stat.S_ISREG(status.st_mode) else 0  # or it is a relay
    version = repr((source.version, changed_ns, UNPACKER_REVISION)).encode()
    stem = os.path.basename(source.real_path).lstrip(b".")[:NAME_MAX_BYTES]
    return b"%s-%s" % (stem, blake3(version + variant).hexdigest(16).encode())
