"""Identifies the object or prefix behind a client's relay (``wire/relay.py``).

The daemon cannot check what a client claims. So such a source has the home of its user's own FUSE
mount, which is part of every version id: a false claim can only spoil that user's own copies, and
no claim obtains those of another user.
"""

from __future__ import annotations

import re
import socket
from collections.abc import Iterator
from contextlib import contextmanager

import msgspec

from swarmcache.chunks import MOUNTED_BY, FileVersion, origin_with_identity
from swarmcache.engine.wire.relay import (
    BUCKETS_VOLUME,
    CLAIM_MAX_BYTES,
    OBJECT_MODE,
    Claim,
    endpoint_in,
    is_bucket_path,
)
from swarmcache.engine.wire.snapshot import ENTRY_PATH_MAX_BYTES, DirectorySource, is_safe_name
from swarmcache.errors import SourceUnreadable
from swarmcache.values.file_servers import BUCKET_SERVER_PREFIX

_ENDPOINT = re.compile(r"[\w.:\[\]-]{1,255}", re.ASCII)
_IDENTITY = "s3"
_NO_RELAY = "the descriptor is a socket that names no object or prefix of a bucket"


def claimed_object(fd: int, uid: int) -> FileVersion:
    """The version of the object that a user's relay leads to. Raises SourceUnreadable."""
    claim = _claim_of(fd)
    found = claim.version
    if found is None:
        raise SourceUnreadable("not a regular file")

    origin = origin_with_identity(_home_of(uid), uid, f"{_IDENTITY}:{found.tag}", found.mtime_ns)
    return FileVersion(
        claim.path, found.size_bytes, found.mtime_ns, origin, executable=False, mode=OBJECT_MODE
    )


def claimed_prefix(fd: int, uid: int) -> DirectorySource:
    """The prefix that a user's relay leads to. Raises SourceUnreadable."""
    claim = _claim_of(fd)
    if claim.version is not None:
        raise SourceUnreadable("not a directory")
    return DirectorySource(claim.path, uid, _home_of(uid), _IDENTITY, volume=BUCKETS_VOLUME)


def client_has_room(fd: int, path: bytes) -> bool:
    """Whether a source is an object whose client can afford further requests. Never blocks."""
    try:
        return is_bucket_path(path) and _claim_of(fd).has_room
    except SourceUnreadable:  # the read reports it
        return False


def bucket_server(path: bytes) -> str:
    """The name under which the tracker counts the slots of a claimed path's endpoint."""
    return BUCKET_SERVER_PREFIX + endpoint_in(path)


@contextmanager
def as_socket(fd: int) -> Iterator[socket.socket]:
    """A socket object for a descriptor, which stays open afterwards. Raises OSError."""
    sock = socket.socket(fileno=fd)
    try:
        yield sock
    finally:
        sock.detach()


def _home_of(uid: int) -> str:
    return f"{MOUNTED_BY}{uid}"


def _claim_of(fd: int) -> Claim:
    """The validated claim that is queued in a socket. Never blocks. Raises SourceUnreadable."""
    try:
        with as_socket(fd) as relay:
            if (relay.family, relay.type) != (socket.AF_UNIX, socket.SOCK_SEQPACKET):
                raise SourceUnreadable(_NO_RELAY)
            packet = relay.recv(CLAIM_MAX_BYTES, socket.MSG_PEEK | socket.MSG_DONTWAIT)
        claim = msgspec.msgpack.decode(packet, type=Claim)
    except (OSError, msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise SourceUnreadable(_NO_RELAY) from error

    if not _is_valid_path(claim.path):
        raise SourceUnreadable(_NO_RELAY)
    return claim


def _is_valid_path(path: bytes) -> bool:
    """Whether a path is normalised, and names at least an endpoint and a bucket."""
    if not is_bucket_path(path) or len(path) > ENTRY_PATH_MAX_BYTES or not is_safe_name(path[1:]):
        return False
    has_bucket = path.count(b"/") >= 3
    return has_bucket and _ENDPOINT.fullmatch(endpoint_in(path)) is not None
