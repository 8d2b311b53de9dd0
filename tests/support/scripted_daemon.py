"""A fake daemon whose replies the test scripts, with a real UNIX socket and file descriptors."""

from __future__ import annotations

import os
import shutil
import socket
import threading
from collections import Counter
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import msgspec

from swarmcache.engine.wire.directories import HEADER, Fallback, Message, Open, encode_frame
from swarmcache.engine.wire.local import (
    LOOK_UP_MAX,
    Answer,
    AnyRequest,
    Cached,
    CheckMounts,
    Detach,
    End,
    FellBack,
    Found,
    Get,
    GetTree,
    LookUp,
    NoteResults,
    Original,
    Release,
    decode_hello,
    decode_request,
    encode_answer,
)
from swarmcache.values.protocol_numbers import LOCAL_PROTOCOL

HELLO = b'{"op":"hello","protocol":%d}\n' % LOCAL_PROTOCOL  # for tests that use a plain socket
HANG_UP = b""  # as a reply: close the connection


@dataclass(frozen=True)
class Asked:
    """One request. ``content``: the bytes read from the file descriptor that it carried."""

    request: AnyRequest
    content: bytes
    connection: int

    @property
    def path(self) -> bytes:
        assert isinstance(self.request, Get)
        return self.request.path


AnswerFunction = Callable[[Asked], Iterable[Answer | bytes]]
SessionFunction = Callable[[Open], Iterable[Message]]


class ScriptedDaemon:
    """Listens in ``directory`` until ``close``, and records every request in ``asked``.

    ``fallbacks``: what clients have reported. ``session``: the messages for a directory.
    """

    def __init__(self, directory: Path, answer: AnswerFunction, name: str = "daemon.sock") -> None:
        self.path = directory / name
        self.asked: list[Asked] = []
        self.fallbacks: Counter[str] = Counter()
        self.connections = 0
        self.look_ups: list[LookUp] = []
        self.session: SessionFunction = lambda _: [Fallback("it is a directory")]
        self._answer = answer
        self._calls = set()  # the numbers that requests have carried
        self._open: list[socket.socket] = []
        self._threads: list[threading.Thread] = []
        self._listener = socket.socket(socket.AF_UNIX)
        self._listener.bind(bytes(self.path))
        self._listener.listen(100)
        self._start(self._accept)

    @property
    def open_connections(self) -> int:
        """The number of connections that neither side has closed."""
        return len(self._open)

    def close(self) -> None:
        """Act like a killed daemon: close all connections, but leave the socket file."""
        self._listener.shutdown(socket.SHUT_RDWR)
        self.hang_up()
        for thread in self._threads:
            thread.join(timeout=10)
            assert not thread.is_alive()
        self._listener.close()

    def hang_up(self) -> None:
        """Close all connections."""
        for connection in list(self._open):
            with suppress(OSError):  # the client has already disconnected
                connection.shutdown(socket.SHUT_RDWR)

    def __enter__(self) -> ScriptedDaemon:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _start(self, run: Callable[..., None], *arguments: object) -> None:
        thread = threading.Thread(target=run, args=arguments)
        self._threads.append(thread)
        thread.start()

    def _accept(self) -> None:
        while True:
            try:
                connection, _ = self._listener.accept()
            except OSError:  # shut down by close()
                return
            self.connections += 1
            self._open.append(connection)
            self._start(self._serve, connection, self.connections)

    def _serve(self, connection: socket.socket, number: int) -> None:
        buffer, descriptors = b"", list[int]()
        with connection:
            while True:
                try:
                    arrived, fds, _, _ = socket.recv_fds(connection, 65536, LOOK_UP_MAX)
                except OSError:
                    arrived, fds = b"", []
                descriptors += fds
                buffer += arrived
                if not arrived:
                    break
                *lines, buffer = buffer.split(b"\n")
                if not all(self._serve_line(connection, number, x, descriptors) for x in lines):
                    break
            self._open.remove(connection)
        for fd in descriptors:
            os.close(fd)

    def _serve_line(
        self, connection: socket.socket, number: int, line: bytes, descriptors: list[int]
    ) -> bool:
        if decode_hello(line).protocol == LOCAL_PROTOCOL:
            return True
        request = decode_request(line)
        if isinstance(request, NoteResults):
            with suppress(OSError):  # the client has disconnected
                connection.sendall(encode_answer(End()))
            return True
        if isinstance(request, CheckMounts | Detach):
            return True
        if isinstance(request, Get | LookUp):
            self._calls.add(request.call)
        if isinstance(request, Release) and request.hold in self._calls:
            return True
        if isinstance(request, FellBack):
            self.fallbacks.update(request.counts)
            return True
        if isinstance(request, LookUp):  # all misses, so the client requests each file singly
            for _ in range(request.count):
                os.close(descriptors.pop(0))
            self.look_ups.append(request)
            connection.sendall(encode_answer(Found([None] * request.count)))
            return True
        if isinstance(request, GetTree):
            os.close(descriptors.pop(0))
            connection.sendall(encode_answer(End()))
            self._serve_session(socket.socket(fileno=descriptors.pop(0)))
            return True
        content = b""
        if isinstance(request, Get):
            with open(descriptors.pop(0), "rb") as file:
                file.seek(0)  # the position is shared with the client and earlier requests
                content = file.read()
        asked = Asked(request, content, number)
        self.asked.append(asked)
        for answer in self._answer(asked):
            if answer == HANG_UP:
                return False
            try:
                connection.sendall(answer if isinstance(answer, bytes) else encode_answer(answer))
            except OSError:  # the client disconnected
                return False
        return True

    def _serve_session(self, session: socket.socket) -> None:
        session.setblocking(True)
        with session, suppress(OSError):  # the client disconnected
            size_bytes, _ = HEADER.unpack(session.recv(HEADER.size, socket.MSG_WAITALL))
            opened = msgspec.msgpack.decode(session.recv(size_bytes, socket.MSG_WAITALL), type=Open)
            for message in self.session(opened):
                session.sendall(encode_frame(message))


