"""Tells a process in a job's user namespace whether a symbolic link belongs to root.

In the namespace, root and all other users appear as ``nobody``. So a process outside answers. A
question is one datagram with two descriptors: the link, and a pipe for the answer.
"""

from __future__ import annotations

import os
import socket
from contextlib import ExitStack, suppress
from typing import NoReturn

from swarmcache.system.job_mounts import own_directory

SOCKET = ".uids"  # in the job's directory of links
_YES = b"y"


def belongs_to_root(link_fd: int) -> bool:
    """Whether root owns an open link. False if the process outside does not answer."""
    with suppress(OSError), ExitStack() as stack:
        if os.fstat(link_fd).st_uid == 0:
            return True
        if not (directory := own_directory()):
            return False

        read_fd, write_fd = os.pipe()
        stack.callback(os.close, read_fd)
        with open(write_fd, "wb"), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as asking:
            asking.connect(f"{directory}/{SOCKET}")
            socket.send_fds(asking, [b"?"], [link_fd, write_fd])
        return os.read(read_fd, 1) == _YES
    return False


def answer_forever(questions: socket.socket) -> NoReturn:
    """The work of the process outside. That of a nested ``run`` passes the questions on."""
    for fd in set(map(int, os.listdir("/proc/self/fd"))) - {questions.fileno()}:
        with suppress(OSError):  # the listing's own
            os.close(fd)  # it must keep none of its parent's pipes and locks

    while True:
        _, fds, _, _ = socket.recv_fds(questions, 1, 2)
        with suppress(OSError, ValueError):  # the caller was killed, or a descriptor was dropped
            link_fd, answer_fd = fds
            if belongs_to_root(link_fd):
                os.write(answer_fd, _YES)
        for fd in fds:
            os.close(fd)
