"""An S3 server with one bucket, on loopback and in the test's process.

    with MockBucket({"set/a": b"content"}) as bucket:
        bucket.hook = lambda request: Refuse(503, "SlowDown") if request.range else None
        subprocess.run(["swarmcache", "get", bucket.url("set/a")], env=bucket.environ())
        assert bucket.bytes_sent() == 0

It answers HeadBucket, ListObjectsV2, HeadObject and GetObject in path style. It takes the access
key ID from a request's signature, and does not check the signature itself.
"""

import hashlib
import re
import socket
import ssl
import tempfile
import threading
import time
from contextlib import suppress
from dataclasses import dataclass, field
from email.utils import formatdate
from http.server import BaseHTTPRequestHandler
from socketserver import ThreadingTCPServer
from urllib.parse import parse_qsl, quote_plus, unquote, urlsplit
from xml.sax.saxutils import escape

import trustme

from testbed import no_cloud

_POLL_S = 0.01


@dataclass
class Request:
    """What a client has asked for. `status` and `bytes_sent` are set before it gets them."""

    method: str  # "GET", "HEAD" or "LIST"
    key: str  # the prefix of a LIST; empty in a HEAD of the bucket
    range: str | None  # such as "bytes=0-99"
    access_key: str | None  # None if the request is not signed
    token: str | None
    status: int | None = None
    bytes_sent: int = 0  # of an object's content


@dataclass
class Refuse:
    """Reply with this error. Its body quotes the request's session token, as that of S3 can."""

    status: int
    code: str


@dataclass
class Drop:
    """Close the connection without a reply."""


@dataclass
class Cut:
    """Close the connection after so many bytes of the body."""

    after_bytes: int


@dataclass
class Pause:
    """Send the headers and so many bytes of the body, and the rest once the event is set."""

    until: threading.Event
    after_bytes: int = 0


class MockBucket:
    """The server, as a context manager. A test may change these attributes at any time:

    `hook` is called with each `Request` before it is answered, in the connection's thread. It may
    change objects or block, and returns a `Refuse`, `Drop`, `Cut`, `Pause` or None. `access_keys`
    is the set of the access key IDs that are accepted, or None for all. Unsigned requests are
    accepted below `public_prefix`: "" makes everything public, and None nothing. `page_size` is the
    most keys in one page of a listing. `requests` is the list of all requests so far.
    """

    def __init__(self, objects=None, name="data"):
        self.name = name
        self.hook = lambda request: None
        self.access_keys = None
        self.public_prefix = None
        self.page_size = 1000
        self.region = "us-east-1"
        self.requests = []
        self.tls = None
        self._objects = {}
        self._port = 0
        self._server = None
        for key, content in (objects or {}).items():
            self.put(key, content)

    def __enter__(self):
        self._state = tempfile.TemporaryDirectory(prefix="swarmcache-state-")
        self.start()
        return self

    def __exit__(self, *_):
        with self._state:
            self.stop()

    @property
    def endpoint(self):
        return f"{'https' if self.tls else 'http'}://127.0.0.1:{self._port}"

    def url(self, key=""):
        return f"s3://{self.name}/{key}"

    def environ(self):
        """All S3 settings of a client of this server, with made-up keys.

        The record of who owns the bucket's name ends with the server, whose port may be used again.
        """
        return no_cloud.variables(self.endpoint) | {"XDG_STATE_HOME": self._state.name}

    def put(self, key, content, modified_s=None):
        """Create or replace an object. Its time has whole seconds, and is by default now."""
        etag = f'"{hashlib.md5(content, usedforsecurity=False).hexdigest()}"'
        modified_s = time.time() if modified_s is None else modified_s
        self._objects[key] = _Object(content, etag, int(modified_s))

    def delete(self, key):
        del self._objects[key]

    def bytes_sent(self):
        """The bytes of objects that `requests` have got."""
        return sum(request.bytes_sent for request in self.requests)

    def serve_tls(self, directory):
        """From now on serve HTTPS, under an authority whose file is ``authority.pem`` there."""
        authority = trustme.CA()
        authority.cert_pem.write_to_path(directory / "authority.pem")
        self.tls = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
        authority.issue_cert("127.0.0.1").configure_cert(self.tls)

    def start(self):
        """Serve, on the same port as before a `stop`."""
        self._server = _Server(self, self._port)
        self._port = self._server.server_address[1]

    def stop(self):
        """Close all connections and refuse new ones. Raises the first exception of the hook."""
        server, self._server = self._server, None
        if server is not None:
            server.stop()

    def _answer(self, request, bucket, query, if_match):
        if bucket != self.name:
            return _error(request, 404, "NoSuchBucket")
        if refusal := self._refusal(request):
            return _error(request, 403, refusal)
        if request.method == "LIST":
            return self._list(request.key, query)
        if not request.key:
            return _Reply(200)

        found = self._objects.get(request.key)
        if found is None:
            return _error(request, 404, "NoSuchKey")
        if if_match is not None and if_match.strip('"') not in ("*", found.etag.strip('"')):
            return _error(request, 412, "PreconditionFailed")
        return _content(request, found)

    def _refusal(self, request):
        if request.access_key is None:
            is_public = self.public_prefix is not None and request.key.startswith(
                self.public_prefix
            )
            return None if is_public else "AccessDenied"
        is_known = self.access_keys is None or request.access_key in self.access_keys
        return None if is_known else "InvalidAccessKeyId"

    def _list(self, prefix, query):
        objects = self._objects.copy()
        after = bytes.fromhex(query.get("continuation-token", "")).decode()
        after = after or query.get("start-after", "")
        keys = sorted(key for key in objects if key.startswith(prefix) and key > after)
        page = keys[: min(self.page_size, int(query.get("max-keys", 1000)))]
        is_truncated = 0 < len(page) < len(keys)
        is_encoded = query.get("encoding-type") == "url"

        def spelled(key):
            return quote_plus(key, safe="/") if is_encoded else key

        text = _elements(Name=self.name, Prefix=spelled(prefix), KeyCount=len(page))
        text += _elements(IsTruncated="true" if is_truncated else "false")
        if is_encoded:
            text += _elements(EncodingType="url")
        if is_truncated:
            text += _elements(NextContinuationToken=page[-1].encode().hex())
        for key in page:
            each = objects[key]
            when = time.strftime("%Y-%m-%dT%H:%M:%S.000Z", time.gmtime(each.modified_s))
            entry = _elements(
                Key=spelled(key), LastModified=when, ETag=each.etag, Size=len(each.content)
            )
            text += f"<Contents>{entry}</Contents>"
        return _Reply(200, f"<ListBucketResult>{text}</ListBucketResult>".encode())


