"""One stage of a socket pipeline: ``pipeline.py SOURCE TARGET NEXT_HOST``.

The stage reads SOURCE (``-``: the previous stage), forwards each piece to NEXT_HOST (``-``: none)
and writes it to TARGET. It has no checksums and no failure handling, so it is close to the fastest
possible broadcast to a few nodes. The first stage starts reading on SIGUSR1.

A directory as SOURCE is packed with ``tar``, and the stream is unpacked into a directory as TARGET.
"""

from __future__ import annotations

import os
import signal
import socket
import sys
from collections.abc import Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from subprocess import PIPE, Popen
from typing import IO

PORT = 7401
PIECE_BYTES = 256 * 1024
PIPE_BYTES = 1024 * 1024  # lets tar work while the stage waits for the link


def main(source: str, target: str, next_host: str) -> None:
    """Connect to the next stage, which must be listening, and copy until the end of the input."""
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])
    onward = None if next_host == "-" else socket.create_connection((next_host, PORT))
    with socket.create_server(("", PORT)) as listener, ExitStack() as stack:
        output = stack.enter_context(_writing(target))
        print("stage ready", file=sys.stderr, flush=True)
        if source == "-":
            fd = listener.accept()[0].detach()
        else:
            signal.sigwait([signal.SIGUSR1])
            fd = stack.enter_context(_reading(source)).fileno()

        buffer = memoryview(bytearray(PIECE_BYTES))
        while count := os.readv(fd, [buffer]):
            if onward:
                onward.sendall(buffer[:count])
            output.write(buffer[:count])
        if onward:
            onward.close()


def _reading(source: str) -> AbstractContextManager[IO[bytes]]:
    if os.path.isdir(source):
        command = ["tar", "-C", source, f"--record-size={PIECE_BYTES}", "-c", "."]
        return _pipe_of(Popen(command, stdout=PIPE, pipesize=PIPE_BYTES))
    return open(source, "rb")


def _writing(target: str) -> AbstractContextManager[IO[bytes]]:
    if os.path.isdir(target):
        # Without -i, tar exits before the padding of the archive.
        return _pipe_of(Popen(["tar", "-C", target, "-ix"], stdin=PIPE, pipesize=PIPE_BYTES))
    return open(target, "wb")


@contextmanager
def _pipe_of(tar: Popen[bytes]) -> Iterator[IO[bytes]]:
    """The one pipe of a process. The end of the block waits for the process to succeed."""
    pipe = tar.stdin or tar.stdout
    assert pipe is not None
    with tar:
        yield pipe
    if tar.returncode:
        raise ChildProcessError(f"tar exited with {tar.returncode}")


if __name__ == "__main__":
    main(*sys.argv[1:])
