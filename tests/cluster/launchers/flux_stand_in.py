"""A stand-in for the command `flux` of version 0.88, in a batch script on node1 and node2.

Like the real one, it starts commands outside the caller's namespace (here through ssh), holds back
the stdout of `exec` until the end, and lets the plugins of FLUX_CLI_PLUGINPATH change a job.
"""

import os
import runpy
import shlex
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

HOSTS = ["node1", "node2"]


class CLIPlugin:
    def __init__(self, prog):
        self.prog = prog


def start(host, command, environ, **streams):
    variables = [f"{name}={value}" for name, value in environ.items()]
    line = shlex.join(["env", "-i", *variables, *command])
    return subprocess.Popen(["ssh", host, line], **streams)


def execute(arguments):
    assert arguments[:3] == ["--exclude=0", "--label-io", "--dir=/"]
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
    process = start(HOSTS[1], arguments[3:], os.environ, **pipes)
    for stream in (process.stderr, process.stdout):
        for line in stream:
            os.write(2, b"1: " + line)


def submit(prog, command):
    """Run one task on each node."""
    system = {"environment": dict(os.environ)}
    jobspec = SimpleNamespace(tasks=[{"command": command}], attributes={"system": system})
    sys.modules["flux.cli.plugin"] = sys.modules[__name__]
    for directory in filter(None, os.environ.get("FLUX_CLI_PLUGINPATH", "").split(":")):
        for file in Path(directory).glob("*.py"):
            for value in runpy.run_path(str(file)).values():
                if isinstance(value, type) and CLIPlugin in value.__bases__:
                    value(prog).modify_jobspec(None, jobspec)

    for host in HOSTS:
        start(host, jobspec.tasks[0]["command"], system["environment"]).wait()


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["getattr", "security.owner"]:
            print(os.geteuid())
        case ["hostlist", "--expand", "instance"]:
            print(*HOSTS)
        case ["version"]:
            print("commands:    \t\t0.88.0")
        case ["exec", *arguments]:
            execute(arguments)
        case [("run" | "submit" | "batch") as prog, *command]:
            submit(prog, command)
        case unknown:
            sys.exit(f"flux: {unknown} is not known")