@dataclass
class _Object:
    content: bytes
    etag: str
    modified_s: int


@dataclass
class _Reply:
    status: int
    body: bytes | memoryview = b""
    headers: dict = field(default_factory=dict)


def _elements(**values):
    return "".join(f"<{name}>{escape(str(value))}</{name}>" for name, value in values.items())


def _error(request, status, code):
    text = _elements(Code=code, Message="The mock refuses this.", Token=request.token or "")
    return _Reply(status, f"<Error>{text}</Error>".encode())


def _content(request, found):
    headers = {"ETag": found.etag, "Last-Modified": formatdate(found.modified_s, usegmt=True)}
    if request.range is None:
        return _Reply(200, found.content, headers)

    size = len(found.content)
    first, last = request.range.removeprefix("bytes=").split("-")
    start = int(first) if first else max(size - int(last), 0)
    end = min(int(last) + 1, size) if first and last else size
    if start >= end:
        return _error(request, 416, "InvalidRange")

    headers["Content-Range"] = f"bytes {start}-{end - 1}/{size}"
    return _Reply(206, memoryview(found.content)[start:end], headers)


class _Server(ThreadingTCPServer):
    allow_reuse_address = True
    daemon_threads = True
    request_queue_size = 256

    def __init__(self, bucket, port):
        super().__init__(("127.0.0.1", port), _Handler)
        self.bucket = bucket
        self.is_stopped = False
        self.errors = []
        self._connections = set()
        threading.Thread(target=self.serve_forever, args=[_POLL_S], daemon=True).start()

    def get_request(self):
        connection, address = super().get_request()
        if self.bucket.tls:
            connection = self.bucket.tls.wrap_socket(connection, server_side=True)
        return connection, address

    def process_request(self, connection, address):
        self._connections.add(connection)
        super().process_request(connection, address)

    def close_request(self, connection):
        self._connections.discard(connection)
        super().close_request(connection)

    def stop(self):
        self.shutdown()
        self.is_stopped = True
        # A forked child of the test may hold the sockets open, so closing them is not enough.
        for each in (self.socket, *self._connections.copy()):
            with suppress(OSError):
                each.shutdown(socket.SHUT_RDWR)
        self.server_close()
        if self.errors:
            raise self.errors[0]


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def log_message(self, *_):
        pass

    def handle(self):
        try:
            super().handle()
        except (ConnectionError, ssl.SSLError):
            pass
        except Exception as error:
            self.server.errors.append(error)

    def do_GET(self):
        bucket = self.server.bucket
        path, _, query_text = self.path.partition("?")
        name, _, key = unquote(urlsplit(path).path[1:]).partition("/")
        query = dict(parse_qsl(query_text))
        request = self._request(key, query)
        bucket.requests.append(request)

        fault = bucket.hook(request)
        if isinstance(fault, Drop):
            self.close_connection = True
        elif isinstance(fault, Refuse):
            self._send(request, _error(request, fault.status, fault.code), None)
        else:
            reply = bucket._answer(request, name, query, self.headers["If-Match"])
            self._send(request, reply, fault)

    def do_HEAD(self):
        self.do_GET()

    def _request(self, key, query):
        is_listing = self.command == "GET" and not key
        signed = re.search("Credential=([^/]*)/", self.headers.get("Authorization", ""))
        return Request(
            method="LIST" if is_listing else self.command,
            key=query.get("prefix", "") if is_listing else key,
            range=self.headers["Range"],
            access_key=signed[1] if signed else None,
            token=self.headers["X-Amz-Security-Token"],
        )

    def _send(self, request, reply, fault):
        request.status = reply.status
        self.send_response(reply.status)
        general = {
            "Content-Length": len(reply.body),
            "x-amz-bucket-region": self.server.bucket.region,
        }
        for name, value in (general | reply.headers).items():
            self.send_header(name, value)
        self.end_headers()

        body = b"" if self.command == "HEAD" else reply.body
        split = len(body) if fault is None else fault.after_bytes
        self._write(request, body[:split])
        if isinstance(fault, Cut):
            self.close_connection = True
            return

        while isinstance(fault, Pause) and not fault.until.wait(_POLL_S):
            if self.server.is_stopped:
                return
        self._write(request, body[split:])

    def _write(self, request, part):
        if request.method == "GET" and request.status < 300:
            request.bytes_sent += len(part)
        if part:
            self.wfile.write(part)
