"""Detects a WebSocket whose other side hangs: pings it when it is silent, then disconnects it.

aiohttp's ``heartbeat`` option does the same, but schedules a callback for every packet. Here the
reader only notes the time of each frame. When frames stop, the kernel is asked when data last
arrived, which includes pongs and parts of a large frame.
"""

from __future__ import annotations

import asyncio
import socket
import struct
from contextlib import suppress

import aiohttp
from aiohttp import web

from swarmcache.system.service.eager import run_eagerly

# ``tcpi_last_data_recv`` of ``struct tcp_info`` in linux/tcp.h, in milliseconds.
_LAST_DATA_RECV = struct.Struct("=52xI")
# The loop's clock counts milliseconds, so it would spin while it waits for a smaller remainder.
SLACK_S = 0.002

WebSocket = aiohttp.ClientWebSocketResponse | web.WebSocketResponse


class Keepalive:
    """Pings after ``interval_s`` without incoming data. If none arrives in half that time more, it
    sets ``timed_out`` and shuts the socket down, which ends pending reads and writes.

    The reader sets ``heard_s`` to the loop's time for each frame.
    """

    def __init__(self, websocket: WebSocket, interval_s: float) -> None:
        self.timed_out = False
        self._websocket = websocket
        self._interval_s = interval_s
        self._loop = asyncio.get_running_loop()
        self.heard_s = self._loop.time()
        self._timer = self._loop.call_later(interval_s, self._check, None)

    def stop(self) -> None:
        self._timer.cancel()

    def _check(self, pinged_s: float | None) -> None:
        """Measure the silence, and then wait, ping or give up.

        ``pinged_s``: when a ping was just sent.
        """
        now_s, reply_s = self._loop.time(), self._interval_s / 2
        silent_s = now_s - self.heard_s
        due_s = self._interval_s - SLACK_S
        if silent_s >= due_s:
            sock = self._websocket.get_extra_info("socket")
            if sock is None or sock.fileno() < 0:
                return
            info = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _LAST_DATA_RECV.size)
            silent_s = _LAST_DATA_RECV.unpack(info)[0] / 1000

        # Relative to the ping, because this process may have been stopped since the reply came.
        if pinged_s is not None and silent_s > now_s - pinged_s + reply_s:
            self.timed_out = True
            _shut_down(self._websocket.get_extra_info("socket").fileno())
        elif silent_s < due_s:
            self._timer = self._loop.call_later(self._interval_s - silent_s, self._check, None)
        else:
            self._timer = self._loop.call_later(reply_s, self._check, now_s)
            run_eagerly(self._ping())

    async def _ping(self) -> None:
        with suppress(ConnectionError, aiohttp.ClientError):  # the reader reports the end
            await self._websocket.ping()


def _shut_down(descriptor: int) -> None:
    """Shut a socket down by its descriptor. uvloop's transport sockets have no ``shutdown``."""
    sock = socket.socket(fileno=descriptor)
    with suppress(OSError):  # already reset
        sock.shutdown(socket.SHUT_RDWR)
    sock.detach()
