"""Starts the agents of a Slurm job, in a step of their own for each component of the job.

A step also on one node, because Slurm kills the rest of the batch step, without a warning, as soon
as the batch script has exited.
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
from collections.abc import Mapping
from contextlib import suppress

from msgspec.structs import replace

from swarmcache.run.coordinator.launcher import Launcher, local_launcher
from swarmcache.run.coordinator.tasks import is_task_of_srun, number_in
from swarmcache.run.processes import agent_command
from swarmcache.system.console import report
from swarmcache.system.schedulers import output_of
from swarmcache.values.locations import slurm_components

# Other variables describe the job's own tasks (--gpus-per-task, --mem-per-cpu, --output ...), and
# srun would apply them to the agents.
_VARIABLES_KEPT = re.compile(r"SLURM_(CONF(_SERVER)?|JOB_ID|JWT|TMPDIR|\w*CLUSTER(_NAME)?)")
# Those of pyxis would put the agents into the job's container.
_PREFIXES_DROPPED = ("SLURM_", "SRUN_", "PYXIS_", "_SLURM_SPANK_OPTION_pyxis_")
_OPTIONS = (
    "--job-name=swarmcache",
    # Leave the memory and the GPUs available to the job's steps.
    *("--mem=0", "--gres=none", "--cpu-bind=none", "--mpi=none"),
    # The other agents continue if one fails.
    *("--no-kill", "--kill-on-bad-exit=0", "--wait=0"),
    *("--ntasks-per-node=1", "--label", "--export=ALL", "--chdir=/", "--quiet"),
)
# srun answers SIGTERM by killing its step, even if told to ignore it. proctrack/linuxproc signals
# all descendants of the batch script, so srun is made the child of an orphan.
_DETACHED = ("/bin/sh", "-c", 'exec 3<&0; { "$@"; exit; } <&3 3<&- &', "sh")
# Steps overlap by default before the first version. Before the second, both sides must agree to.
_OVERLAP_OPTION_SINCE, _OVERLAP_ONE_SIDED_SINCE = (20, 11), (22, 5)
# Slingshot has resources for only a few steps on a node, and TCP needs none of them. An earlier
# plugin rejects the word.
_NO_VNI_SINCE = (23, 2, 1)
_VERSION_WAIT_MAX_S = 10.0
_OUTSIDE_ALLOCATION = {
    "srun": (
        "this is outside a Slurm allocation, so only this host gets copies, and the tasks of srun"
        " get none: use 'salloc --nodes=N swarmcache run ... -- srun ...', or a batch script"
    ),
    "sbatch": (
        "this is outside a Slurm allocation, so only this host gets copies, and the job of sbatch"
        " gets none: put 'swarmcache run ... -- COMMAND' into the batch script, and submit that"
        " with plain 'sbatch'"
    ),
}


def warning_outside_allocation(program: str, environ: Mapping[str, str]) -> str | None:
    """The warning for a command that starts a new Slurm job, whose nodes ``run`` cannot know."""
    if environ.get("SLURM_JOB_ID"):
        return None
    return _OUTSIDE_ALLOCATION.get(os.path.basename(program))


def slurm_launchers(environ: Mapping[str, str], *, stays: bool) -> list[Launcher]:
    """One srun per component of the job, or a local launcher if no step is possible or needed.

    ``stays``: the agents stay until the job ends.
    """
    local, groups = local_launcher(environ), _suffixes(environ)
    counts = [number_in(environ, f"SLURM_JOB_NUM_NODES{suffix}") or 1 for suffix in groups]
    only_here = counts == [1] and "SLURMD_NODENAME" in environ
    if is_task_of_srun(environ):
        return [local]
    if only_here and not stays:
        return [local]
    if shutil.which("srun", path=environ.get("PATH")) is None:
        if not only_here:
            report("srun is not in PATH, so only this node gets a daemon: add it, or use --hosts")
        return [local]

    version = _version(environ)
    # In these versions the agents' step blocks those steps of the job that lack --overlap.
    exclusive = _OVERLAP_OPTION_SINCE <= version < _OVERLAP_ONE_SIDED_SINCE
    if only_here and exclusive:
        return [local]

    kept = {
        name: value
        for name, value in environ.items()
        if not name.startswith(_PREFIXES_DROPPED) or _VARIABLES_KEPT.fullmatch(name)
    }
    launchers: list[Launcher] = []
    for group, count in enumerate(counts):
        command = [*_DETACHED, "srun", f"--nodes={count}", f"--ntasks={count}", *_OPTIONS]
        command += ["--overlap"] if version >= _OVERLAP_OPTION_SINCE else []
        command += ["--network=no_vni"] if version >= _NO_VNI_SINCE else []
        command += [f"--het-group={group}"] if len(counts) > 1 else []
        first = sum(counts[:group])
        nodes = [f"node {first + index} of the job" for index in range(count)]
        command += agent_command()
        step = Launcher(command, nodes, kept, labelled=True, exclusive=exclusive, is_step=True)
        launchers.append(step)
    if not only_here:
        return launchers

    fallback = replace(local, drawback="a cancelled job may leave its cache, for lack of a step")
    return [replace(launchers[0], fallback=fallback)]


def memory_bytes(environ: Mapping[str, str]) -> int | None:
    """The least memory that the job has on any of its nodes, if its variables say so."""
    found_mib = []
    for suffix in _suffixes(environ):
        cpus = _counts(environ, f"SLURM_JOB_CPUS_PER_NODE{suffix}")
        per_cpu_mib = number_in(environ, f"SLURM_MEM_PER_CPU{suffix}")
        gpus = number_in(environ, "SLURM_GPUS_ON_NODE")
        found_mib += [
            number_in(environ, f"SLURM_MEM_PER_NODE{suffix}"),
            per_cpu_mib * min(cpus, default=0),
            number_in(environ, f"SLURM_MEM_PER_GPU{suffix}") * gpus,
        ]
    return min((mib << 20 for mib in found_mib if mib), default=None)


def swarms_per_node(environ: Mapping[str, str]) -> int:
    """The most swarms that share a node's memory, because each task starts one."""
    tasks = _counts(environ, "SLURM_STEP_TASKS_PER_NODE") if is_task_of_srun(environ) else []
    return max([1, *tasks])


def _counts(environ: Mapping[str, str], name: str) -> list[int]:
    """The numbers in a value such as "72(x2),36", which means 72 on two nodes and 36 on one."""
    return [int(each) for each in re.findall(r"(?:^|,)(\d+)", environ.get(name, ""))]


def _suffixes(environ: Mapping[str, str]) -> list[str]:
    """What follows the name of a variable, for each component of the job."""
    return [f"_HET_GROUP_{group}" for group in range(len(slurm_components(environ)))] or [""]


def _version(environ: Mapping[str, str]) -> tuple[int, ...]:
    """The year, month and patch level of srun's release. An unknown one counts as recent."""
    with suppress(OSError, subprocess.SubprocessError):
        output = output_of(["srun", "--version"], environ, _VERSION_WAIT_MAX_S)
        if found := re.search(r"(\d+)\.(\d+)\.(\d+)", output):
            return tuple(map(int, found.groups()))
    return _OVERLAP_ONE_SIDED_SINCE
