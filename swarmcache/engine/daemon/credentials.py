"""Who a local client is, and file system access as that user in a single thread."""

from __future__ import annotations

import asyncio
import ctypes
import errno
import os
import socket
import struct
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import TypeVar

from msgspec import Struct

from swarmcache.system.files.disk_calls import SharedFile
from swarmcache.system.libc import libc
from swarmcache.system.service.executor import BulkheadPool
from swarmcache.system.side_by_side import parallel_map
from swarmcache.values.path_expansion import user_name

_SO_PEERGROUPS = 59  # Linux 4.13
_GROUPS_USUAL_MAX = 64
_NO_ID = ctypes.c_uint32(0xFFFFFFFF)  # changes nothing, and the call returns the current id
# The C library's setgroups() changes every thread of the process; the system call only the caller.
_SYS_SETGROUPS = {"x86_64": 116, "aarch64": 159, "riscv64": 159, "ppc64le": 81, "s390x": 206}.get(
    os.uname().machine
)
# Its calls keep the GIL. A switch takes microseconds, and surrounds every read of a source.
_quick_libc = ctypes.PyDLL(None)

_Item = TypeVar("_Item")
_Result = TypeVar("_Result")
# The cache's TTL: one lookup for a job's many clients, yet a rename takes effect soon.
NAME_KEPT_S = 300.0
# More than a node has active users. With user namespaces, one user can appear as 65,536 uids.
NAMES_MAX = 1024


class Credentials(Struct, frozen=True):
    """The effective uid, gid and supplementary groups of a process."""

    uid: int
    gid: int
    groups: tuple[int, ...] = ()

    @classmethod
    def of_peer(cls, sock: socket.socket) -> Credentials:
        """What the kernel recorded when the other end of a UNIX socket connected."""
        peer = sock.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, struct.calcsize("iII"))
        _, uid, gid = struct.unpack("iII", peer)
        return cls(uid, gid, _peer_groups(sock))


class ClientFile(SharedFile):
    """A descriptor from a client, with that client's credentials."""

    def __init__(self, fd: int, close: Callable[[int], object], client: Credentials) -> None:
        super().__init__(fd, close)
        self.client = client


class _Acting(threading.local):
    """For each thread: the client that it acts as, and the daemon's credentials to return to."""

    client: Credentials | None = None
    own: Credentials


_acting = _Acting()


@contextmanager
def acting_as(client: Credentials | None) -> Iterator[None]:
    """Make file systems see the calling thread as this user, as an NFS server thread does; None is
    the daemon itself. It may be nested, and has no effect in a process that is not root's.

    A passed descriptor carries its opener's credentials only for reads. An NFS server with
    ``subtree_check`` answers squashed root's ``fstat`` with ESTALE, and the client's kernel then
    takes the file for deleted, also for its owner.
    """
    # A client that is root needs no switch, and counts as the daemon itself.
    former, client = _acting.client, client if client and client.uid else None
    if client == former or os.geteuid() != 0:
        yield
        return
    if former is None:
        _acting.own = Credentials(0, os.getegid(), tuple(os.getgroups()))
    own = _acting.own
    try:
        _acting.client = client
        _switch(client or own)
        yield
    finally:
        _acting.client = former
        _switch(former or own)


def side_by_side_as(
    client: Credentials | None, function: Callable[[_Item], _Result], items: Iterable[_Item]
) -> list[_Result]:
    """``parallel_map``, with each thread ``acting_as`` a user.

    Call it as the daemon itself, since a new thread inherits the credentials of its creator.
    """
    assert _acting.client is None

    def run(work: Callable[[], None]) -> None:
        with acting_as(client):
            work()

    return parallel_map(function, items, run)


def is_acting_as(client: Credentials) -> bool:
    """Whether file systems see the calling thread as this user.

    ``acting_as`` has no effect without the capabilities for it, or on an unknown architecture.
    """
    uid = ctypes.c_uint32(libc.setfsuid(_NO_ID)).value
    gid = ctypes.c_uint32(libc.setfsgid(_NO_ID)).value
    return (uid, gid, set(os.getgroups())) == (client.uid, client.gid, set(client.groups))


def _switch(to: Credentials) -> None:
    """Set the groups, fsgid and fsuid of the calling thread only."""
    uid, gid, groups = to.uid, to.gid, to.groups
    if _SYS_SETGROUPS is not None:
        array = (ctypes.c_uint32 * len(groups))(*groups)
        _quick_libc.syscall(ctypes.c_long(_SYS_SETGROUPS), ctypes.c_long(len(groups)), array)
    _quick_libc.setfsgid(ctypes.c_uint32(gid))
    _quick_libc.setfsuid(ctypes.c_uint32(uid))


def _peer_groups(sock: socket.socket, count_max: int = _GROUPS_USUAL_MAX) -> tuple[int, ...]:
    """The supplementary groups of a UNIX socket's other end; none if they are unavailable.

    Calls the C library because ``socket.getsockopt`` returns at most 256 groups.
    """
    array = (ctypes.c_uint32 * count_max)()
    size_bytes = ctypes.c_uint32(ctypes.sizeof(array))
    failed = libc.getsockopt(
        sock.fileno(), socket.SOL_SOCKET, _SO_PEERGROUPS, array, ctypes.byref(size_bytes)
    )
    count = size_bytes.value // ctypes.sizeof(ctypes.c_uint32)
    if failed:
        return _peer_groups(sock, count) if ctypes.get_errno() == errno.ERANGE else ()
    return tuple(array[:count])


class UserNames:
    """The names of the users who connected recently.

    A directory service may be slow or down, for one user or for all. Each uid is therefore looked
    up in its own thread, and only that user's clients wait.
    """

    def __init__(self) -> None:
        self._threads = BulkheadPool("name", 1, 1, idle_max=0)
        self._names: dict[int, asyncio.Future[str]] = {}
        self._loop = asyncio.get_running_loop()

    def resolve(self, uid: int, listener: Callable[[str], None]) -> None:
        """Call ``listener`` with a user's name, immediately if it is cached. Raises NoThread."""
        name = self._names.get(uid)
        if name is None:
            name = self._look_up(uid)
        if name.done():
            listener(name.result())
        else:
            name.add_done_callback(
                lambda name: None if name.cancelled() else listener(name.result())
            )

    def close(self) -> None:
        """Cancel the lookups. Their listeners are not called."""
        for name in self._names.values():
            name.cancel()
        self._names.clear()

    def _look_up(self, uid: int) -> asyncio.Future[str]:
        if len(self._names) >= NAMES_MAX:
            del self._names[next(iter(self._names))]
        name = asyncio.wrap_future(self._threads.submit(uid, None, user_name, uid))
        self._names[uid] = name
        name.add_done_callback(lambda name: self._found(uid, name))
        return name

    def _found(self, uid: int, name: asyncio.Future[str]) -> None:
        """Schedule the expiry of a finished lookup."""
        if name.cancelled():
            return
        # A failure is not cached, since the directory service may be back soon.
        kept_s = NAME_KEPT_S if name.result() != str(uid) else 0.0
        self._loop.call_later(kept_s, self._forget, uid, name)

    def _forget(self, uid: int, name: asyncio.Future[str]) -> None:
        if self._names.get(uid) is name:
            del self._names[uid]
