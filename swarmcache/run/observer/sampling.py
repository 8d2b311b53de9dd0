"""Samples the files that the job's processes have open or mapped. It reads only /proc."""

from __future__ import annotations

import mmap
import os
from collections.abc import Iterator
from contextlib import suppress
from typing import NamedTuple

from msgspec import Struct, field

from swarmcache.run.job_processes import names_swarm
from swarmcache.run.observer.own_reads import is_swarmcache
from swarmcache.run.processes import HELPER_VARIABLE
from swarmcache.system import procfs
from swarmcache.system.job_mounts import namespace_of

# A new process may get the job's variables only when it executes its program.
_UNDECIDED_S = 2.0
_SEARCH_PAUSE_MAX_S = 2.0
_MAPS_PAUSE_MIN_S, _MAPS_PAUSE_MAX_S = 0.03, 20.0  # it doubles, since a process may have thousands
# The files that a process reads after its last sample, or without ever being sampled.
_UNSEEN_BYTES = 16 << 20
_DELETED = b" (deleted)"


class Program(NamedTuple):
    """What a process of the job has been started with."""

    words: list[bytes]
    working_directory: bytes
    environ: dict[str, str]


class OpenFile(NamedTuple):
    """A file that a process of the job has open or mapped.

    ``sees_mounts``: the process is in another mount namespace than the observer.
    """

    path: bytes
    is_written: bool
    sees_mounts: bool


class _Member(Struct):
    """A process of the job."""

    command_line: bytes = b""
    is_swarmcache: bool = False
    sees_mounts: bool = False
    read_bytes: int = 0
    maps_at_s: float = 0.0
    maps_pause_s: float = _MAPS_PAUSE_MIN_S
    open_paths: set[bytes] = field(default_factory=set)  # at the last sample


class Sampler:
    """Follows the processes that have the swarm's name in a variable, and their children."""

    def __init__(self, swarm: str) -> None:
        self._swarm = swarm
        self._namespace = namespace_of("self")
        self._members: dict[int, _Member] = {}
        self._first_seen_s = dict.fromkeys(procfs.process_ids(), -_UNDECIDED_S)
        self._undecided = set(self._first_seen_s)  # the command may not have waited
        self._last_pid = b""
        self._search_at_s = 0.0
        self.read_max_bytes = _UNSEEN_BYTES  # by all processes, from any file system

    def sample(self, now_s: float) -> Iterator[Program | OpenFile]:
        """What is new since the last sample."""
        self._find_new_processes(now_s)
        for pid in sorted(self._undecided):
            self._decide(pid, now_s)

        for pid, member in list(self._members.items()):
            try:
                yield from self._sample(pid, member, now_s)
            except OSError:
                del self._members[pid]

    def _find_new_processes(self, now_s: float) -> None:
        """Add new processes to the undecided ones.

        /proc is listed rarely unless one has started.
        """
        last_pid = procfs.last_process_id()
        if last_pid == self._last_pid and now_s < self._search_at_s:
            return

        self._last_pid, self._search_at_s = last_pid, now_s + _SEARCH_PAUSE_MAX_S
        known = self._first_seen_s
        self._first_seen_s = {pid: known.get(pid, now_s) for pid in procfs.process_ids()}
        self._undecided |= self._first_seen_s.keys() - known.keys()

    def _decide(self, pid: int, now_s: float) -> None:
        """Accept a process that belongs to the job. Dismiss any other after ``_UNDECIDED_S``."""
        process = procfs.read_process(pid)
        if process is not None and self._belongs(process):
            self._members[pid] = _Member()
        elif process is not None and now_s < self._first_seen_s.get(pid, 0.0) + _UNDECIDED_S:
            return
        self._undecided.remove(pid)

    def _belongs(self, process: procfs.Process) -> bool:
        if HELPER_VARIABLE in process.environ:
            return False
        return process.parent in self._members or names_swarm(process, self._swarm)

    def _sample(self, pid: int, member: _Member, now_s: float) -> Iterator[Program | OpenFile]:
        """Yield a process's new program and files. Raises OSError if the process has exited."""
        command_line = _command_line_of(pid)
        if command_line and command_line != member.command_line:
            yield from self._note_program(pid, member, command_line)
        if member.is_swarmcache or not command_line:
            return

        files: list[OpenFile] = []
        with suppress(OSError):  # it has exited, which the next sample finds too
            files.extend(self._new_files(pid, member, now_s))
            if _command_line_of(pid) not in (command_line, b""):
                return  # the files may be those of a new program, which may be swarmcache's
        yield from files

    def _new_files(self, pid: int, member: _Member, now_s: float) -> Iterator[OpenFile]:
        """The files that a process has opened or mapped. Also counts the bytes that it has read."""
        yield from _newly_opened(f"/proc/{pid}", member)

        further_bytes = max(0, _bytes_read_by(pid) - member.read_bytes)
        member.read_bytes += further_bytes
        self.read_max_bytes += further_bytes

        if now_s >= member.maps_at_s:
            member.maps_at_s = now_s + member.maps_pause_s
            member.maps_pause_s = min(2 * member.maps_pause_s, _MAPS_PAUSE_MAX_S)
            for _, path in procfs.mapped_files(f"/proc/{pid}"):
                if _is_file_name(path):
                    yield OpenFile(path, is_written=False, sees_mounts=member.sees_mounts)

    def _note_program(self, pid: int, member: _Member, command_line: bytes) -> Iterator[Program]:
        """Note that a process runs a new command, and yield that unless it is swarmcache's own."""
        words = command_line.rstrip(b"\0").split(b"\0")
        member.command_line = command_line
        member.is_swarmcache = is_swarmcache(words)
        member.sees_mounts = namespace_of(pid) != self._namespace
        member.maps_at_s, member.maps_pause_s = 0.0, _MAPS_PAUSE_MIN_S
        member.open_paths = set()

        process = procfs.read_process(pid)
        if process is not None and not member.is_swarmcache:
            yield Program(words, os.readlink(b"/proc/%d/cwd" % pid), process.environ)


def _command_line_of(pid: int) -> bytes:
    """Empty while a process exits or changes its program. Raises OSError."""
    with open(f"/proc/{pid}/cmdline", "rb", 0) as file:
        return file.read(1 << 16)


def _newly_opened(process: str, member: _Member) -> Iterator[OpenFile]:
    """The files that a process has opened since the last sample. Raises OSError."""
    former_paths = member.open_paths
    member.open_paths = set()
    for fd, path in procfs.descriptors_of(process):
        if not _is_file_name(path):
            continue
        member.open_paths.add(path)
        if path in former_paths:
            continue

        with suppress(OSError):
            is_written = procfs.is_open_for_writing(fd, process)
            if os.readlink(f"{process}/fd/{fd}".encode()) == path:  # or the number was reused
                yield OpenFile(path, is_written, member.sees_mounts)


def _bytes_read_by(pid: int) -> int:
    """What a process and its finished children have read, and its resident mapped pages."""
    with suppress(OSError), open(f"/proc/{pid}/io", "rb", 0) as io:
        with open(f"/proc/{pid}/statm", "rb", 0) as statm:
            mapped_bytes = int(statm.read(256).split()[2]) * mmap.PAGESIZE
        return mapped_bytes + int(io.read(256).split()[1])  # rchar
    return 0


def _is_file_name(path: bytes) -> bool:
    return path.startswith(b"/") and not path.endswith(_DELETED)
