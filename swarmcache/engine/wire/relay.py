"""The *relay*: a socket through which a client reads a source for its daemon.

An object of a bucket has no descriptor, and the keys that open it must stay with the client. So the
client passes one end of a ``SOCK_SEQPACKET`` pair in place of a descriptor.

1. Before that, the client queues a ``Claim`` in it. The daemon only peeks at that packet, so it
   never waits to identify the source.
2. For each read the daemon sends a ``QUESTION``, with one end of a new stream socket.
3. On that socket the client sends a status byte. ``FINE`` is followed by the data, and the others
   by a reason. The data may end early, and the daemon then asks for the rest.

A question for no bytes asks whether the client still runs. The daemon ends a read by closing its
stream socket, and the relay by closing its last copy of that.
"""

from __future__ import annotations

import re
import struct
from typing import Annotated

from msgspec import Meta, Struct

from swarmcache.values.locations import BUCKETS_ROOT

CLAIM_MAX_BYTES = 8192
QUESTION = struct.Struct("<QQ")  # the offset and the size
FINE = b"+"
CHANGED = b"~"  # the object is no longer the claimed version
FAILED = b"!"
REASON_MAX_BYTES = 512  # it may go to the tracker
OBJECT_MODE = 0o644
BUCKETS_VOLUME = "s3"  # stands for the ``Mount.volume`` of objects

_SELECTION = re.compile(
    b"^(" + re.escape(BUCKETS_ROOT) + b"/[^/]+(?:/keys~[^/]+)?)/selection~[^/]+"
)

_Count = Annotated[int, Meta(ge=0, le=2**63 - 1)]


class ObjectVersion(Struct, frozen=True):
    """One state of an object, in the terms of a file.

    ``tag`` is a hash of the ETag, and takes the place of the inode number. ``mtime_ns`` serves as
    the ctime too.
    """

    size_bytes: _Count
    mtime_ns: _Count
    tag: _Count


class Claim(Struct, frozen=True):
    """What a client says that its relay leads to: an object, or without a ``version`` a prefix.

    ``path``: see ``bucket_path``. ``has_room``: the client's limits allow further requests; see
    ``logic/further_requests.py``.
    """

    path: bytes
    version: ObjectVersion | None = None
    has_room: bool = False


def bucket_path(
    endpoint: str, bucket: bytes, key: bytes, selection: str = "", identity: str = ""
) -> bytes:
    """The source path of an object or prefix, which exists in no file system but names its copy.

    ``endpoint`` is HOST or HOST:PORT. ``selection`` is the digest of a selection's prefix and
    patterns. It gives a directory that no bucket can have, so its copy is within no other. So does
    ``identity``, the digest of keys for which the bucket's name may mean another bucket.
    """
    digests = {"keys": identity, "selection": selection}
    above = [f"{kind}~{digest}".encode() for kind, digest in digests.items() if digest]
    names = (BUCKETS_ROOT, without_colons(endpoint.encode()), *above, without_colons(bucket), key)
    return b"/".join(filter(None, names))


def without_selection(path: bytes) -> bytes:
    """The path that an object of a selection has outside it."""
    return _SELECTION.sub(rb"\1", path)


def without_colons(name: bytes) -> bytes:
    """The name of an endpoint or a bucket in a path.

    A colon would split the path in a list such as ``PATH`` or a container's binds.
    """
    return name.replace(b":", b"+")


def endpoint_in(path: bytes) -> str:
    """The ``endpoint`` from which ``bucket_path`` has made a path."""
    name = path[len(BUCKETS_ROOT) + 1 :].partition(b"/")[0]
    return name.decode(errors="replace").replace("+", ":")


def is_bucket_path(path: bytes) -> bool:
    """Whether a path is among those that are reserved for buckets."""
    return (path + b"/").startswith(BUCKETS_ROOT + b"/")
