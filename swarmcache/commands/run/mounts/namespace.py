"""Creates and ends the one namespace that all of a job's processes on a node share.

With a namespace for each task, MPI ranks could not read each other's memory.
"""

from __future__ import annotations

import errno
import os
import select
import signal
from collections.abc import Callable
from contextlib import ExitStack, suppress

from swarmcache.base.job_mounts import RECORD, namespace_of, read_points
from swarmcache.base.procfs import process_ids
from swarmcache.commands.run import system_calls
from swarmcache.commands.run.mounts import ssh
from swarmcache.commands.run.processes import become_idle, die_with

_UNMOUNT_MAX_S = 10.0


def create(directory: str, stack: ExitStack) -> str:
    """Hold a namespace until ``stack`` ends, with its record in ``directory``.

    Returns why that is impossible, or "".
    """
    try:
        holder = _start_holder(stack)
    except OSError as error:
        return _cause(error)
    try:
        os.symlink(f"{holder} {namespace_of(holder)}", f"{directory}/{RECORD}")
    except OSError as error:
        return f"cannot write to {directory}: {error.strerror}"
    if settings := ssh.included_settings():
        with suppress(OSError):  # ssh then says what is wrong
            call_inside(directory, lambda: ssh.mount_settings(settings, directory))
    stack.callback(_unmount_if_used, directory, holder)
    return ""


def obstacle() -> str:
    """Why this user cannot create a namespace here, or ""."""
    try:
        with ExitStack() as stack:
            _start_holder(stack)
    except OSError as error:
        return _cause(error)
    return ""


def _cause(error: OSError) -> str:
    if error.errno == errno.ENOSPC:
        return "user namespaces are turned off (sysctl user.max_user_namespaces)"
    if error.errno in (errno.EPERM, errno.EACCES):
        return "user namespaces are restricted, as by AppArmor or in a container"
    return f"cannot create a user namespace: {error.strerror}"


def _start_holder(stack: ExitStack) -> int:
    """Raises OSError."""

    def hold() -> None:
        system_calls.unshare()
        become_idle()

    return _fork(hold, stack, None)


def call_inside(directory: str, work: Callable[[], None], timeout_s: float | None = None) -> None:
    """Call ``work`` in a child process that may mount in the namespace. Raises OSError."""
    holder, _, namespace = os.readlink(f"{directory}/{RECORD}").partition(" ")

    def inside() -> None:
        system_calls.join(int(holder), namespace)
        work()

    with ExitStack() as stack:
        _fork(inside, stack, timeout_s)


def _fork(work: Callable[[], None], stack: ExitStack, timeout_s: float | None) -> int:
    """Wait until ``work`` ends or executes a program in a child, and raise its OSError."""
    result, result_end = os.pipe()
    parent, child = os.getpid(), os.fork()
    if child == 0:
        try:
            die_with(parent)
            work()
        except Exception as error:
            os.write(result_end, b"%d" % (getattr(error, "errno", 0) or errno.EIO))
        finally:
            os._exit(0)
    os.close(result_end)
    with open(result, "rb", 0) as pipe:
        if ended := select.select([pipe], [], [], timeout_s)[0]:  # or else its mount hangs
            stack.callback(os.waitpid, child, 0)
        stack.callback(os.kill, child, signal.SIGKILL)
        if number := int(pipe.read(16) or 0) if ended else errno.ETIMEDOUT:
            raise OSError(number, os.strerror(number))
    return child


def _unmount_if_used(directory: str, holder: int) -> None:
    """A process that outlives the job gets the originals back before the copies are removed."""

    def unmount() -> None:
        for point in reversed(read_points(directory)):
            with suppress(OSError):
                if not point.endswith(b"/"):
                    system_calls.unmount(point)

    namespace = namespace_of(holder)
    if any(pid != holder and namespace_of(pid) == namespace for pid in process_ids()):
        with suppress(OSError):
            call_inside(directory, unmount, _UNMOUNT_MAX_S)
