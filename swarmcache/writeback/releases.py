"""Has the mounts of ``run --mount`` released where a copy tool is about to write."""

from __future__ import annotations

import socket
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress

import msgspec

from swarmcache.engine.wire.deliveries import Call, Manner
from swarmcache.system.job_mounts import CALLS_SOCKET, own_directory
from swarmcache.writeback.updates import is_up_to_date
from swarmcache.writeback.writes import Rules, Writes


def announce(call: Call) -> socket.socket | None:
    """Return when the tool may begin. It must then keep the connection until it has finished.

    Without a watcher the tool just meets the read-only mounts. So it does in a container, where a
    path may be read-only by the job's own wish.
    """
    directory = own_directory()
    if not directory or call == Call():
        return None

    connection = socket.socket(socket.AF_UNIX)
    with suppress(OSError):
        connection.settimeout(None)
        connection.connect(f"{directory}/{CALLS_SOCKET}")
        connection.sendall(msgspec.json.encode(call) + b"\n", socket.MSG_NOSIGNAL)
        connection.recv(1)
    return connection


@contextmanager
def released_for(
    pairs: Sequence[tuple[bytes, bytes]], *, recursive: bool, update: bool
) -> Iterator[None]:
    """Release what ``swarmcache cp`` writes for these sources and their targets."""
    rules = Rules(
        Manner.REPLACING,
        recurses=recursive,
        follows_links=False,
        skips=lambda source, there: update and is_up_to_date(source, there),
    )
    writes = Writes()
    for source, target in pairs:
        writes.add_copy(source, target, rules)

    connection = announce(writes.call)
    try:
        yield
    finally:
        if connection is not None:
            connection.close()
