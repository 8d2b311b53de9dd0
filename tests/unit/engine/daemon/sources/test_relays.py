"""The daemon's end of a relay: it distrusts the claim, and survives whatever the client does."""

import os
import socket
import threading
from contextlib import closing, suppress
from pathlib import Path

import msgspec
import pytest

from swarmcache.engine.config import load
from swarmcache.engine.daemon.credentials import Credentials
from swarmcache.engine.daemon.sources import relayed
from swarmcache.engine.daemon.sources.examiner import SourceExaminer
from swarmcache.engine.daemon.sources.reader import SourceAccess
from swarmcache.engine.daemon.sources.relayed import claimed_object, claimed_prefix, source_for
from swarmcache.engine.wire.relay import (
    QUESTION,
    REASON_MAX_BYTES,
    Claim,
    ObjectVersion,
    bucket_path,
)
from swarmcache.errors import LeaseExpired, SourceChanged, SourceFailed, SourceUnreadable
from swarmcache.inputs.buckets.relays import open_relay

DATA = os.urandom(10_000)
PATH = bucket_path("store:9000", b"data", b"set/a")
VERSION = ObjectVersion(len(DATA), 10**18, 77)
ANN, BOB = 71001, 71002


@pytest.fixture
def relay(monkeypatch):
    """Makes a relay whose client is the given function, and closes it afterwards."""
    monkeypatch.setattr(relayed, "QUIET_S", 0.01)
    fds = []

    def make(read=None, path=PATH, version=VERSION):
        fds.append(open_relay(Claim(path, version), read))
        return fds[-1]

    yield make
    for fd in fds:
        os.close(fd)


def read_all(fd, lease_valid=lambda: True, progressed=lambda: True):
    buffer = memoryview(bytearray(1 << 16))
    source = source_for(fd, claimed_object(fd, ANN), None)
    SourceAccess(None, lease_valid, progressed).read(source, 0, len(DATA), buffer)
    return buffer[: len(DATA)]


def test_equal_claims_of_two_users_are_different_sources(relay):
    file, prefix = relay(), relay(version=None)

    assert claimed_object(file, ANN) == claimed_object(relay(), ANN)
    assert claimed_object(file, ANN).version_id != claimed_object(file, BOB).version_id
    assert claimed_prefix(prefix, ANN).key != claimed_prefix(prefix, BOB).key
    assert claimed_object(file, ANN).home == claimed_prefix(prefix, ANN).home == f"mounted-by-{ANN}"


def test_the_tag_alone_makes_another_version(relay):
    other = relay(version=ObjectVersion(VERSION.size_bytes, VERSION.mtime_ns, 78))

    assert claimed_object(other, ANN) != claimed_object(relay(), ANN)
    assert claimed_object(other, ANN).executable is False


def test_a_claim_may_have_the_longest_path_of_an_entry(relay):
    path = PATH.ljust(4095, b"a")

    assert claimed_object(relay(path=path), ANN).path == path
    with pytest.raises(SourceUnreadable):
        claimed_object(relay(path=path + b"a"), ANN)


def test_the_endpoint_is_the_file_server_and_the_user_is_the_caller(relay):
    file, prefix = relay(), relay(version=None)

    with closing(SourceExaminer(load({}, {}, Path("/dev/null")))) as examiner:
        found = examiner.examine(file, Credentials(ANN, ANN))
        assert (found.file_server, found.version.owner_uid) == ("s3://store:9000", ANN)
        assert examiner.examine_directory(prefix, BOB).source.uid == BOB
        assert examiner.file_server_of_directory(prefix) == "s3://store:9000"
        with pytest.raises(SourceUnreadable):
            examiner.examine(prefix)
        with pytest.raises(SourceUnreadable):
            examiner.examine_directory(file, ANN)
        with pytest.raises(SourceUnreadable, match="reserved"):
            examiner._storage_of(PATH, examiner._view())


@pytest.mark.parametrize(
    "path",
    [
        b"/nfs/home/anna/store/data/file",
        b"/swarmcache-s3x/store/data/a",
        b"/swarmcache-s3/store",
        b"/swarmcache-s3/store/data/../../../nfs/a",
        b"/swarmcache-s3/store/data//a",
        b"/swarmcache-s3/store/data/a\0",
        b"/swarmcache-s3/a store/data/a",
        b"/swarmcache-s3/\xff/data/a",
    ],
)
def test_a_claim_cannot_name_any_other_path(relay, path):
    with pytest.raises(SourceUnreadable):
        claimed_object(relay(path=path), ANN)


