"""``swarmcache exec``: enters the job's namespace on this node, and becomes a command.

If that is impossible the command still runs, on the originals.
"""

from __future__ import annotations

import os
import sys

from swarmcache.base.job_mounts import LINKS_SUFFIX, find_record, namespace_of
from swarmcache.base.locations import (
    MOUNTS_VARIABLE,
    SWARMS_DIRS,
    is_of_another_job,
    jobs_of,
    swarm_prefix,
)
from swarmcache.commands import EXIT_CANNOT_EXECUTE, EXIT_NOT_FOUND, report
from swarmcache.commands.run import system_calls

TYPE_CHECKING = False  # avoids importing typing
if TYPE_CHECKING:
    from collections.abc import Callable, Mapping


def entering(swarm: str) -> list[str]:
    """The words in front of a command that is to run in the namespace of this swarm."""
    return [sys.executable, "-IS", f"{os.path.dirname(__file__)}/__main__.py", "enter", swarm]


def prepare_exec(command: list[str]) -> Callable[[], int]:
    return lambda: run_inside(swarm_named_in(os.environ) or _only_swarm(), command)


def swarm_named_in(environ: Mapping[str, str]) -> str:
    """The swarm of ``run --mount``, unless the variable is inherited from a submitting job."""
    swarm = environ.get(MOUNTS_VARIABLE, "")
    return "" if is_of_another_job(swarm, environ, os.geteuid()) else swarm


def _only_swarm() -> str:
    """For a task whose launcher has passed no variables on. Empty outside a job."""
    if not (jobs_of(os.environ) or "SSH_CONNECTION" in os.environ):
        return ""
    uid, swarms = os.geteuid(), set()
    for parent in SWARMS_DIRS:
        for name in os.listdir(parent) if os.access(parent, os.R_OK) else ():
            swarm = name.removesuffix(LINKS_SUFFIX)
            if name.startswith(swarm_prefix(uid)) and not is_of_another_job(swarm, os.environ, uid):
                record = find_record(swarm)
                if record and record[2] in (namespace_of(record[1]), namespace_of("self")):
                    swarms.add(swarm)
    if len(swarms) > 1:
        report(
            "exec: several of your jobs have mounts on this node, so the command reads the"
            f" originals: have the launcher pass on the variable {MOUNTS_VARIABLE}"
        )
    return swarms.pop() if len(swarms) == 1 else ""


def run_inside(swarm: str, command: list[str], *, or_here: bool = False) -> int:
    """``or_here``: also look for the program in the working directory, as srun does."""
    record = find_record(swarm) if swarm else None
    if record is not None and record[2] != namespace_of("self"):
        try:
            _enter(*record[1:])
        except OSError as error:
            report(
                f"--mount: {command[0]} reads the originals on {os.uname().nodename}: cannot enter"
                f" the job's namespace: {error.strerror}"
            )
    return execute(command, swarm, or_here=or_here)


def _enter(holder: int, namespace: str) -> None:
    directory, former = os.getcwdb(), os.open(".", os.O_PATH)
    system_calls.join(holder, namespace)
    try:
        os.chdir(directory)  # by name, since it may be mounted over
    except OSError:
        os.fchdir(former)


def execute(command: list[str], swarm: str = "", *, or_here: bool = False) -> int:
    """Become the command, without what Python has changed. Returns the exit code of a failure."""
    system_calls.restore_signals()
    with open("/proc/self/environ", "rb") as file:  # Python may have set LC_CTYPE
        pairs = [each.partition(b"=") for each in file.read().split(b"\0")]
    environ = {name: value for name, _, value in pairs if name}
    if swarm:
        environ[MOUNTS_VARIABLE.encode()] = os.fsencode(swarm)
    failure: OSError = FileNotFoundError(0, "command not found")
    places = [*os.environ.get("PATH", os.defpath).split(":"), *(["."] if or_here else [])]
    for place in [""] if "/" in command[0] else places:
        try:
            os.execve(os.path.join(place, command[0]), command, environ)  # noqa: S606
        except ValueError:  # an empty name
            break
        except OSError as error:
            if os.path.exists(os.path.join(place, command[0])):
                failure = error
    report(f"cannot run {command[0]}: {failure.strerror}")
    return EXIT_NOT_FOUND if isinstance(failure, FileNotFoundError) else EXIT_CANNOT_EXECUTE
