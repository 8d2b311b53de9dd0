"""What the environment says: Hugging Face's variables, the job, and what ``run`` has changed."""

from __future__ import annotations

import json
import os
import re
from collections.abc import Mapping

import msgspec

from swarmcache.values.locations import slurm_components

RUN_VARIABLE = "_SWARMCACHE_HUB"
CACHE_VARIABLES = ("HF_HUB_CACHE", "HUGGINGFACE_HUB_CACHE")  # the first one counts
OFFLINE_VARIABLES = ("HF_HUB_OFFLINE", "TRANSFORMERS_OFFLINE")  # likewise


class Run(msgspec.Struct):
    """What ``run`` tells its job in ``RUN_VARIABLE``.

    ``commits``: the commits that it has chosen, by ``HubName.key``. ``changed``: for each variable
    that it has set, the new value and the user's former one.
    """

    job: str = ""
    commits: dict[str, str] = {}
    changed: dict[str, tuple[str, str | None]] = {}


class Variables:
    """The environment as the user has set it, with the changes of ``run`` undone.

    ``commits``: the commits that an enclosing ``run`` has chosen.
    """

    def __init__(self, environ: Mapping[str, str]) -> None:
        try:
            run = msgspec.convert(json.loads(environ.get(RUN_VARIABLE, "{}")), Run)
        except (ValueError, msgspec.ValidationError):
            run = Run()
        self.environ = dict(environ)
        for variable, (ours, theirs) in run.changed.items():
            if environ.get(variable) == ours:
                del self.environ[variable]
                self.environ |= {} if theirs is None else {variable: theirs}
        self.job = _submission_of(environ)
        # A job that was submitted from inside ``run`` inherits the variable.
        self.commits = run.commits if self.job in ("", run.job) else {}

    def first(self, *variables: str) -> str:
        """The value of the first of these variables that is not empty, or ""."""
        return next(filter(None, map(self.environ.get, variables)), "")

    def directory(self, *variables: str) -> str:
        """The absolute path in the first of these variables that is set; empty if none is."""
        if not (path := self.first(*variables)):
            return ""
        if path.partition("/")[0] == "~":
            path = (self.first("HOME") or "~") + path[1:]
        path = re.sub(r"\$(\w+)|\$\{(\w+)\}", lambda m: self.environ.get(m[1] or m[2], m[0]), path)
        return os.path.abspath(os.path.expanduser(path))

    @property
    def user_caches(self) -> str:
        home = self.directory("HOME") or os.path.expanduser("~")
        return self.directory("XDG_CACHE_HOME") or f"{home}/.cache"

    @property
    def cache(self) -> str:
        home = self.directory("HF_HOME") or f"{self.user_caches}/huggingface"
        return self.directory(*CACHE_VARIABLES) or f"{home}/hub"

    @property
    def offline(self) -> bool:
        return self.first(*OFFLINE_VARIABLES).upper() in ("1", "ON", "YES", "TRUE")


def _submission_of(environ: Mapping[str, str]) -> str:
    """A name for all that was submitted together. Empty outside a job.

    The ids of ``locations.jobs_of`` will not do. They tell apart the tasks of an array and the jobs
    within a Flux job, and are not unique among clusters that share a Hub cache.
    """
    if job := environ.get("SLURM_ARRAY_JOB_ID") or environ.get("SLURM_JOB_ID"):
        job = next(iter(slurm_components(environ)), job)
        return f"slurm {environ.get('SLURM_CLUSTER_NAME', '')} {job}"
    if job := environ.get("PBS_JOBID"):
        return "pbs " + re.sub(r"\[\d*\]", "", job)
    for variable in ("LSB_JOBID", "FLUX_ENCLOSING_ID", "FLUX_JOB_ID"):
        if job := environ.get(variable):
            return f"{variable} {job}"
    return f"sge {environ.get('JOB_ID', '')}" if "SGE_TASK_ID" in environ else ""
