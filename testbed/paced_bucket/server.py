"""The server. It runs in the calling process, with a thread for each connection."""

from __future__ import annotations

import hashlib
import math
import re
import threading
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qsl, unquote, urlsplit

from testbed import no_cloud
from testbed.paced_bucket.objects import BUCKET, PIECE_MAX_BYTES, Objects, content

REGION = "us-east-1"
PAGE_KEYS_MAX = 1000  # as in S3
_MODIFIED_HEADER, _MODIFIED_XML = "Mon, 01 Jan 2024 00:00:00 GMT", "2024-01-01T00:00:00.000Z"


@dataclass(frozen=True, slots=True)
class Pace:
    """The delay of each answer, and the rate of each connection."""

    first_byte_s: float
    bytes_per_s: float

    def slowed(self, factor: int) -> Pace:
        """The real pace at which clients in dilated time see this one."""
        return Pace(self.first_byte_s * factor, self.bytes_per_s / factor)


UNLIMITED = Pace(0, math.inf)


class Traffic:
    """The server's counts. ``sent_bytes`` is for objects alone, without listings. Thread-safe."""

    def __init__(self) -> None:
        self.sent_bytes = 0
        self.in_flight_max = 0
        self._in_flight = 0
        self._lock = threading.Lock()

    @contextmanager
    def request(self) -> Iterator[None]:
        """Count a request as in flight during the block."""
        with self._lock:
            self._in_flight += 1
            self.in_flight_max = max(self.in_flight_max, self._in_flight)
        try:
            yield
        finally:
            with self._lock:
                self._in_flight -= 1

    def add_sent(self, size_bytes: int) -> None:
        with self._lock:
            self.sent_bytes += size_bytes


class PacedBucket(ThreadingHTTPServer):
    """A context manager that serves these objects on a free port."""

    request_queue_size = 4096  # a client may open hundreds of connections at once

    def __init__(self, contents: Iterable[Objects], pace: Pace) -> None:
        super().__init__(("127.0.0.1", 0), _Connection)
        self.sizes = {key: each.object_bytes for each in contents for key in each.list_keys()}
        self.pace = pace
        self.traffic = Traffic()

    def __enter__(self) -> PacedBucket:
        threading.Thread(target=self.serve_forever, args=[0.05], daemon=True).start()
        return self

    def __exit__(self, *_: object) -> None:
        self.shutdown()
        self.server_close()

    def environ(self) -> dict[str, str]:
        """The S3 settings of a client."""
        endpoint = f"http://127.0.0.1:{self.server_port}"
        return no_cloud.variables(endpoint) | {"AWS_REGION": REGION}


class _Connection(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    server: PacedBucket

    def handle(self) -> None:
        with suppress(ConnectionError):  # a client may abandon a request
            super().handle()

    def log_message(self, *_: object) -> None:
        """Log nothing."""

    def do_GET(self) -> None:
        url = urlsplit(self.path)
        key = unquote(url.path).removeprefix(f"/{BUCKET}").removeprefix("/")

        with self.server.traffic.request():
            time.sleep(self.server.pace.first_byte_s)
            if not key:
                self._send_page(dict(parse_qsl(url.query)))
            elif key in self.server.sizes:
                self._send_object(key, self.server.sizes[key])
            else:
                self._send_xml(HTTPStatus.NOT_FOUND, "<Error><Code>NoSuchKey</Code></Error>")

    do_HEAD = do_GET

    def _send_page(self, query: dict[str, str]) -> None:
        """Answer ListObjectsV2. It ignores a delimiter, since no prefix has another below it."""
        prefix = query.get("prefix", "")
        after = query.get("continuation-token") or query.get("start-after", "")
        keys = sorted(key for key in self.server.sizes if key.startswith(prefix) and key > after)
        page = keys[: min(PAGE_KEYS_MAX, int(query.get("max-keys", PAGE_KEYS_MAX)))]

        is_truncated = len(page) < len(keys)
        fields = _elements(
            Name=BUCKET, Prefix=prefix, KeyCount=len(page), IsTruncated=str(is_truncated).lower()
        )
        if is_truncated:
            fields += _elements(NextContinuationToken=page[-1])

        entries = "".join(_entry(key, self.server.sizes[key]) for key in page)
        self._send_xml(HTTPStatus.OK, _elements(ListBucketResult=fields + entries))

    def _send_xml(self, status: HTTPStatus, document: str) -> None:
        body = document.encode()
        self._send_head(status, len(body), {"Content-Type": "application/xml"})
        if self.command == "GET":
            self.wfile.write(body)

    def _send_object(self, key: str, size_bytes: int) -> None:
        headers = {"ETag": _etag(key), "Last-Modified": _MODIFIED_HEADER, "Accept-Ranges": "bytes"}
        status, start, end = HTTPStatus.OK, 0, size_bytes
        if wanted := re.fullmatch(r"bytes=(\d+)-(\d*)", self.headers.get("Range", "")):
            status = HTTPStatus.PARTIAL_CONTENT
            start, end = int(wanted[1]), min(int(wanted[2] or size_bytes) + 1, size_bytes)
            headers["Content-Range"] = f"bytes {start}-{end - 1}/{size_bytes}"

        self._send_head(status, end - start, headers)
        if self.command == "GET":
            self._send_paced(key, start, end)

    def _send_head(self, status: HTTPStatus, length_bytes: int, headers: dict[str, str]) -> None:
        self.send_response(status)
        self.send_header("Content-Length", str(length_bytes))
        for name, value in headers.items():
            self.send_header(name, value)
        self.end_headers()

    def _send_paced(self, key: str, start: int, end: int) -> None:
        """Send each piece when its last byte is due."""
        due_s = time.monotonic()
        for offset_bytes in range(start, end, PIECE_MAX_BYTES):
            piece = content(key, offset_bytes, min(PIECE_MAX_BYTES, end - offset_bytes))

            # A client that has paused does not get the missed pieces in a burst.
            now_s = time.monotonic()
            due_s = max(now_s, due_s + len(piece) / self.server.pace.bytes_per_s)
            time.sleep(due_s - now_s)

            self.server.traffic.add_sent(len(piece))
            self.wfile.write(piece)


def _entry(key: str, size_bytes: int) -> str:
    fields = _elements(Key=key, LastModified=_MODIFIED_XML, ETag=_etag(key), Size=size_bytes)
    return _elements(Contents=fields + _elements(StorageClass="STANDARD"))


def _elements(**texts: object) -> str:
    return "".join(f"<{name}>{text}</{name}>" for name, text in texts.items())


def _etag(key: str) -> str:
    """Like that of an upload in parts, which no client takes for the MD5 of the content."""
    return f'"{hashlib.sha256(key.encode()).hexdigest()[:32]}-2"'
