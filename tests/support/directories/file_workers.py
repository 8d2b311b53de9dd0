"""Finds the file workers of a process, and kills them at a chosen moment."""

import os
import signal
import sys
import threading
import time
from contextlib import suppress
from pathlib import Path

from swarmcache.system.service import worker_count
from swarmcache.system.workers import pool, worker


def workers_of(pid):
    """The ids of the running workers: the forks of the child that a process has started."""
    parents = {}
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            if worker.__name__.encode() in (process / "cmdline").read_bytes():
                fields = (process / "stat").read_text().rpartition(")")[2].split()
                parents[int(process.name)] = int(fields[1])
    return [each for each, parent in parents.items() if parents.get(parent) == pid]


def is_running(pid):
    """Whether a process exists, and is no zombie."""
    with suppress(OSError):
        return bool(Path(f"/proc/{pid}/cmdline").read_bytes())
    return False


def kill_workers_once_in_each_operation(replace=setattr):
    """Make this process kill its workers just after it has sent them the first batch of each kind.

    Until then each batch waits for workers. "killed in OPERATION" goes to stderr.
    """
    run, send, killed, lock = pool.FileWorkers.run, worker.send, set(), threading.Lock()

    def run_in_workers(workers, operation, *arguments, **options):
        while operation.__name__ not in killed and not workers.is_up:
            workers.expect(workers._start_files)
            time.sleep(0.01)
        return run(workers, operation, *arguments, **options)

    def send_and_kill(sock, task, fds=()):
        with lock:
            send(sock, task, fds)
            if task is not None and task[0] not in killed:
                killed.add(task[0])
                for pid in workers_of(os.getpid()):
                    with suppress(ProcessLookupError):
                        os.kill(pid, signal.SIGKILL)
                print("killed in", task[0], file=sys.stderr, flush=True)

    replace(os, "sched_getaffinity", lambda _: {0, 1, 2})
    replace(worker_count, "_quota_cores", lambda: 3)
    replace(pool.FileWorkers, "run", run_in_workers)
    replace(worker, "send", send_and_kill)
