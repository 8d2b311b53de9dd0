"""The client side of requests whose reply is a stream of lines."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterator, Sequence
from typing import TypeVar

from swarmcache.engine.client.connection.local_socket import SILENCE_MAX_S, Connections
from swarmcache.engine.wire.local import End, Failed, Working
from swarmcache.errors import DaemonRefused, DaemonUnavailable

Answer = TypeVar("Answer")


def ask(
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
