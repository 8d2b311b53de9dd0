"""Finds out whether ``qrsh -inherit`` can start agents without taking a slot from the job.

A host accepts one task for each slot that the job has there, and an agent is a task. With
``job_is_first_task FALSE``, Grid Engine 8.1 accepts one more on every host: the *spare task*. On
the first host that is the job script, and on the others it is free.
"""

from __future__ import annotations

import os
import socket
import subprocess
from collections.abc import Mapping

from swarmcache.errors import LocalError
from swarmcache.system.queries import output_of
from swarmcache.values.locations import job_of, swarm_prefix

QRSH = ("qrsh", "-inherit")
_VERSION_WITH_SPARE_TASK = "SGE 8.1."
_REQUIRED_SETTINGS = (["control_slaves", "TRUE"], ["job_is_first_task", "FALSE"])
_QCONF_WAIT_MAX_S = 10.0


class NoSpareTask(LocalError):
    """An agent from qrsh might take a slot that the job needs. The message says why."""


def reserve_spare_tasks(environ: Mapping[str, str], *, on_first_host: bool) -> None:
    """Reserve the other hosts' spare tasks until this process exits. Raises NoSpareTask."""
    if not on_first_host:
        raise NoSpareTask("this is not the job's first host")

    version = _qconf(environ, "-help").partition("\n")[0]
    if not version.startswith(_VERSION_WITH_SPARE_TASK):
        raise NoSpareTask(f"under {version} it may take one of the job's slots")

    name = environ.get("PE", "")
    settings = [line.split() for line in _qconf(environ, "-sp", name).splitlines()]
    for required in _REQUIRED_SETTINGS:
        if required not in settings:
            raise NoSpareTask(f"the parallel environment {name} lacks '{' '.join(required)}'")

    # An abstract socket is a lock that leaves no file behind.
    with socket.socket(socket.AF_UNIX) as lock:
        try:
            lock.bind(f"\0{swarm_prefix(os.geteuid())}{job_of(environ)}.qrsh")
        except OSError as error:
            raise NoSpareTask("another 'run' or 'start' of this job uses it") from error
        lock.detach()


def _qconf(environ: Mapping[str, str], *arguments: str) -> str:
    """The output of qconf. Raises NoSpareTask."""
    try:
        return output_of(["qconf", *arguments], environ, _QCONF_WAIT_MAX_S)
    except (OSError, subprocess.SubprocessError) as error:
        raise NoSpareTask(f"'qconf {' '.join(arguments)}' fails on this host") from error
