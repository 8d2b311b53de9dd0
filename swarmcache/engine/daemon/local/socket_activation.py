"""systemd socket activation: a ``.socket`` unit holds the daemon's local socket open.

Connections queue there while no daemon runs, so jobs do not notice a restart. As in
sd_listen_fds(3), ``LISTEN_PID`` names the process that gets ``LISTEN_FDS`` sockets, starting at
file descriptor 3. The socket file then belongs to systemd.
"""

from __future__ import annotations

import os
import socket
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from swarmcache.engine.daemon.local.socket_directory import check_socket_directory
from swarmcache.errors import LocalError
from swarmcache.system.socket_owners import uid_behind

_FIRST_FD = 3
# Linux's default backlog limit (net.core.somaxconn). The bound keeps a client that reconnects in a
# loop from delaying the exit of a failed daemon.
_WAITING_MAX = 4096


@contextmanager
def passed_socket() -> Iterator[socket.socket | None]:
    """The socket that was passed to this process, if any; see ``check_passed``.

    If the block raises, queued clients are disconnected and use the original path, since the next
    daemon may fail too. So put everything that can fail inside the block, including loading the
    settings.
    """
    if os.environ.get("LISTEN_PID") != str(os.getpid()):
        yield None
        return
    with socket.socket(fileno=_FIRST_FD) as passed:
        passed.set_inheritable(False)
        passed.setblocking(False)
        try:
            yield passed
        except BaseException:
            _reject_queued(passed)
            raise


def check_passed(passed: socket.socket, path: Path) -> None:
    """Raise LocalError if clients would not find the socket at ``path``, or would not trust it."""
    if os.environ.get("LISTEN_FDS") != "1" or not _listens_at(passed, path):
        raise LocalError(
            f"expected to be given one socket, which listens on {path}: correct ListenStream= in"
            " the .socket unit, or daemon.socket"
        )
    check_socket_directory(path)
    # Clients see the uid that called listen(), and trust only root and themselves.
    uid = uid_behind(passed)
    if uid != os.geteuid():
        raise LocalError(
            f"{path} was opened by uid {uid}, but the daemon runs as uid {os.geteuid()}, so"
            " clients would misidentify it:"
            " use that user's own systemd (systemctl --user), or no .socket unit"
        )


def _listens_at(passed: socket.socket, path: Path) -> bool:
    if (passed.family, passed.type) != (socket.AF_UNIX, socket.SOCK_STREAM):
        return False
    try:
        there = os.path.samefile(passed.getsockname(), path)
    except OSError:  # the file was removed
        return False
    return there and bool(passed.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN))


def _reject_queued(passed: socket.socket) -> None:
    with suppress(OSError):  # the queue is empty, or the socket does not listen
        for _ in range(_WAITING_MAX):
            passed.accept()[0].close()
