"""The one mount namespace that all of a job's processes on a node share.

With a namespace for each task, MPI ranks could not read each other's memory.

Its *record* is a symbolic link whose text has the holder's process id and the namespace's name.

Its *hidden directory* is on a tmpfs that another mount covers, so that only the holder's working
directory leads there. A job that walks or empties its temporary directories does not find it.
"""

from __future__ import annotations

import errno
import glob
import os
import re
import resource
import select
import shutil
import signal
import socket
import subprocess
from collections.abc import Callable, Iterable
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from typing import NamedTuple

from swarmcache.run import system_calls
from swarmcache.run.copying import link_owners
from swarmcache.run.logic.name_watch import Cover
from swarmcache.run.processes import HELPER_VARIABLE, become_idle, fork_child, ignore_job_signals
from swarmcache.run.task.full_paths import wrapped_paths
from swarmcache.system.files.stale_names import STALE_UNDER_MOUNT_TYPES
from swarmcache.system.job_mounts import RECORD, namespace_of, read_points
from swarmcache.system.procfs import MountInfo, process_ids, read_mountinfo, unescaped

_HIDDEN = b".swarmcache-hidden"
_UNMOUNT_MAX_S = 10.0
_NVIDIA_MAX_S = 10.0  # well below --start-timeout. A slower helper goes on while the node copies
# From Linux 5.14 on, these soft limits of its creator cap all processes in a user namespace.
_CAPPED_LIMITS = (
    *(resource.RLIMIT_NPROC, resource.RLIMIT_MEMLOCK),
    *(resource.RLIMIT_SIGPENDING, resource.RLIMIT_MSGQUEUE),
)

Work = Callable[[], bytes | None]  # runs in a child process
_DEVICES = "/dev"
_GPUS = "/proc/driver/nvidia/gpus"  # exists once the driver is loaded
_CONTROL_MINOR = "255"
_SSH_SETTINGS = b"/etc/ssh/ssh_config"
_SSH_INCLUDE = re.compile(rb"(?im)^\s*Include[\s=]+([^#\n]+)")


class Namespace(NamedTuple):
    """A job's namespace, as seen from outside."""

    directory: str  # the directory of links that has its record
    holder: int  # an idle process that keeps it alive
    name: str  # as in /proc/PID/ns/mnt

    @property
    def hidden_directory(self) -> bytes:
        """A path for use inside and outside. It does not exist if no tmpfs could be mounted."""
        return b"/proc/%d/cwd/%s" % (self.holder, _HIDDEN)

    def call_inside(self, work: Work, timeout_s: float | None = None) -> bytes:
        """Call ``work`` in a child that may mount here, and return its result. Raises OSError."""

        def inside() -> bytes | None:
            system_calls.join(self.holder, self.name)
            return work()

        with ExitStack() as stack:
            _, result = _fork(inside, stack, timeout_s)
        return result

    def unmount(self, points: Iterable[bytes], timeout_s: float | None = None) -> None:
        """Uncover the originals at those points that are still mounted. Raises OSError."""

        def unmount_all() -> None:
            for point in points:
                with suppress(OSError):
                    system_calls.unmount(point)

        self.call_inside(unmount_all, timeout_s)

    def table(self) -> list[MountInfo]:
        """The mount table. Raises OSError."""
        return read_mountinfo(f"/proc/{self.holder}")


def covers_in(table: list[MountInfo]) -> list[Cover]:
    """The job's own mounts and anchors whose names can become stale. Raises OSError."""
    affected = {
        each.mount_id for each in table if os.fsdecode(each.fs_type) in STALE_UNDER_MOUNT_TYPES
    }
    if not affected:
        return []

    inherited = {mount.point for mount in read_mountinfo()}
    covers = []
    for mount in table:
        if mount.parent_id in affected and mount.point not in inherited:
            parent, _, name = unescaped(mount.point).rpartition(b"/")
            covers.append(Cover(mount.mount_id, parent, name))
    return covers


