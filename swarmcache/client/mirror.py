"""Caches a directory file by file, for a daemon of version 0.2.0, which knows only files.

Each copy is at its source's real path below the cache directory, so the copies form the same tree.
The client adds empty directories and symbolic links. A link to a file leads to that file's copy. If
any entry cannot be mirrored, the answer is the original directory.

Invariant: a directory that is reported as cached has exactly the source's regular files, except
transient ones, and each file is a verified copy.
"""

from __future__ import annotations

import os
from contextlib import suppress

from swarmcache.base.locations import LINK_PREFIX
from swarmcache.base.paths import is_within
from swarmcache.client.answers import Answer
from swarmcache.client.connection.cache_client import ask
from swarmcache.client.connection.local_socket import Connections, reason_of
from swarmcache.client.files.exchanges import reported
from swarmcache.client.files.link_names import is_our_link, replace_link
from swarmcache.client.listing import Listing
from swarmcache.client.request import Request, get_files
from swarmcache.errors import NotCached, ReasonCode, SwarmcacheError
from swarmcache.protocol.local import Rm


def get_mirror(request: Request) -> Answer:
    """Cache one directory. Raises SourceUnreadable."""
    (asked,) = request.paths
    listing = Listing(asked)
    try:
        files = _get_files(request, listing)
        path = _complete(request.connections, listing, [file.copy_path for file in files])
    except NotCached as error:
        fallback = Answer(asked, listing.root, reason=str(error), reason_code=error.reason_code)
        return reported(request.connections, fallback)

    return Answer(
        asked,
        path,
        cached=True,
        hit=all(file.hit for file in files),
        size_bytes=sum(file.size_bytes for file in files),
        from_peers_bytes=sum(file.from_peers_bytes for file in files),
        from_file_server_bytes=sum(file.from_file_server_bytes for file in files),
    )


def _get_files(request: Request, listing: Listing) -> list[Answer]:
    """Cache all files, if the directory can be mirrored. Raises NotCached."""
    faults = [f"{os.fsdecode(name)!r} in it: {why}" for name, why in listing.unseen.items()]
    for name, target in listing.links.items():
        if not is_within(target, listing.root) and os.path.isdir(target):
            faults.append(f"{os.fsdecode(name)!r} in it leads to a directory elsewhere")
    paths = listing.files
    if faults or not paths:
        raise NotCached(next(iter(faults), "it has no files"), reason_code=ReasonCode.UNCACHEABLE)

    files = list(get_files(request.replace(paths=paths), dict.fromkeys(paths, listing.root)))
    for file in files:
        if not file.cached:
            code = file.reason_code or ReasonCode.UNCACHEABLE
            raise NotCached(f"{file.asked!r}: {file.reason}", reason_code=code)
    return files


def _complete(connections: Connections, listing: Listing, copies: list[bytes]) -> bytes:
    """Make the mirror around the copies of ``listing.files``; return its path. Raises NotCached."""
    if copies == listing.files:  # the directory is in the cache itself
        return listing.root
    user_dirs = [copy.removesuffix(path) for copy, path in zip(copies, listing.files, strict=True)]
    if len(set(user_dirs[: len(listing.names)])) > 1 or not set(user_dirs).isdisjoint(copies):
        raise _unusable("the copies are on several disks, or at other paths than their sources")

    root = user_dirs[0] + listing.root
    copy_of = dict(zip(listing.files, copies, strict=True))
    try:
        _remove_deleted(connections, listing, root)
        for name in (b"", *listing.directories):
            os.makedirs(os.path.join(root, name), exist_ok=True)
        for name, target in listing.links.items():
            text = copy_of.get(target, target)  # a device such as /dev/null is equal on all nodes
            if is_within(target, listing.root):
                text = os.path.relpath(target, os.path.dirname(os.path.join(listing.root, name)))
            _put_link(os.path.join(root, name), text)
    except OSError as error:
        raise _unusable(f"its copy cannot be completed: {reason_of(error)}") from error
    return root


def _put_link(path: bytes, text: bytes) -> None:
    """Make a symbolic link, unless it exists. Raises OSError."""
    if os.path.islink(path) and os.readlink(path) == text:
        return
    with suppress(OSError):
        os.rmdir(path)  # the source had a directory there
    replace_link(path, text)


def _remove_deleted(connections: Connections, listing: Listing, root: bytes) -> None:
    """Remove the copies and links whose sources are gone. Raises NotCached, OSError."""
    missing, surplus = set(listing.names), []
    for directory, subdirectories, others in os.walk(root):
        for path in (os.path.join(directory, name) for name in (*subdirectories, *others)):
            name = path[len(root) + 1 :]
            missing.discard(name)
            if os.path.islink(path):
                is_temporary = os.path.basename(name).startswith(LINK_PREFIX.encode())
                with suppress(FileNotFoundError):  # another client has removed it
                    if name not in listing.links and not is_temporary and is_our_link(path):
                        os.unlink(path)
            elif os.path.isfile(path):
                surplus.append(name)
    if missing:
        raise _unusable(f"the copy of {os.fsdecode(min(missing))!r} has gone")
    copies = [os.path.join(root, name) for name in sorted(set(surplus) - set(listing.names))]
    with suppress(SwarmcacheError):
        list(ask(connections, Rm(copies, spare_held=True)) if copies else ())
    if left := next(filter(os.path.lexists, copies), None):
        raise _unusable(f"{os.fsdecode(left)!r} is in its copy only, and cannot be removed")


def _unusable(reason: str) -> NotCached:
    return NotCached(reason, reason_code=ReasonCode.COPY_UNUSABLE)
