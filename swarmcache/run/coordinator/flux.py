"""Starts the agents in the user's own Flux instance, and gives ``flux run`` its plugin.

A batch script of Flux is the first program of a new instance, which has a broker on each node.
"""

from __future__ import annotations

import os
import re
import socket
import subprocess
from collections.abc import Mapping
from contextlib import suppress

from swarmcache.run.coordinator.launcher import Launcher, local_launcher
from swarmcache.run.processes import agent_command
from swarmcache.run.task.interpreter import STARTER
from swarmcache.system.console import report
from swarmcache.system.schedulers import output_of

# flux exec buffers the stdout of its commands, but not their stderr.
_TO_STDERR = ("/bin/sh", "-c", 'exec "$@" >&2', "sh")
_PLUGINS_VARIABLE = "FLUX_CLI_PLUGINPATH"
_PLUGIN_DIRECTORY = os.path.join(os.path.dirname(STARTER), "flux")
# Before this version, the variable names one directory, which replaces that of the site's plugins.
_PLUGIN_LIST_SINCE = (0, 84)
_WAIT_MAX_S = 10.0


def flux_launchers(environ: Mapping[str, str]) -> list[Launcher]:
    """The launchers for the nodes of this script's instance; none unless it has several."""
    if not _is_script_of_own_instance(environ):
        return []

    hosts = _flux(environ, "hostlist", "--expand", "instance").split()
    # The script runs on the first node. On another host, this is a shell of "flux proxy".
    if len(set(hosts)) < 2 or hosts[0] != socket.gethostname():
        return []
    if len(set(hosts)) < len(hosts):
        report("a node has several Flux brokers, so only this node gets a daemon: use --hosts")
        return []

    # This node's agent is a child, since the first broker would kill it before it has cleaned up.
    command = ["flux", "exec", "--exclude=0", "--label-io", "--dir=/", *_TO_STDERR]
    others = Launcher(command + agent_command(), hosts[1:], environ, labelled=True, first_label=1)
    return [local_launcher(environ), others]


def plugin_variables(environ: Mapping[str, str]) -> dict[str, str]:
    """The variable that adds the plugin to the user's own, if this Flux can have both."""
    if not _is_script_of_own_instance(environ):
        return {}

    found = re.search(r"(\d+)\.(\d+)", _flux(environ, "version"))
    if not found or (int(found[1]), int(found[2])) < _PLUGIN_LIST_SINCE:
        return {}

    # It comes last, so that the user's plugins see the task's command as it was typed.
    directories = environ.get(_PLUGINS_VARIABLE, "").split(os.pathsep)
    others = [each for each in directories if each not in ("", _PLUGIN_DIRECTORY)]
    return {_PLUGINS_VARIABLE: os.pathsep.join([*others, _PLUGIN_DIRECTORY])}


def _is_script_of_own_instance(environ: Mapping[str, str]) -> bool:
    """False in a task, and in a login shell that talks to the site's instance."""
    if "FLUX_URI" not in environ or "FLUX_JOB_ID" in environ:
        return False
    return _flux(environ, "getattr", "security.owner").strip() == str(os.geteuid())


def _flux(environ: Mapping[str, str], *arguments: str) -> str:
    """The output of a command of Flux; empty if it fails."""
    with suppress(OSError, subprocess.SubprocessError):
        return output_of(["flux", *arguments], environ, _WAIT_MAX_S)
    return ""
