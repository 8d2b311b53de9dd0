"""The program of the file workers, and the messages between them and their parent.

The parent starts one process, which forks the workers. Each has one socket to the parent, over
which it is sent further connections. A thread of the worker serves each connection, one batch at a
time. So a file server with a long latency gets many operations from few processes, and one that
hangs holds up only its connections.

A worker ends when its control socket does, so also when its parent is killed.
"""

from __future__ import annotations

import marshal
import mmap
import os
import signal
import socket
import struct
import threading

from swarmcache.system import open_files
from swarmcache.system.service.process_setup import set_up_process
from swarmcache.system.workers.operations import BY_NAME, perform

TYPE_CHECKING = False  # avoids importing typing
if TYPE_CHECKING:
    from collections.abc import Sequence
    from typing import Any

# The version of the messages and of the operations' arguments. An upgrade can replace this program
# under a running parent, which then does without workers.
PROTOCOL = 1

_LENGTH = struct.Struct("=I")
_FIRST_READ_BYTES = 1 << 16
_FD_BYTES = 4
_FDS_SPACE = socket.CMSG_SPACE(2 * _FD_BYTES)
_RIGHTS = (b"Uid:", b"Gid:", b"Groups:", b"CapEff:")

_ending = threading.Event()  # the files of the running batches are being closed under them


def send(sock: socket.socket, message: Any, fds: Sequence[int] = ()) -> None:
    """Send a message with descriptors. Raises OSError."""
    encoded = marshal.dumps(message)
    frame = _LENGTH.pack(len(encoded)) + encoded
    rights = [(socket.SOL_SOCKET, socket.SCM_RIGHTS, struct.pack(f"{len(fds)}i", *fds))]

    sent_bytes = sock.sendmsg([frame], rights if fds else [], socket.MSG_NOSIGNAL)
    if sent_bytes < len(frame):
        sock.sendall(frame[sent_bytes:], socket.MSG_NOSIGNAL)


def receive(sock: socket.socket) -> tuple[Any, list[int]]:
    """Receive a message and its descriptors. Raises OSError, also at the end of the stream.

    The other side must wait for an answer before it sends another message, or send descriptors
    with each. The kernel then keeps the messages apart.
    """
    frame, rights, _, _ = sock.recvmsg(_FIRST_READ_BYTES, _FDS_SPACE)
    fds = memoryview(rights[0][2]).cast("i").tolist() if rights else []

    while len(frame) < _LENGTH.size or len(frame) < _LENGTH.size + _LENGTH.unpack_from(frame)[0]:
        if not (more := sock.recv(_FIRST_READ_BYTES)):
            raise ConnectionResetError("the other process has ended")
        frame += more
    return marshal.loads(frame[_LENGTH.size :]), fds  # noqa: S302 - from a process with our rights


def greeting() -> tuple[int, list[bytes]]:
    """What a worker must have in common with its parent: the protocol, and the access rights.

    Starting a program can add or drop capabilities. Raises OSError.
    """
    with open("/proc/thread-self/status", "rb") as status:
        return PROTOCOL, [line for line in status if line.startswith(_RIGHTS)]


def main(control_fds: list[int]) -> None:
    """Fork one worker for each control socket, and wait for them."""
    set_up_process()

    # The parent decides what a signal to the whole job means.
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2):
        signal.signal(number, signal.SIG_IGN)

    for index, control_fd in enumerate(control_fds):
        if not os.fork():
            for fd in control_fds[index + 1 :]:
                os.close(fd)
            _work(control_fd)
            os._exit(0)
        os.close(control_fd)

    for _ in control_fds:
        os.wait()
    os._exit(0)


def _work(control_fd: int) -> None:
    """Start a thread for each connection, until the parent ends or no thread can be started."""
    try:
        with socket.socket(fileno=control_fd) as control:
            send(control, greeting())
            while True:
                _, (connection_fd,) = receive(control)
                threading.Thread(target=_serve, args=[connection_fd], daemon=True).start()
    except (OSError, RuntimeError, ValueError):
        _ending.set()
        open_files.close_before_exit()


def _serve(connection_fd: int) -> None:
    """Carry out the batches of one connection. After a failure the parent does the batch."""
    with socket.socket(fileno=connection_fd) as connection:
        while True:
            task, fds = receive(connection)
            try:
                outcome = _carry_out(fds, *task)
            finally:
                for fd in fds:
                    os.close(fd)
            if _ending.is_set():
                return
            send(connection, outcome)


def _carry_out(
    fds: list[int],
    name: str,
    items: list[Any],
    options: tuple[Any, ...],
    slice_s: float,
    until_s: float,
    place: tuple[int, int],
) -> tuple[list[Any], int]:
    """Run an operation. ``fds``: its directory, and the memory in which its buffer has a place."""
    offset, size_bytes = place
    buffer = _mapped(fds[1], offset, size_bytes) if size_bytes else memoryview(b"")
    return perform(BY_NAME[name](fds[0], buffer, items, *options), slice_s, until_s)


def _mapped(fd: int, offset: int, size_bytes: int) -> memoryview:
    """A part of shared memory. It is unmapped when its last view has gone."""
    lead_bytes = offset % mmap.ALLOCATIONGRANULARITY
    flags = mmap.MAP_SHARED | mmap.MAP_POPULATE
    mapping = mmap.mmap(fd, lead_bytes + size_bytes, flags, offset=offset - lead_bytes)
    return memoryview(mapping)[lead_bytes:]
