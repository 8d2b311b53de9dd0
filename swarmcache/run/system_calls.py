"""The system calls for namespaces, mounts and inotify, which Python 3.11 lacks. All raise OSError.

A process with several threads can neither create nor join a namespace.
"""

from __future__ import annotations

import ctypes
import errno
import os

from swarmcache.system.libc import last_error, libc

_CLONE_NEWNS, _CLONE_NEWUSER = 0x20000, 0x10000000
_MS_RDONLY, _MS_REMOUNT, _MS_BIND, _MS_REC = 1, 32, 4096, 16384
_MS_NOSUID, _MS_NODEV = 2, 4
_MS_PRIVATE, _MS_SLAVE = 1 << 18, 1 << 19
_MNT_DETACH, _UMOUNT_NOFOLLOW = 2, 8
_IN_WRITES = 0x3C2  # IN_MODIFY, IN_MOVED_FROM, IN_MOVED_TO, IN_CREATE, IN_DELETE


def _check(result: int) -> int:
    if result < 0:
        raise last_error()
    return result


def _mount(source: bytes | None, target: bytes, flags: int) -> None:
    _check(libc.mount(source, target, None, ctypes.c_ulong(flags), None))


def unshare() -> None:
    """Move into a new mount namespace, which receives the host's mounts and passes none back.

    Root needs no user namespace, in which it would lose its access to other users' files.
    """
    uid, gid = os.geteuid(), os.getegid()
    if uid != 0 or libc.unshare(_CLONE_NEWNS) != 0:
        _check(libc.unshare(_CLONE_NEWUSER | _CLONE_NEWNS))
        maps = {"setgroups": "deny", "uid_map": f"{uid} {uid} 1", "gid_map": f"{gid} {gid} 1"}
        for name, text in maps.items():
            with open(f"/proc/self/{name}", "w") as file:
                file.write(text)
    _mount(None, b"/", _MS_REC | _MS_SLAVE)


def join(holder: int, namespace: str) -> None:
    """Join the namespaces of a process, if its mount namespace still has this name."""
    with (
        open(f"/proc/{holder}/ns/user", "rb", 0) as user,
        open(f"/proc/{holder}/ns/mnt", "rb", 0) as mounts,
    ):
        if f"mnt:[{os.fstat(mounts.fileno()).st_ino}]" != namespace:
            raise OSError(errno.ESRCH, os.strerror(errno.ESRCH))
        if not os.path.samefile(user.fileno(), "/proc/self/ns/user"):
            _check(libc.setns(user.fileno(), _CLONE_NEWUSER))
        _check(libc.setns(mounts.fileno(), _CLONE_NEWNS))


def bind(source: bytes, target: bytes, *, recursive: bool = False) -> None:
    """Bind-mount ``source`` on ``target``. The mount is read-only if that of ``source`` is.

    ``recursive``: take the mounts below ``source`` along.
    """
    _mount(source, target, _MS_BIND | (_MS_REC if recursive else 0))


def mount_new(fs_type: bytes, point: bytes, options: bytes, *, read_only: bool) -> None:
    """Mount a file system that has no device, such as a tmpfs."""
    flags = _MS_NOSUID | _MS_NODEV | (_MS_RDONLY if read_only else 0)
    _check(libc.mount(b"swarmcache", point, fs_type, ctypes.c_ulong(flags), options))


def make_private(point: bytes) -> None:
    """Let a mount, and those below it, receive no further mounts."""
    _mount(None, point, _MS_REC | _MS_PRIVATE)


def make_read_only(point: bytes) -> None:
    """Remount read-only, repeating the flags that a user namespace may not clear."""
    locked = os.statvfs(point).f_flag & (os.ST_NOSUID | os.ST_NODEV | os.ST_NOEXEC)
    _mount(None, point, _MS_REMOUNT | _MS_BIND | _MS_RDONLY | locked)


def unmount(point: bytes) -> None:
    """Detach a mount, which may be on a symbolic link. Open files keep working."""
    _check(libc.umount2(point, _MNT_DETACH | _UMOUNT_NOFOLLOW))


def open_inotify() -> int:
    return _check(libc.inotify_init1(os.O_NONBLOCK | os.O_CLOEXEC))


def watch(inotify: int, directory: bytes, mask: int) -> int:
    """Add an inotify watch. Returns the number that the directory's events have."""
    return _check(libc.inotify_add_watch(inotify, directory, mask))


def unwatch(inotify: int, number: int) -> None:
    _check(libc.inotify_rm_watch(inotify, number))


def watch_writes(inotify: int, directory: bytes) -> int:
    """``watch`` for writes, with an error that a user can act on."""
    try:
        return watch(inotify, directory, _IN_WRITES)
    except OSError as error:
        if error.errno != errno.ENOSPC:
            raise
        text = "it has too many directories to watch (sysctl fs.inotify.max_user_watches)"
        raise OSError(text) from error


def reset_signal(number: int) -> None:
    """Give a signal its default action, without the import of ``signal``."""
    libc.signal(number, None)
