"""A real daemon survives whatever a client sends in the session of a directory."""

import os
import socket
from contextlib import suppress
from types import SimpleNamespace

import msgspec
import pytest
from hypothesis import given, seed, settings
from hypothesis import strategies as st

from swarmcache import Client
from swarmcache.engine.wire.directories import (
    FROM_CLIENT_MAX_BYTES,
    HEADER,
    Alive,
    Done,
    Fallback,
    FromDaemon,
    InboxMade,
    Open,
    ReadPack,
    Reply,
    Scan,
    Tick,
    encode_frame,
)
from swarmcache.engine.wire.snapshot import MAGIC, Entry, Kind, encode_segment
from swarmcache.system.clock import now_s
from testbed.box import wait_until
from tests.support.local_daemons import LocalDaemons
from tests.support.scripted_daemon import HELLO
from tests.support.trees import contents, put

pytestmark = pytest.mark.slow

PATIENCE_S = 20.0


def frame(message, payload=b""):
    return encode_frame(message, len(payload)) + payload


def raw(value, payload=b""):
    encoded = value if isinstance(value, bytes) else msgspec.msgpack.encode(value)
    return HEADER.pack(len(encoded), len(payload)) + encoded + payload


def snapshot(entries):
    segment = encode_segment(entries)
    return MAGIC + len(segment).to_bytes(4, "little") + segment


scalars = st.one_of(
    st.none(),
    st.booleans(),
    st.integers(-(2**63), 2**64 - 1),
    st.floats(),
    st.text(max_size=4),
    st.binary(max_size=40),
)
values = scalars | st.lists(scalars, max_size=2)


def altered(message):
    """The message with other values in up to two of its fields."""
    plain = msgspec.msgpack.decode(msgspec.msgpack.encode(message))
    changes = st.dictionaries(st.sampled_from(message.__struct_fields__), values, max_size=2)
    return changes.map(lambda each: raw(plain | each))


sizes = st.sampled_from([0, 1, FROM_CLIENT_MAX_BYTES + 1, 2**32 - 1])
junk = st.one_of(
    st.binary(max_size=20),
    st.builds(HEADER.pack, sizes, sizes),
    st.builds(raw, st.binary(max_size=20) | values, st.binary(max_size=4)),
    st.builds(encode_frame, st.builds(Reply, st.integers(0, 2)), sizes),
    st.just(raw(b"\x82\xa4type\xa5Alive\xa1x" + b"\x91" * 60_000 + b"\xc0")),  # deeply nested
    *map(altered, (Open(0.0, 0.0), Alive(0.0), Reply(0), Reply(1, "error", changed=True))),
)
names = st.sampled_from([b"a", b"a/b", b"", b"..", b"../out", b"/out", b"a\0", b"x" * 300])
entries = st.builds(Entry, names, st.sampled_from(Kind), st.integers(0, 4), target=names)
snapshots = st.one_of(
    st.lists(entries, max_size=3).map(snapshot),
    st.binary(max_size=12).map(MAGIC.__add__),
    st.binary(max_size=12),
)


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    top = tmp_path_factory.mktemp("frames")
    with LocalDaemons(top) as daemons:
        daemons.start_tracker()
        server = daemons.start_daemon()
        with Client(server.socket) as client:
            yield SimpleNamespace(top=top, server=server, client=client)


class Session:
    """The client's end, which it closes for sending in the end."""

    def __init__(self, node, directory):
        self._socket, theirs = socket.socketpair()
        self._socket.settimeout(PATIENCE_S)
        self._stream = self._socket.makefile("rb")
        fd = os.open(directory, os.O_RDONLY)
        with theirs, socket.socket(socket.AF_UNIX) as connection:
            connection.connect(os.fspath(node.server.socket))
            connection.sendall(HELLO)
            socket.send_fds(connection, [b'{"op":"get_tree"}\n'], [fd, theirs.fileno()])
            os.close(fd)
            assert b"end" in connection.recv(100)

    def send(self, data):
        with suppress(ConnectionError):
            self._socket.sendall(data)

    def receive(self):
        """The next task or final message; None when the daemon has closed the session."""
        with suppress(ConnectionError):
            while header := self._stream.read(HEADER.size):
                message_bytes, payload_bytes = HEADER.unpack(header)
                message = msgspec.msgpack.decode(self._stream.read(message_bytes), type=FromDaemon)
                self._stream.read(payload_bytes)
                if not isinstance(message, Tick | InboxMade):
                    return message
        return None

    def end(self):
        """Return the remaining messages. Raises TimeoutError unless the daemon closes too."""
        with self._socket, self._stream:
            self._socket.shutdown(socket.SHUT_WR)
            return list(iter(self.receive, None))


def open_sockets(node):
    fds = f"/proc/{node.server.process.pid}/fd"
    with suppress(FileNotFoundError):
        return sum(os.readlink(f"{fds}/{fd}").startswith("socket:") for fd in os.listdir(fds))
    return open_sockets(node)


def test_malformed_frames_end_only_their_own_session(node):
    tree = put(node.top / "tree" / "a", b"honest").parent
    node.client.status()
    sockets = open_sockets(node)

    def check(messages):
        reasons = [each.reason for each in messages if isinstance(each, Fallback)]
        assert not any("internal error" in each for each in reasons), reasons

    @seed(0)
    @settings(max_examples=100, database=None)
    @given(st.integers(0, 2), st.lists(junk, min_size=1, max_size=2), st.integers(0, 2**40))
    def junk_at_any_step(steps, frames, mtime_ns):
        session = Session(node, tree)
        if steps > 0:
            session.send(frame(Open(now_s(), 0.0)))
            task = session.receive()
            assert isinstance(task, Scan)
        if steps > 1:
            session.send(frame(Reply(task.task), snapshot([Entry(b"a", Kind.FILE, 4, mtime_ns)])))
            assert isinstance(session.receive(), ReadPack | Done)
        session.send(b"".join(frames))
        check(session.end())

    @seed(0)
    @settings(max_examples=40, database=None)
    @given(snapshots)
    def any_snapshot(data):
        session = Session(node, tree)
        session.send(frame(Open(now_s(), 0.0)))
        session.send(frame(Reply(session.receive().task), data))
        check([session.receive(), *session.end()])

    junk_at_any_step()
    any_snapshot()

    assert contents(node.client.get(tree, strict=True)) == {"a": b"honest"}
    assert "Traceback" not in node.server.said()
    assert not list(node.top.rglob("out"))
    wait_until(lambda: open_sockets(node) <= sockets + 1, PATIENCE_S, "closed sessions")

    def slots_are_free():
        servers = node.client.status()["cluster"]["file_servers"]
        return not any(each["slots_used"] for each in servers)

    # A slot outlasts its session until the client's last grant has ended and the tracker is told.
    wait_until(slots_are_free, PATIENCE_S, "free slots")
