"""The client's end of a relay."""

import os
import socket
import stat
import threading
from contextlib import suppress

import pytest

from swarmcache.engine.wire.relay import FINE, QUESTION, Claim, ObjectVersion, bucket_path
from swarmcache.inputs.buckets.relays import open_relay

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
