"""Sets Open MPI's *exec agent*, the command that its daemons put in front of each rank.

A wrapper of ssh would not do, because in a wide job the daemons start each other.
"""

from __future__ import annotations

import os
import re
import shutil
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path

from swarmcache.run.logic.changed_variables import callers_variables
from swarmcache.run.task.wrappers import hook_command

# The variables of versions 5 and 4, and the part that all names of their parameter have.
_VARIABLES = {
    "PRTE_MCA_odls_base_exec_agent": "exec_agent",
    "OMPI_MCA_orte_fork_agent": "fork_agent",
}
_USERS_FILES = (".openmpi/mca-params.conf", ".prte/mca-params.conf")
_SITES_FILES = ("openmpi-mca-params.conf", "prte-mca-params.conf")
_SITES_DIRECTORIES = ("/etc/openmpi", "/etc/prte")  # of distributions
_FILE_LIST_VARIABLES = ("OMPI_MCA_mca_base_param_files", "PMIX_MCA_mca_base_param_files")

# With an agent, Open MPI still looks for the program, but passes on only the name that was typed.
# It looks in the directories of --path, in PATH and in the working directory.
_FIND_PROGRAM = (
    'if [[ $OMPI_exec_path || -z $(type -P -- "$1") ]]; then'
    ' set -- "$(PATH=${OMPI_exec_path:+$OMPI_exec_path:}$PATH:. type -P -- "$1" || echo "$1")"'
    ' "${@:2}"; fi; '
)
_UNSAFE = re.compile(rb"[^\w/.,:;|&@(){}\[\]+-]")


def agent_variables(script: str, environ: Mapping[str, str]) -> dict[str, str]:
    """The variables that make a line of bash the agent, unless the user or the site has set one."""
    settings = list(_parameters_set(callers_variables(environ)))
    agent = as_agent(_FIND_PROGRAM + script)
    return {
        variable: agent
        for variable, parameter in _VARIABLES.items()
        if not any(name.endswith(parameter) for name in settings)
    }


def as_agent(script: str) -> str:
    """The value of an agent that runs a line of bash, with the rank's command as its arguments.

    Open MPI splits the value at spaces, cuts it at "=", and passes it through a login shell in
    double quotes. An ssh script that does not quote its arguments also turns tabs into spaces.
    So brace expansion separates the words, and the line is written with octal escapes.
    printf decodes it into an alias, which unlike a variable can be run without a "$".
    """
    escaped = _UNSAFE.sub(lambda found: b"\\%03o" % found[0][0], os.fsencode(script)).decode()
    commands = [
        ["shopt", "-s", "expand_aliases"],
        ["printf", "-v", "'BASH_ALIASES[rank]'", f"'{escaped}'"],
        ["eval", "rank"],
    ]
    decoder = ";".join("{" + ",".join(words) + "}" for words in commands)
    return " ".join(hook_command(decoder))


def _parameters_set(environ: Mapping[str, str]) -> Iterator[str]:
    """The names of the parameters in variables, and in the files that a variable would override."""
    yield from (name for name in environ if name.startswith(("OMPI_MCA_", "PRTE_MCA_")))

    for file in _parameter_files(environ):
        with suppress(OSError):
            yield from re.findall(r"(?m)^[ \t]*(\w+)[ \t]*=", file.read_text(errors="replace"))


def _parameter_files(environ: Mapping[str, str]) -> Iterator[Path]:
    """The files of the user, of distributions, and of the Open MPI that is in ``PATH``."""
    if home := environ.get("HOME"):
        yield from (Path(home, name) for name in _USERS_FILES)
    for variable in _FILE_LIST_VARIABLES:
        yield from map(Path, re.findall(r"[^,:]+", environ.get(variable, "")))

    directories = list(map(Path, _SITES_DIRECTORIES))
    if mpirun := shutil.which("mpirun", path=environ.get("PATH")):
        directories.append(Path(mpirun).resolve().parent.parent / "etc")
    yield from (directory / name for directory in directories for name in _SITES_FILES)
