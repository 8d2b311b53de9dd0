"""Serves the dashboard's static files, and the document that the page polls.

Viewers are unauthenticated and share the event loop with the leases, so their total cost is
bounded. All get the same document, which is encoded and compressed once and kept for longer the
more it cost to build. Replies are paced, so that more viewers see fewer updates each.
"""

from __future__ import annotations

import asyncio
import gzip
import math
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from importlib.resources import files
from pathlib import PurePath

import msgspec
from aiohttp import web
from aiohttp.typedefs import Handler

from swarmcache.engine.logic.tracker.view import TrackerView
from swarmcache.system.clock import now_s
from swarmcache.system.service.event_loop import BackgroundTasks
from swarmcache.system.version import software_version
from swarmcache.tools.logic.overview import Overview

RECORD_S = 1.0
# The page polls once a second, and should get a new document each time.
KEPT_MIN_S = 0.9
BUILD_CORES_MAX = 0.02
# Sending costs 1 to 2 % of a core at either limit.
REPLIES_PER_S_MAX = 15
SENT_BYTES_PER_S_MAX = 2 << 20
# A viewer that would wait longer for a reply gets status 503. The page's timeout is twice this.
WAIT_MAX_S = 4.0
RETRY_AFTER_S = 15

CONTENT_TYPES = {
    ".css": "text/css",
    ".html": "text/html",
    ".js": "text/javascript",
    ".svg": "image/svg+xml",
}
HEADERS = {
    # With trusted types the browser refuses every assignment of a string to ``innerHTML``.
    "Content-Security-Policy": (
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self';"
        " connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none';"
        " require-trusted-types-for 'script'"
    ),
    "Cache-Control": "no-store",
    "Referrer-Policy": "no-referrer",
    "X-Content-Type-Options": "nosniff",
}


class SharedDocument:
    """The document for all viewers. ``build`` returns it as JSON."""

    def __init__(self, build: Callable[[], bytes]) -> None:
        self._build = build
        self._plain = self._compressed = b""
        self._expires_s = -math.inf
        self._next_reply_s = -math.inf

    async def serve(self, request: web.Request) -> web.Response:
        compress = "gzip" in request.headers.get("Accept-Encoding", "")
        if not await self._wait_to_reply(len(self._compressed if compress else self._plain)):
            response = _response(b"too many viewers\n", "text/plain", status=503)
            response.headers["Retry-After"] = str(RETRY_AFTER_S)
            return response
        if now_s() >= self._expires_s:
            self._rebuild()
        response = _response(self._compressed if compress else self._plain, "application/json")
        if compress:
            response.headers["Content-Encoding"] = "gzip"
        return response

    async def _wait_to_reply(self, size_bytes: int) -> bool:
        """Sleep until the rate limits allow a reply. Returns False at once if that is too long."""
        reply_s = max(self._next_reply_s, now_s())
        if reply_s > now_s() + WAIT_MAX_S:
            return False
        self._next_reply_s = reply_s + max(1 / REPLIES_PER_S_MAX, size_bytes / SENT_BYTES_PER_S_MAX)
        await asyncio.sleep(reply_s - now_s())
        return True

    def _rebuild(self) -> None:
        began_cpu_s = time.thread_time()
        self._plain = self._build()
        self._compressed = gzip.compress(self._plain, compresslevel=1)
        cpu_s = time.thread_time() - began_cpu_s
        self._expires_s = now_s() + max(KEPT_MIN_S, cpu_s / BUILD_CORES_MAX)


@asynccontextmanager
async def dashboard_routes(
    cluster: str, view: Callable[[], TrackerView], *, show_paths: bool = False
) -> AsyncIterator[list[web.RouteDef]]:
    """Yield the dashboard's routes, and record the tracker's history until the end of the block.

    ``show_paths``: the setting ``tracker.show_site_paths``.
    """
    wall_offset_s = time.time() - now_s()
    overview = Overview(
        cluster, software_version(), view(), wall_offset_s, now_s(), show_paths=show_paths
    )
    document = SharedDocument(lambda: msgspec.json.encode(overview.describe(view(), now_s())))

    async def record() -> None:
        while True:
            await asyncio.sleep(RECORD_S)
            overview.record(view(), now_s())

    tasks = BackgroundTasks("dashboard")
    tasks.spawn(record())
    try:
        yield [web.get("/dashboard.json", document.serve), *_static_routes()]
    finally:
        await tasks.end()


def _static_routes() -> list[web.RouteDef]:
    """A route for each file in ``static/``.

    The files are read now: the event loop must not wait for a disk, and after an upgrade of the
    package they would no longer match this process.
    """

    def handler(body: bytes, content_type: str) -> Handler:
        async def handle(_: web.Request) -> web.Response:
            return _response(body, content_type)

        return handle

    return [
        web.get(f"/{file.name}".removesuffix("index.html"), handler(file.read_bytes(), kind))
        for file in (files("swarmcache.tools.dashboard") / "static").iterdir()
        if (kind := CONTENT_TYPES.get(PurePath(file.name).suffix))
    ]


def _response(body: bytes, content_type: str, status: int = 200) -> web.Response:
    response = web.Response(
        body=body, status=status, content_type=content_type, charset="utf-8", headers=HEADERS
    )
    response.force_close()  # unauthenticated connections must not stay open
    return response