def test_a_whole_bucket_is_a_prefix(relay):
    path = bucket_path("store", b"data", b"")

    assert claimed_prefix(relay(path=path, version=None), ANN).root == b"/swarmcache-s3/store/data"


@pytest.mark.parametrize(
    ("kind", "packet"),
    [
        (socket.SOCK_SEQPACKET, None),
        (socket.SOCK_SEQPACKET, b"no msgpack"),
        (socket.SOCK_SEQPACKET, msgspec.msgpack.encode(Claim(PATH, ObjectVersion(-1, 0, 0)))),
        (socket.SOCK_STREAM, msgspec.msgpack.encode(Claim(PATH, VERSION))),
    ],
)
def test_a_socket_without_a_valid_claim_is_refused_without_a_wait(kind, packet):
    ours, theirs = socket.socketpair(type=kind)
    with ours, theirs, pytest.raises(SourceUnreadable):
        if packet:
            ours.send(packet)
        claimed_object(theirs.fileno(), ANN)


def test_after_a_short_answer_the_daemon_asks_for_the_rest(relay):
    questions = []

    def read(offset, size, _):
        questions.append((offset, size))
        yield DATA[offset : offset + 6000]
        raise SourceUnreadable("cut")

    assert read_all(relay(read)) == DATA
    assert questions == [(0, 10_000), (6000, 4000)]


def test_a_silent_read_ends_with_its_lease_and_the_client_stops_asking(relay):
    has_asked, has_stopped = threading.Event(), threading.Event()

    def read(_offset, _size, on_wait):
        has_asked.set()
        try:
            while not has_stopped.wait(0.01):
                on_wait("throttled")
        finally:
            has_stopped.set()

    with pytest.raises(LeaseExpired):
        read_all(relay(read), lease_valid=lambda: not has_asked.is_set())
    assert has_stopped.wait(30)


def test_bytes_beyond_the_question_are_ignored(relay):
    fd = relay(lambda *_: iter([DATA * 10]))
    buffer = memoryview(bytearray(1 << 16))

    access = SourceAccess(None, lambda: True, lambda: True)

    assert source_for(fd, claimed_object(fd, ANN), None).read_into(buffer, 0, access) == len(DATA)
    assert not any(buffer[len(DATA) :])


def test_an_answer_without_data_fails(relay):
    with pytest.raises(SourceFailed):
        read_all(relay(lambda *_: iter([])))


@pytest.mark.parametrize(
    ("raised", "expected"), [(SourceChanged, SourceChanged), (SourceUnreadable, SourceFailed)]
)
def test_a_reason_is_short_and_printable(relay, raised, expected):
    def read(*_):
        raise raised("one\nline" + "." * 10_000)
        yield

    with pytest.raises(expected, match=r"^oneline\.+$") as error:
        read_all(relay(read))
    assert len(str(error.value)) <= REASON_MAX_BYTES


def test_a_client_that_waits_for_its_endpoint_is_awaited_and_each_part_is_progress(relay):
    may_go_on, parts = threading.Event(), []

    def read(*_):
        yield DATA[:100]
        may_go_on.wait(30)
        yield DATA[100:]

    def progressed():
        parts.append(True)
        if len(parts) == 1:
            threading.Timer(0.05, may_go_on.set).start()
        return True

    assert read_all(relay(read), progressed=progressed) == DATA
    assert len(parts) == 2


def test_the_end_of_the_lease_stops_the_client_amid_a_read(relay):
    has_stopped, leases = threading.Event(), iter([True, False])

    def read(offset, size, on_wait):
        yield DATA[:100]
        with suppress(OSError):
            while not has_stopped.wait(0.005):
                on_wait("503")
        has_stopped.set()

    with pytest.raises(LeaseExpired):
        read_all(relay(read), lease_valid=lambda: next(leases))
    assert has_stopped.wait(30)


def test_a_client_that_has_left_fails_the_read(relay):
    with pytest.raises(SourceFailed, match="has left"):
        read_all(relay(None))


def test_a_client_that_is_stopped_fails_the_read(monkeypatch):
    monkeypatch.setattr(relayed, "QUIET_S", 0.01)
    monkeypatch.setattr(relayed, "UNRESPONSIVE_S", 0.01)
    ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
    ours.send(msgspec.msgpack.encode(Claim(PATH, VERSION)))

    with ours, theirs:
        with pytest.raises(SourceFailed, match="is stopped"):
            read_all(theirs.fileno())
        theirs.shutdown(socket.SHUT_WR)
        questions = list(iter(lambda: ours.recv(QUESTION.size), b""))

    assert questions == [QUESTION.pack(0, len(DATA)), QUESTION.pack(0, 0)]
