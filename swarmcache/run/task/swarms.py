"""Finds the swarm whose mounts a task is to see. An empty name means none."""

from __future__ import annotations

import os

from swarmcache.system.console import report
from swarmcache.system.job_mounts import LINKS_SUFFIX, find_record, namespace_of
from swarmcache.values.locations import (
    MOUNTS_VARIABLE,
    SWARMS_DIRS,
    is_of_another_job,
    jobs_of,
    swarm_prefix,
)

TYPE_CHECKING = False  # avoids importing typing
if TYPE_CHECKING:
    from collections.abc import Mapping


def swarm_named_in(environ: Mapping[str, str]) -> str:
    """The swarm of ``run --mount``, unless the variable is inherited from a submitting job."""
    swarm = environ.get(MOUNTS_VARIABLE, "")
    return "" if is_of_another_job(swarm, environ, os.geteuid()) else swarm


def only_swarm_on_node(environ: Mapping[str, str]) -> str:
    """The one swarm that a task can belong to, if its launcher has passed no variables on."""
    may_be_task = jobs_of(environ) or "SSH_CONNECTION" in environ
    if not may_be_task:
        return ""

    uid = os.geteuid()
    swarms = [
        swarm
        for swarm in _swarms_of(uid)
        if not is_of_another_job(swarm, environ, uid) and _has_namespace(swarm)
    ]
    if len(swarms) > 1:
        report(
            "exec: several of your jobs have mounts on this node, so the command reads the"
            f" originals: have the launcher pass on the variable {MOUNTS_VARIABLE}"
        )
    return swarms[0] if len(swarms) == 1 else ""


def _swarms_of(uid: int) -> set[str]:
    names = []
    for parent in SWARMS_DIRS:
        if os.access(parent, os.R_OK):
            names += os.listdir(parent)
    return {name.removesuffix(LINKS_SUFFIX) for name in names if name.startswith(swarm_prefix(uid))}


def _has_namespace(swarm: str) -> bool:
    """Whether a swarm's mount namespace is alive on this node."""
    record = find_record(swarm)
    if record is None:
        return False
    _, holder, namespace = record
    return namespace in (namespace_of(holder), namespace_of("self"))
