"""Stat signatures, with which a client sees by itself that an answer still holds.

A signature has every attribute from which the daemon derives a file version. So a client that opens
a source again, and finds the signature that it had before a request, has made the same check for
changes as a hit.
"""

from __future__ import annotations

import os

from swarmcache.engine.client.files.source import Source
from swarmcache.system.devices import generation_of

Signature = tuple[object, ...]


def signature_of_source(source: Source) -> Signature:
    status = source.status
    return source.real_path, source.link, generation_of(status.st_dev), signature_of_file(status)


def signature_of_file(status: os.stat_result) -> Signature:
    """What differs after any change of a file, or for another file."""
    identity = (status.st_dev, status.st_ino)
    rights = (status.st_mode, status.st_uid, status.st_gid)
    return identity, rights, status.st_size, status.st_mtime_ns, status.st_ctime_ns
