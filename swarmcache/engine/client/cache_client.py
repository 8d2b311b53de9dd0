"""The client side of requests about the cache, whose reply is a stream of lines."""

from __future__ import annotations

import math
import os
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import TypeVar

from swarmcache.engine.client.local_socket import SILENCE_MAX_S, Connections
from swarmcache.engine.wire.local import (
    LINE_MAX_BYTES,
    AboutCache,
    AboutFile,
    End,
    Failed,
    Rm,
    Space,
    SpaceAt,
    Working,
    decode_cache_answer,
    decode_place_answer,
    encode_request,
)
from swarmcache.errors import BadMessage, DaemonRefused, DaemonUnavailable

# Path bytes per request: base64 adds a third, and the JSON syntax needs space too.
BATCH_MAX_BYTES = LINE_MAX_BYTES // 2
PATH_EXTRA_BYTES = 8
# Limit of one reply line: several users' copies with the longest possible paths.
LISTED_MAX_BYTES = 1 << 20
Answer = TypeVar("Answer")


def ask(
    connections: Connections, request: AboutCache, timeout_s: float = math.inf
) -> Iterator[AboutFile]:
    """Send a request and yield the reply for each file as it arrives.

    Paths that do not fit into one line are split over consecutive requests. Raises
    DaemonUnavailable, DaemonRefused, BadMessage.
    """
    for paths in batches_of_paths(request.paths):
        request.paths = paths
        answers: Iterator[AboutFile] = ask_stream(
            connections,
            encode_request(request),
            decode_cache_answer,
            LISTED_MAX_BYTES,
            timeout_s=timeout_s,
        )
        yield from answers


def remove_denied(
    connections: Connections, paths: Sequence[bytes], timeout_s: float | None
) -> DaemonUnavailable | None:
    """Remove the caller's copies and pins of sources that the caller may not read.

    ``paths`` are real paths. Returns the error if the daemon is unavailable.
    """
    timeout_s = SILENCE_MAX_S if timeout_s is None else min(max(timeout_s, 1.0), SILENCE_MAX_S)
    # What lies below a directory that the caller can still search may be readable, so it stays.
    searchable = {path for path in paths if os.access(path, os.X_OK, effective_ids=True)}
    requests = (
        Rm(sorted(searchable), force=True, denied="entry"),
        Rm(sorted(set(paths) - searchable), force=True, denied="tree"),
    )
    try:
        for request in requests:
            for _ in ask(connections, request, timeout_s) if request.paths else ():
                pass
    except DaemonUnavailable as error:
        return error.with_traceback(None)  # whose frames would keep the caller alive
    except (DaemonRefused, BadMessage):  # the copies remain
        pass
    return None


def space_at(connections: Connections, paths: Sequence[bytes]) -> Space:
    """Ask how much space eviction could free, and how much more the copies of these paths take.

    Raises DaemonUnavailable, DaemonRefused, BadMessage.
    """
    total = Space(0, 0)
    for batch in batches_of_paths(paths):
        request = encode_request(SpaceAt(batch))
        for answer in ask_stream(connections, request, decode_place_answer, LINE_MAX_BYTES):
            if not isinstance(answer, Space):
                raise BadMessage("the daemon's reply does not state the free space")
            held_bytes = total.held_bytes + answer.held_bytes
            total = Space(answer.free_bytes, held_bytes, answer.block_bytes)
    return total


def shortage_of(connections: Connections, missing_bytes: int, cached_bytes: int) -> str:
    """Ask why the rest of some mounted inputs finds no room, and what helps.

    Raises DaemonUnavailable, DaemonRefused, BadMessage.
    """
    request = encode_request(SpaceAt([], missing_bytes, cached_bytes))
    answers = ask_stream(connections, request, decode_place_answer, LINE_MAX_BYTES)
    return "".join(answer.shortage for answer in answers if isinstance(answer, Space))


def batches_of_paths(
    paths: Iterable[bytes], extra_bytes: int = PATH_EXTRA_BYTES
) -> Iterator[list[bytes]]:
    """Split paths into lists that fit into one request. No paths give one empty list.

    ``extra_bytes``: what the request has for each path, besides the path.
    """
    batch: list[bytes] = []
    size_bytes = 0
    for path in paths:
        size_bytes += len(path) + extra_bytes
        if batch and size_bytes > BATCH_MAX_BYTES:
            yield batch
            batch, size_bytes = [], len(path) + extra_bytes
        batch.append(path)
    yield batch


def ask_stream(
    connections: Connections,
    request: bytes,
    decode: Callable[[bytes], Answer | End | Failed | Working],
    line_max_bytes: int,
    fds: Sequence[int] = (),
    timeout_s: float = math.inf,
) -> Iterator[Answer]:
    """Send an encoded request with ``fds``, and yield the replies until ``End``.

    Keepalives are skipped. Raises DaemonUnavailable, DaemonRefused, BadMessage.
    """
    end_s = time.monotonic() + timeout_s
    connection, _ = connections.send(request, *fds)
    try:
        for line in connection.lines(line_max_bytes, min(SILENCE_MAX_S, timeout_s)):
            match decode(line):
                case End():
                    break
                case Failed() as failed:
                    raise DaemonRefused(failed.reason)
                case Working():
                    if time.monotonic() >= end_s:
                        raise DaemonUnavailable("the daemon did not finish in time")
                case answer:
                    yield answer
    except BaseException:  # also GeneratorExit: the connection has unread replies
        connection.close()
        raise
    connections.give_back(connection)
