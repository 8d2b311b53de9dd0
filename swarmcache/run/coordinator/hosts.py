"""Finds the job's nodes, and builds the commands that start an agent on each."""

from __future__ import annotations

import os
import re
import shlex
import socket
import subprocess
from collections.abc import Iterable, Mapping

from msgspec.structs import replace

from swarmcache.errors import ConfigError, LocalError
from swarmcache.run.coordinator.flux import flux_launchers
from swarmcache.run.coordinator.launcher import Launcher, local_launcher
from swarmcache.run.coordinator.slurm import slurm_launchers
from swarmcache.run.coordinator.tasks import SRUN, task_of
from swarmcache.run.logic.protocol import NCCL_VARIABLE
from swarmcache.run.processes import HELPER_VARIABLE, agent_command
from swarmcache.run.workspace.places import SCRATCH_VARIABLES
from swarmcache.system.console import report
from swarmcache.system.schedulers import output_of
from swarmcache.values.locations import job_of, swarm_prefix

_SSH_OPTIONS = ("-T", "-x", "-oBatchMode=yes", "-oConnectTimeout=20", "-oServerAliveInterval=60")
# What a Python from an environment module needs to start. ssh passes no variables on.
_PYTHON_VARIABLES = ("LD_LIBRARY_PATH", "PYTHONHOME", "PYTHONPATH", "PYTHONUSERBASE")
# For the choice of disk and network. The plan has the others, where a node's own value wins.
_SITE_VARIABLES = (NCCL_VARIABLE, *(name for name in SCRATCH_VARIABLES if "TMPDIR" not in name))
_HOST_FILES = ("PBS_NODEFILE", "PE_HOSTFILE", "LSB_DJOB_HOSTFILE")
_QRSH = ("qrsh", "-inherit")
_VERSION_WITH_SPARE_TASK = "SGE 8.1."
_REQUIRED_SETTINGS = (["control_slaves", "TRUE"], ["job_is_first_task", "FALSE"])
_QCONF_WAIT_MAX_S = 10.0


def find_launchers(
    hosts: str | None, environ: Mapping[str, str], *, daemons: bool = True, stays: bool = True
) -> list[Launcher]:
    """Choose the launchers for ``--hosts``, or else for the allocation. Raises ConfigError.

    ``daemons``: the agents start daemons. ``stays``: they stay until the job ends.
    """
    environ = {**environ, HELPER_VARIABLE: "1"}
    if hosts is not None:
        return _for_hosts(hosts.split(","), "--hosts", environ)

    # Flux comes first, since its instance may be part of another scheduler's job. If srun has
    # started the instance, its script inherits the variables of a task.
    task = task_of(environ)
    may_be_flux_script = task is None or task.launcher == SRUN
    if may_be_flux_script and (launchers := flux_launchers(environ)):
        return launchers

    if daemons and task and task.is_first:
        report(task.warning)

    if environ.get("SLURM_JOB_ID"):
        return slurm_launchers(environ, stays=stays)
    for variable in _HOST_FILES:
        if file := environ.get(variable):
            try:
                with open(file, errors="replace") as lines:
                    names = [line.split()[0] for line in lines if line.strip()]
                launchers = _for_hosts(names, file, environ)
                return _with_qrsh(launchers, environ) if variable == "PE_HOSTFILE" else launchers
            except (OSError, ConfigError) as error:
                report(f"cannot use ${variable}, so only this node gets a daemon: {error}")
    return [local_launcher(environ)]


def _for_hosts(names: Iterable[str], origin: str, environ: Mapping[str, str]) -> list[Launcher]:
    """One launcher per host: a child process for this one, and ssh for the others.

    ``origin`` says in an error where the names come from. Raises ConfigError.
    """
    own = socket.gethostname()
    remote = _remote_command(environ)
    launchers = {}
    for name in map(str.strip, names):
        if not re.fullmatch(r"[\w:][\w.:%-]*", name):
            raise ConfigError(f"{origin}: {name!r} is not a host name")
        if name in ("localhost", own, own.partition(".")[0]) or name.startswith(f"{own}."):
            launchers[own] = local_launcher(environ)
        else:
            launchers[name] = Launcher(["ssh", *_SSH_OPTIONS, name, remote], [name], environ)
    if not launchers:
        raise ConfigError(f"{origin} names no host")
    return list(launchers.values())


def _with_qrsh(launchers: list[Launcher], environ: Mapping[str, str]) -> list[Launcher]:
    """Make Grid Engine's qrsh the fallback of each ssh, or add a hint why it cannot be."""
    local = local_launcher(environ)
    if launchers == [local]:
        return launchers

    try:
        _reserve_spare_tasks(environ, on_first_host=launchers[0] == local)
    except _NoSpareTask as error:
        hint = f"qrsh -inherit is not used, because {error}"
        return [each if each == local else replace(each, hint=hint) for each in launchers]

    remote = _remote_command(environ)
    result = [local]
    for ssh in launchers[1:]:
        qrsh = Launcher([*_QRSH, *ssh.nodes, remote], ssh.nodes, environ, vital=True)
        result.append(replace(ssh, fallback=qrsh))
    return result


def _remote_command(environ: Mapping[str, str]) -> str:
    """The line with which the shell of another host starts an agent."""
    passed = filter(environ.get, (HELPER_VARIABLE, *_PYTHON_VARIABLES, *_SITE_VARIABLES))
    return shlex.join(["env", *(f"{name}={environ[name]}" for name in passed), *agent_command()])


class _NoSpareTask(LocalError):
    """An agent from qrsh might take a slot that the job needs. The message says why."""


def _reserve_spare_tasks(environ: Mapping[str, str], *, on_first_host: bool) -> None:
    """Reserve the other hosts' spare tasks until this process exits. Raises _NoSpareTask.

    A host of Grid Engine accepts one task for each slot that the job has there, and an agent from
    ``qrsh -inherit`` is a task. With ``job_is_first_task FALSE``, version 8.1 accepts one more on
    every host: the *spare task*. On the first host that is the job script, and on the others it is
    free.
    """
    if not on_first_host:
        raise _NoSpareTask("this is not the job's first host")

    version = _qconf(environ, "-help").partition("\n")[0]
    if not version.startswith(_VERSION_WITH_SPARE_TASK):
        raise _NoSpareTask(f"under {version} it may take one of the job's slots")

    name = environ.get("PE", "")
    settings = [line.split() for line in _qconf(environ, "-sp", name).splitlines()]
    for required in _REQUIRED_SETTINGS:
        if required not in settings:
            raise _NoSpareTask(f"the parallel environment {name} lacks '{' '.join(required)}'")

    # An abstract socket is a lock that leaves no file behind.
    with socket.socket(socket.AF_UNIX) as lock:
        try:
            lock.bind(f"\0{swarm_prefix(os.geteuid())}{job_of(environ)}.qrsh")
        except OSError as error:
            raise _NoSpareTask("another 'run' or 'start' of this job uses it") from error
        lock.detach()


def _qconf(environ: Mapping[str, str], *arguments: str) -> str:
    """The output of qconf. Raises _NoSpareTask."""
    try:
        return output_of(["qconf", *arguments], environ, _QCONF_WAIT_MAX_S)
    except (OSError, subprocess.SubprocessError) as error:
        raise _NoSpareTask(f"'qconf {' '.join(arguments)}' fails on this host") from error