def create(directory: str, stack: ExitStack) -> str:
    """``hold`` a namespace, and prepare it for a job's processes. Returns the obstacle, or ""."""
    try:
        namespace = hold(directory, stack)
    except OSError as error:
        return str(error.strerror)

    with suppress(OSError), ExitStack() as child:
        _fork(_create_nvidia_devices, child, _NVIDIA_MAX_S)

    if os.geteuid() != 0:  # root sees all owners
        with suppress(OSError):  # rsync then says which link it refuses
            _answer_for_owners(directory, stack)

    settings = _included_ssh_settings()
    if settings:
        with suppress(OSError):  # ssh then says what is wrong
            namespace.call_inside(partial(_mount_ssh_settings, settings, directory))

    stack.callback(_unmount_if_used, namespace)
    return ""


def hold(directory: str, stack: ExitStack) -> Namespace:
    """Keep a new namespace alive until ``stack`` ends, with its record in ``directory``.

    Raises OSError, whose ``strerror`` tells the user why that is impossible.
    """
    try:
        holder = _start_holder(stack, os.fsencode(directory))
    except OSError as error:
        raise OSError(error.errno, _cause(error)) from error

    namespace = Namespace(directory, holder, namespace_of(holder))
    try:
        os.symlink(f"{holder} {namespace.name}", f"{directory}/{RECORD}")
    except OSError as error:
        raise OSError(error.errno, f"cannot write to {directory}: {error.strerror}") from error
    return namespace


def find(link_directories: Iterable[bytes]) -> Namespace | None:
    """The namespace that the agent has created, if any."""
    for directory in map(os.fsdecode, link_directories):
        with suppress(OSError):
            holder, _, name = os.readlink(f"{directory}/{RECORD}").partition(" ")
            return Namespace(directory, int(holder), name)
    return None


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
        return (
            "user namespaces are restricted, as by AppArmor or in a container"
            " (Ubuntu 24.04: sysctl kernel.apparmor_restrict_unprivileged_userns)"
        )
    return f"cannot create a user namespace: {error.strerror}"


def _start_holder(stack: ExitStack, directory: bytes = b"") -> int:
    """Start an idle process in a new namespace, and return its id. Raises OSError.

    ``directory``: where to mount the hidden directory, if it is to have one.
    """

    def become_holder() -> None:
        # A coordinator's child shares the command's process group, and its scheduler's variables.
        ignore_job_signals()
        os.environ[HELPER_VARIABLE] = "1"

        for kind in _CAPPED_LIMITS:
            _, hard = resource.getrlimit(kind)
            resource.setrlimit(kind, (hard, hard))
        system_calls.unshare()
        if directory:
            with suppress(OSError):  # its users report that
                _enter_hidden_mount(os.path.join(directory, _HIDDEN))
        become_idle()

    holder, _ = _fork(become_holder, stack, None)
    return holder


def _answer_for_owners(directory: str, stack: ExitStack) -> None:
    """Start the process of ``link_owners.py``, which ends with ``stack``. Raises OSError."""

    def answer() -> None:
        ignore_job_signals()
        link_owners.answer_forever(questions)

    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as questions:
        questions.bind(f"{directory}/{link_owners.SOCKET}")
        child = fork_child(answer)
    stack.callback(os.waitpid, child, 0)
    stack.callback(os.kill, child, signal.SIGKILL)


def _enter_hidden_mount(point: bytes) -> None:
    os.mkdir(point, 0o700)
    system_calls.mount_new(b"tmpfs", point, b"mode=700", read_only=False)
    os.chdir(point)
    system_calls.mount_new(b"tmpfs", point, b"mode=700", read_only=True)
    os.mkdir(_HIDDEN, 0o700)


def _fork(work: Work, stack: ExitStack, timeout_s: float | None) -> tuple[int, bytes]:
    """Wait until ``work`` returns or executes a program, in a child that ends with ``stack``.

    Returns the child's id and the result. Raises the child's OSError.
    """
    read_fd, write_fd = os.pipe()
    child = fork_child(partial(_reply, work, write_fd))
    os.close(write_fd)

    with open(read_fd, "rb") as pipe:
        has_ended, _, _ = select.select([pipe], [], [], timeout_s)
        if not has_ended:
            os.kill(child, signal.SIGKILL)  # without waiting for it, since its mount hangs
            raise _os_error(errno.ETIMEDOUT)

        stack.callback(os.waitpid, child, 0)
        stack.callback(os.kill, child, signal.SIGKILL)
        child_errno, _, result = pipe.read().partition(b":")

    if child_errno:
        raise _os_error(int(child_errno))
    return child, result