class EndingDaemons:
    """Successive daemons on one socket, each of which exits without reading its first request. Only
    connection number ``serving`` gets a reply."""

    def __init__(self, path: Path, serving: int = 0) -> None:
        self.path = bytes(path)
        self.connections = 0
        self._serving = serving
        self._listener = socket.socket(socket.AF_UNIX)
        self._listener.bind(self.path)
        self._listener.listen(100)
        self._thread = threading.Thread(target=self._run)

    def __enter__(self) -> EndingDaemons:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._listener.shutdown(socket.SHUT_RDWR)
        self._thread.join(timeout=10)
        self._listener.close()

    def _run(self) -> None:
        with suppress(OSError):  # shut down
            while True:
                connection, _ = self._listener.accept()
                with connection:
                    self.connections += 1
                    connection.recv(1, socket.MSG_PEEK)
                    if self.connections == self._serving:
                        connection.sendall(encode_answer(Original("the disk is full")))


def caching_in(cache: Path) -> AnswerFunction:
    """Reply as a daemon with this cache directory would."""

    def answer(asked: Asked) -> Iterable[Answer]:
        copy = os.fsencode(cache) + b"/user" + asked.path
        hit = os.path.exists(copy) and Path(os.fsdecode(copy)).read_bytes() == asked.content
        if not hit:
            os.makedirs(os.path.dirname(copy), exist_ok=True)
            beside = cache / f"beside-{threading.get_ident()}"  # renamed when complete
            beside.write_bytes(asked.content)
            if os.path.exists(asked.path):
                shutil.copystat(asked.path, beside)
            os.rename(beside, copy)
        size_bytes = 0 if hit else len(asked.content)
        return [Cached(copy, hit, from_peers_bytes=size_bytes)]

    return answer
