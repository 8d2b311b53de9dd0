"""Parsers for the files of /proc; see proc(5)."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import suppress
from typing import NamedTuple


class MountInfo(NamedTuple):
    """One line of a ``mountinfo`` file. Paths and the source keep their octal escapes."""

    mount_id: int
    device: bytes  # MAJOR:MINOR
    root: bytes
    point: bytes
    fs_type: bytes
    source: bytes
    options: bytes  # of the superblock


def parse_mountinfo(text: bytes) -> Iterator[MountInfo]:
    for line in text.split(b"\n")[:-1]:
        before, _, after = line.partition(b" - ")
        mount_id, _, device, root, point = before.split(b" ")[:5]
        yield MountInfo(int(mount_id), device, root, point, *after.split(b" ")[:3])


def mount_id_of(fd: int | str, process: str = "/proc/self") -> int:
    """The mount on which a process opened a file descriptor. Raises OSError."""
    with open(f"{process}/fdinfo/{fd}", "rb") as file:
        return next(int(line.split()[1]) for line in file if line.startswith(b"mnt_id:"))


class Process(NamedTuple):
    """A live process. ``environ`` is as it was at its start, and empty if it is hidden."""

    pid: int
    session: int
    start_ticks: int
    environ: dict[str, str]


def read_process(pid: int) -> Process | None:
    """None if the process has exited."""
    fields = _read(f"/proc/{pid}/stat").rpartition(b")")[2].split()
    # A zombie with further threads is a process whose main thread has exited.
    if not fields or (fields[0] == b"Z" and fields[17] == b"1"):
        return None
    variables = (
        each.partition("=") for each in os.fsdecode(_read(f"/proc/{pid}/environ")).split("\0")
    )
    return Process(
        pid, int(fields[3]), int(fields[19]), {name: text for name, _, text in variables}
    )


def processes_of(uid: int) -> Iterator[Process]:
    for name in filter(str.isdigit, os.listdir("/proc")):
        with suppress(OSError):
            if os.stat(f"/proc/{name}").st_uid == uid and (process := read_process(int(name))):
                yield process


def memory_limit_bytes(proc: str = "/proc") -> int:
    """The least of the machine's memory and the limits of this process's cgroups, v1 or v2."""
    limits = [os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")]
    mounts = list(parse_mountinfo(_read(f"{proc}/self/mountinfo")))
    for line in _read(f"{proc}/self/cgroup").splitlines():
        _, controllers, cgroup = line.split(b":", 2)
        for mount in mounts:
            if mount.fs_type == b"cgroup2" and not controllers:
                file = b"memory.max"
            elif mount.fs_type == b"cgroup" and all(
                b"memory" in each.split(b",") for each in (controllers, mount.options)
            ):
                file = b"memory.limit_in_bytes"
            else:
                continue
            names = cgroup.removeprefix(mount.root.rstrip(b"/")).split(b"/")
            for depth in range(len(names)):  # the limit of a job is above that of its step
                text = _read(b"/".join([mount.point, *names[: depth + 1], file])).strip()
                limits += [int(text)] if text.isdigit() else []
    return min(limits)


def _read(path: str | bytes) -> bytes:
    """Empty if the file is gone or hidden."""
    with suppress(OSError), open(path, "rb") as file:
        return file.read()
    return b""
