"""Recognises the cgroup that a scheduler has made for a job."""

from __future__ import annotations

import re

from swarmcache.system import procfs

# The match is the path of the job's cgroup. A job's processes may be in cgroups below it.
_JOB_CGROUP = re.compile(
    r"""
    .*?(?=/step_)  # Slurm has the steps below it. Since 26.05 its name need not have the job's id.
    |
    .*?/
    (?:
        job[._] | pbspro-  # job_47, job.47.2281.1700000000, pbspro-47.server
        # Open Cluster Scheduler: ocs6444.47.scope, or ocs6444-jobs-47.slice for a parallel job.
        # The admin chooses the first word.
        | (?<=-jobs\.slice/) [a-z0-9]+ (?: \. | -jobs- )
    )?
    (?P<number>[0-9]+) (?:[.\[][^/]*)? (?=/|$)  # PBS and Grid Engine need no prefix: 47.server
    """,
    re.VERBOSE,
)


def job_cgroups_of(pid: int, job: str | None = None) -> set[str]:
    """The paths of the jobs' cgroups that contain a process, in all hierarchies.

    With ``job``, an id from ``jobs_of``, none that has another number: a container's cgroup, such
    as ``/containers/9``, looks like that of a job. A cgroup above Slurm's steps counts whatever
    its name: ``/job_48/step_0`` is accepted for job 47, as a heterogeneous job needs.
    """
    matches = filter(None, map(_JOB_CGROUP.match, procfs.cgroups_of(pid)))
    return {
        match[0] for match in matches if job is None or match["number"] in (None, *job.split("_"))
    }
