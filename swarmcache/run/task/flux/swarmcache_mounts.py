"""A plugin of Flux's commands: the tasks of ``flux run`` enter the job's namespace.

Flux's own Python runs this file. That may be Python 3.6, and it cannot import swarmcache.
"""

import os
import shlex

from flux.cli.plugin import CLIPlugin

_ENTER_VARIABLE = "_SWARMCACHE_ENTER"
_AGENT_VARIABLES = ("PRTE_MCA_odls_base_exec_agent", "OMPI_MCA_orte_fork_agent")


class SwarmcacheMounts(CLIPlugin):
    """Gives the copies to the jobs that the command waits for. Other jobs may outlive them."""

    def modify_jobspec(self, args, jobspec):
        prefix = shlex.split(os.environ.get(_ENTER_VARIABLE, ""))
        if not prefix:
            return

        system = jobspec.attributes["system"]
        if self.prog == "run":
            _prefix_command(jobspec.tasks[0], system, prefix)
        else:
            _keep_originals(system.get("environment", {}))


def _prefix_command(task, system, prefix):
    """Put words in front of a task's command. The job keeps the name of the user's program."""
    system.setdefault("job", {}).setdefault("name", os.path.basename(task["command"][0]))
    task["command"] = prefix + task["command"]


def _keep_originals(environ):
    """Remove the variables with which a new job's own launchers would enter the namespace."""
    environ.pop(_ENTER_VARIABLE, None)
    for name in _AGENT_VARIABLES:
        if "swarmcache-task" in environ.get(name, ""):  # otherwise it is the user's own agent
            del environ[name]
