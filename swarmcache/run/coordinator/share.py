"""The coordinator's part of ``--share``: the meeting place's path and secret, and advice to arrays.

The daemons do the rest (``membership/sharing.py``).
"""

from __future__ import annotations

import os
import re
import select
import signal
from collections.abc import Mapping
from contextlib import suppress

import msgspec

from swarmcache.errors import SwarmcacheError
from swarmcache.run.logic.protocol import ALONE, Plan
from swarmcache.run.processes import fork_child
from swarmcache.system.console import BadOption, report
from swarmcache.system.files.mount_table import current_mounts, find_mount
from swarmcache.values.locations import NO_JOB, SHARE_NAME_PATTERN

_ELSEWHERE = "set XDG_STATE_HOME to a directory of yours that all nodes can write"
_WAIT_MAX_S = 24 * 3600.0  # ``select`` rejects an infinite timeout


class _Found(msgspec.Struct):
    """The secret, or else the problem. ``remote``: the place is on a network file system."""

    secret: bytes = b""
    remote: bool = True
    problem: str = ""


def checked_name(name: str | None) -> str | None:
    """Return the value of ``--share`` if it is valid. Raises BadOption."""
    if name is not None and not re.fullmatch(SHARE_NAME_PATTERN, name):
        raise BadOption(
            "--share", "expected up to 100 letters, digits and _.+-, starting with none of .+-"
        )
    return name


def shared(plan: Plan, name: str, environ: Mapping[str, str], timeout_s: float) -> Plan:
    """The plan with the secret and the meeting place of the swarm of this name.

    If the place is unusable, this reports why and returns ``plan`` unchanged.
    """
    state = environ.get("XDG_STATE_HOME", "")
    if not os.path.isabs(state):
        state = os.path.expanduser("~/.local/state")
    root = os.path.join(state, "swarmcache", "share")
    found = _visit(root, name, timeout_s)
    if found.problem:
        report(f"{ALONE}: {found.problem}")
        return plan
    if not found.remote and plan.job != NO_JOB:
        report(
            f"--share: {root} is on a local disk, so jobs on other nodes may not find this one:"
            f" {_ELSEWHERE}"
        )
    return msgspec.structs.replace(plan, secret=found.secret, meeting_root=os.fsencode(root))


def advice_to_array(environ: Mapping[str, str]) -> str:
    """What a job without ``--share`` is told; empty unless it is a task of an array."""
    indexes = ["SLURM_ARRAY_TASK_ID", "PBS_ARRAY_INDEX", "PBS_ARRAYID", "SGE_TASK_ID"]
    is_task = any(environ.get(name, "").isdigit() for name in indexes)
    is_lsf_task = environ.get("LSB_JOBINDEX", "0") != "0"
    is_only_task = environ.get("SLURM_ARRAY_TASK_COUNT") == "1"
    if (is_task or is_lsf_task) and not is_only_task:
        return "add --share NAME so that the tasks of this array read their common data only once"
    return ""


def _visit(root: str, name: str, timeout_s: float) -> _Found:
    """Get the swarm's secret from the meeting place at ``root``, within a timeout.

    A child process reads it, because only a fatal signal ends a wait for a hung file server.
    """
    if not os.path.isabs(root):
        return _Found(problem=f"there is no home directory for the meeting place: {_ELSEWHERE}")
    result, result_end = os.pipe()
    child = fork_child(lambda: _visit_as_child(root, name, result_end))
    os.close(result_end)
    with open(result, "rb") as pipe:
        if not select.select([pipe], [], [], min(timeout_s, _WAIT_MAX_S))[0]:
            os.kill(child, signal.SIGKILL)
            return _Found(problem=f"{root} has not responded in {timeout_s:g} s (--start-timeout)")
        data = pipe.read()
    with suppress(ChildProcessError):  # SIGCHLD may be ignored
        os.waitpid(child, 0)
    if not data:
        return _Found(problem=f"the process that reads {root} has died")
    return msgspec.msgpack.decode(data, type=_Found)


def _visit_as_child(root: str, name: str, result_fd: int) -> None:
    for fd in {0, 1, 2} - {result_fd}:  # a hung process must not keep the job's pipes open
        os.dup2(os.open(os.devnull, os.O_RDWR), fd)
    found = _read(root, name)
    found.problem = found.problem.encode(errors="replace").decode()
    os.write(result_fd, msgspec.msgpack.encode(found))


def _read(root: str, name: str) -> _Found:
    """Derive the secret of the swarm ``name`` from the user's secret in ``root``."""
    import hmac  # only the child pays for these modules

    from swarmcache.system.private_secret import read_secret

    try:
        secret = hmac.new(read_secret(root), name.encode(), "sha256").hexdigest().encode()
        mount = find_mount(current_mounts(), os.fsencode(os.path.realpath(root)))
    except SwarmcacheError as error:
        return _Found(problem=str(error))
    except OSError as error:
        return _Found(problem=f"cannot use {root}: {error.strerror}: {_ELSEWHERE}")
    return _Found(secret, mount.remote)
