"""The client's end of a relay."""

import os
import resource
import socket
import stat
import threading
from contextlib import suppress

import pytest

from swarmcache.engine.wire.relay import FINE, QUESTION, Claim, ObjectVersion, bucket_path
from swarmcache.inputs.buckets import relays
from swarmcache.inputs.buckets.relays import open_relay
from swarmcache.system import procfs

CLAIM = Claim(bucket_path("store", b"data", b"a"), ObjectVersion(2, 0, 0))


def open_sockets():
    """The inode numbers of this process's sockets."""
    found = set()
    for name in os.listdir("/proc/self/fd"):
        with suppress(OSError):
            status = os.fstat(int(name))
            if stat.S_ISSOCK(status.st_mode):
                found.add(status.st_ino)
    return found


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_a_forked_child_keeps_no_socket_of_a_running_read():
    may_end = threading.Event()

    def read(*_):
        yield memoryview(b"a")
        may_end.wait()
        yield memoryview(b"b")

    answer, for_client = socket.socketpair()
    answer_inode = os.fstat(for_client.fileno()).st_ino
    with answer, socket.socket(fileno=open_relay(CLAIM, read)) as relay:
        with for_client:
            socket.send_fds(relay, [QUESTION.pack(0, 2)], [for_client.fileno()])
        assert answer.recv(2, socket.MSG_WAITALL) == FINE + b"a"
        assert answer_inode in open_sockets()

        child = os.fork()
        if child == 0:
            os._exit(answer_inode in open_sockets())
        may_end.set()

        assert os.waitpid(child, 0)[1] == 0  # or the daemon would miss the parent's exit
        assert answer.recv(2, socket.MSG_WAITALL) == b"b"


@pytest.mark.parametrize(
    ("memory_gib", "limited", "count"),
    [
        (8, {}, 16),
        (2, {}, 0),
        (8, {resource.RLIMIT_NOFILE: 1024, resource.RLIMIT_NPROC: 1024}, 16),
        (8, {resource.RLIMIT_NOFILE: 256}, 0),
        (8, {resource.RLIMIT_NPROC: 256}, 0),
        (8, {resource.RLIMIT_AS: 8 << 30}, 0),
        (8, {resource.RLIMIT_DATA: 8 << 30}, 0),
    ],
)
def test_a_process_with_tight_limits_affords_none(monkeypatch, memory_gib, limited, count):
    unlimited = resource.RLIM_INFINITY
    monkeypatch.setattr(relays, "is_own_process", lambda: True)
    monkeypatch.setattr(relays, "_memory_bytes", lambda: memory_gib << 30)
    monkeypatch.setattr(
        resource, "getrlimit", lambda kind: (limited.get(kind, unlimited), unlimited)
    )

    assert relays.affordable_requests() == count
    monkeypatch.setattr(relays, "is_own_process", lambda: False)
    assert relays.affordable_requests() == 0


def test_a_limit_that_no_cgroup_shows_counts_too(monkeypatch):
    monkeypatch.setattr(procfs, "_declared_limits", [])

    procfs.declare_memory_limit(1 << 20)

    assert procfs.memory_limit_bytes() == 1 << 20


@pytest.mark.parametrize(
    ("requests", "hard", "count", "soft"),
    [(48, 4096, 264, 1312), (48, 1024, 192, 1024), (8, 4096, 44, 1024), (0, 4096, 0, 1024)],
)
def test_open_objects_fit_the_limit_of_descriptors(monkeypatch, requests, hard, count, soft):
    present = {resource.RLIMIT_NOFILE: (1024, hard)}
    monkeypatch.setattr(relays, "affordable_requests", lambda: requests)
    monkeypatch.setattr(resource, "getrlimit", present.get)
    monkeypatch.setattr(resource, "setrlimit", present.__setitem__)

    assert relays.affordable_relays(daemon_requests=48) == count
    assert present == {resource.RLIMIT_NOFILE: (soft, hard)}
