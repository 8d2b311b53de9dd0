"""A Slurm epilog that removes what the swarms of a job have left on the node.

slurmd runs it as root when ``Epilog=`` in slurm.conf names ``swarmcache-slurm-epilog``. No process
of a job survives ``KillWait``, and removing many files takes longer than that.

Root only lists ``SWARMS_DIRS``. A child does the rest as the job's user. It starts no other
program, so the user cannot attach a debugger to it and run code outside the job.
"""

from __future__ import annotations

import os
import pwd
import select
from contextlib import ExitStack
from typing import NoReturn

from swarmcache.run.workspace import leftovers
from swarmcache.run.workspace.owners import needed_unless_of
from swarmcache.run.workspace.places import socket_places
from swarmcache.system.console import report

# Slurm shows the node as completing meanwhile. A longer removal continues in the background.
WAIT_MAX_S = 60.0


def main() -> int:
    """Start the removal in a child, and wait for it up to ``WAIT_MAX_S``.

    Always returns 0, because slurmd drains a node whose epilog fails.
    """
    if not (uid := os.environ.get("SLURM_JOB_UID", "")).isdecimal():
        report("slurm epilog: SLURM_JOB_UID is no user id; name this program in Epilog=")
        return 0
    try:
        errors, errors_end = os.pipe()
        if os.fork() == 0:
            _become_remover(int(uid), errors_end)
        os.close(errors_end)
        if not select.select([errors], [], [], WAIT_MAX_S)[0]:
            report(f"slurm epilog: the removal for uid {uid} continues in the background")
        elif error := os.read(errors, select.PIPE_BUF):
            report(f"slurm epilog: {error.decode(errors='replace')}")
    except OSError as failure:
        report(f"slurm epilog: {failure}")
    return 0


def _become_remover(uid: int, errors_fd: int) -> NoReturn:
    """In the child: detach, remove the user's leftovers, and write any error to ``errors_fd``.

    It detaches because slurmd waits for the end of the epilog's output, and then kills its process
    group.
    """
    try:
        os.setsid()
        os.chdir("/")
        null = os.open(os.devnull, os.O_RDWR)
        for fd in (0, 1, 2):
            os.dup2(null, fd)
        parents = [place.path for place in socket_places()]
        # Most jobs have no swarm, and then cost the directory service nothing.
        if any(leftovers.names_of_swarms(parent, uid) for parent in parents):
            _become_user(uid)
            # The swarm of a heterogeneous job is named after the first component.
            job = os.environ.get("SLURM_HET_JOB_ID") or os.environ.get("SLURM_JOB_ID", "")
            with ExitStack() as locks:
                leftovers.remove(leftovers.seize(parents, locks, needed_unless_of(job)))
    except (OSError, KeyError) as error:
        os.write(errors_fd, f"cannot remove the files of uid {uid}: {error}".encode())
    finally:
        os._exit(0)


def _become_user(uid: int) -> None:
    """Take the user's ids and groups, which the path to a cache may need.

    Raises KeyError, OSError.
    """
    if uid != os.geteuid():
        user = pwd.getpwuid(uid)
        os.initgroups(user.pw_name, user.pw_gid)
        os.setgid(user.pw_gid)
        os.setuid(uid)