def _reply(work: Work, write_fd: int) -> None:
    """In the child: do the work, and write ``:RESULT`` or ``ERRNO:``."""
    try:
        reply = b":" + (work() or b"")
    except Exception as error:
        reply = b"%d:" % (getattr(error, "errno", 0) or errno.EIO)
    with open(write_fd, "wb") as pipe:
        pipe.write(reply)


def _os_error(number: int) -> OSError:
    return OSError(number, os.strerror(number))


def _unmount_if_used(namespace: Namespace) -> None:
    """Give processes that outlive the job the originals back, before the copies are removed."""
    others = (pid for pid in process_ids() if pid != namespace.holder)
    if not any(namespace_of(pid) == namespace.name for pid in others):
        return

    points = [point for point in read_points(namespace.directory) if not point.endswith(b"/")]
    with suppress(OSError):
        # No watcher is left to drop an anchor whose name becomes stale.
        anchors = {cover.point for cover in covers_in(namespace.table())}.difference(points)
        wrappers = wrapped_paths(namespace.directory)
        namespace.unmount([*wrappers, *reversed(points), *anchors], _UNMOUNT_MAX_S)


def _create_nvidia_devices() -> None:
    """Have NVIDIA's helper create the device files that are missing, as they are after a reboot.

    CUDA would call the helper itself, but that is a setuid program, and has no privileges in a user
    namespace. It comes with the driver. The options follow its source code, and no GPU has tested
    them. Raises OSError.
    """
    helper = shutil.which("nvidia-modprobe")
    if helper is None:
        return

    # This loads the driver too, if the node has a GPU. With -u, the helper makes no other devices.
    if not os.path.exists(f"{_DEVICES}/nvidia-uvm"):
        _call_nvidia_helper(helper, "-u", "-c=0")

    names = {minor: f"nvidia{minor}" for minor in _minors_of_gpus()}
    if names:
        names[_CONTROL_MINOR] = "nvidiactl"
    missing = [minor for minor, name in names.items() if not os.path.exists(f"{_DEVICES}/{name}")]
    if missing:
        _call_nvidia_helper(helper, *(f"-c={minor}" for minor in missing))


def _minors_of_gpus() -> list[str]:
    """The minor device numbers of the GPUs that the driver has found."""
    texts = (Path(path).read_text() for path in sorted(glob.glob(f"{_GPUS}/*/information")))
    return re.findall(r"^Device Minor:\s*(\d+)", "".join(texts), re.MULTILINE)


def _call_nvidia_helper(*command: str) -> None:
    """A failure is normal on a node without a GPU. On others, CUDA reports what it lacks."""
    nowhere = subprocess.DEVNULL
    subprocess.call(command, stdin=nowhere, stdout=nowhere, stderr=nowhere)


def _included_ssh_settings() -> dict[bytes, bytes]:
    """The content of each included file that ssh accepts as root's. Call this outside."""
    contents: dict[bytes, bytes] = {}
    pending = [_SSH_SETTINGS]
    while pending:
        path = pending.pop()
        content = None if path in contents else _read_if_trusted(path)
        if content is not None:
            contents[path] = content
            pending += _included_by(content)

    contents.pop(_SSH_SETTINGS, None)
    return contents


def _read_if_trusted(path: bytes) -> bytes | None:
    with suppress(OSError), open(path, "rb") as file:
        status = os.fstat(file.fileno())
        if status.st_uid == 0 and not status.st_mode & 0o022:
            return file.read()
    return None


def _included_by(content: bytes) -> list[bytes]:
    paths = []
    for pattern in b" ".join(_SSH_INCLUDE.findall(content)).split():
        paths += glob.glob(os.path.join(os.path.dirname(_SSH_SETTINGS), pattern.strip(b'"')))
    return paths


def _mount_ssh_settings(settings: dict[bytes, bytes], directory: str) -> None:
    """Mount a copy of each file, made in ``directory``. Call this inside. Raises OSError.

    ssh refuses an included settings file that belongs to neither root nor the user, and root's
    files appear in a user namespace with the overflow uid.
    """
    for number, (path, content) in enumerate(settings.items()):
        copy = Path(directory, f".swarmcache-ssh-{number}")
        copy.write_bytes(content)
        system_calls.bind(bytes(copy), path)
        system_calls.make_read_only(path)
