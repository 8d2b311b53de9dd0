"""Finds the file workers of a process."""

from contextlib import suppress
from pathlib import Path


def workers_of(pid):
    """The ids of the running workers: the child that a process has started, and its forks."""
    parents = {}
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            if b"file_workers.worker" in (process / "cmdline").read_bytes():
                fields = (process / "stat").read_text().rpartition(")")[2].split()
                parents[int(process.name)] = int(fields[1])
    return [each for each, parent in parents.items() if pid in (parent, parents.get(parent))]


def is_running(pid):
    """Whether a process exists, and is no zombie."""
    with suppress(OSError):
        return bool(Path(f"/proc/{pid}/cmdline").read_bytes())
    return False
