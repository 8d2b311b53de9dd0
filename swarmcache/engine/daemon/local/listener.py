"""The daemon's listening socket, at a path that clients trust: its own, or one from systemd.

With *socket activation*, a ``.socket`` unit holds the socket open. Connections queue there while no
daemon runs, so jobs do not notice a restart. As in sd_listen_fds(3), ``LISTEN_PID`` names the
process that gets ``LISTEN_FDS`` sockets, starting at file descriptor 3. The socket file then
belongs to systemd.
"""

from __future__ import annotations

import os
import shlex
import socket
import stat
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from swarmcache.errors import DaemonUnavailable, DirectoryUnusable, LocalError
from swarmcache.system.files.own_directory import checked_path
from swarmcache.system.socket_owners import check_directory, uid_behind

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


def check_socket_directory(path: Path) -> None:
    """Raise DirectoryUnusable if no client would trust this user's daemon at ``path``; OSError.

    A daemon in a directory that clients distrust would look healthy while every job falls back.
    """
    status = os.stat(path.parent)
    own_uid = os.geteuid()
    try:
        # Root's daemon serves all users, including the directory's owner.
        check_directory(os.fsencode(path), status, own_uid or status.st_uid)
    except DaemonUnavailable as error:
        remedy = "name a socket in a directory of its own in daemon.socket"
        if status.st_uid == own_uid and not status.st_mode & stat.S_ISVTX:  # not one like /tmp
            remedy = f"run chmod go-w {shlex.quote(str(path.parent))}, or {remedy}"
        raise DirectoryUnusable(
            f"{error}, so clients would not trust the daemon", remedy=remedy
        ) from error


def listen(path: Path, backlog: int) -> socket.socket:
    """Bind the socket, for all users if the daemon is root's, and else for its own user.

    Raises LocalError, also if clients would not trust the directory, or if another user could swap
    the path and make root chmod their file.
    """
    shared = os.getuid() == 0
    path.parent.mkdir(mode=0o755 if shared else 0o700, parents=True, exist_ok=True)
    if shared:
        checked_path(os.path.abspath(path), "daemon.socket", 0)
    check_socket_directory(path)
    listener = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
    try:
        _remove_stale(path)
        listener.bind(os.fspath(path))
        os.chmod(path, 0o666 if shared else 0o600)
        listener.listen(backlog)
    except OSError as error:
        listener.close()
        raise LocalError(f"cannot listen on {path}: {error}") from error
    except LocalError:
        listener.close()
        raise
    return listener


def _remove_stale(path: Path) -> None:
    """Remove the socket of a dead daemon. Raises LocalError if it is live, or is no socket."""
    if path.exists() and not path.is_socket():
        raise LocalError(f"{path} exists and is not a socket")
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as probe:
        try:
            probe.connect(os.fspath(path))
        except FileNotFoundError:
            return
        except ConnectionRefusedError:
            path.unlink()
            return
    raise LocalError(f"another daemon listens on {path}")
