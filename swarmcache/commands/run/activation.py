"""Activates a venv or conda environment for the command of ``run``.

The environment's own scripts run once, in bash on this host, as they would at the top of a job
script. The variables that they set are then made valid on all nodes.
"""

from __future__ import annotations

import glob
import json
import os
import subprocess
from collections.abc import Mapping
from contextlib import suppress

from swarmcache.errors import LocalError

# The output of the scripts goes to stderr. Their variables come back on the former stdout.
_SOURCE = """exec 9>&1 >&2; swarmcache_scripts=("$@"); set --
for swarmcache_script in "${swarmcache_scripts[@]}"; do . "$swarmcache_script" 9>&-; done
/usr/bin/env -0 >&9"""
_OF_THE_SHELL = frozenset({"_", "SHLVL", "PWD", "OLDPWD", "PS1"})


def activated(prefix: str, environ: Mapping[str, str], *, quiet: bool = False) -> dict[str, str]:
    """The variables of a process in the environment at ``prefix``. Raises LocalError.

    ``quiet``: discard the output of its scripts.
    """
    result = {name: value for name, value in environ.items() if name != "PYTHONHOME"}
    bin_path = os.pathsep.join([f"{prefix}/bin", result.get("PATH", os.defpath)])
    if os.path.isdir(f"{prefix}/conda-meta"):
        result.pop("VIRTUAL_ENV", None)  # uv and other tools would prefer it
        result |= {"PATH": bin_path, "CONDA_PREFIX": prefix, "CONDA_DEFAULT_ENV": prefix}
        result |= _conda_variables(prefix)
        result = _sourced(sorted(_files(prefix, "etc/conda/activate.d/*.sh")), result, quiet)
        names = [os.path.realpath(prefix)]
    else:
        result = _sourced(_files(prefix, "bin/activate"), result, quiet)
        # A script names the place where the venv was made, even if it has been moved since.
        named = result.get("VIRTUAL_ENV", "")
        names = [
            os.path.realpath(prefix),
            *([named] if named != environ.get("VIRTUAL_ENV") else []),
        ]
        result["VIRTUAL_ENV"] = prefix
    for name, value in result.items():
        if value != environ.get(name):
            result[name] = os.pathsep.join(
                _below(prefix, names, part) for part in value.split(os.pathsep)
            )
    if f"{prefix}/bin" not in result.get("PATH", "").split(os.pathsep):
        result["PATH"] = os.pathsep.join([f"{prefix}/bin", result.get("PATH", os.defpath)])
    return result


def _below(prefix: str, names: list[str], text: str) -> str:
    """Replace this node's names for the environment, also within options such as ``-I/x``."""
    for name in filter(None, names):
        if name != prefix:
            text = f"{text}/".replace(f"{name}/", f"{prefix}/").replace(f"{name} ", f"{prefix} ")[
                :-1
            ]
    return text


def _files(prefix: str, pattern: str) -> list[str]:
    return glob.glob(f"{glob.escape(prefix)}/{pattern}")


def _conda_variables(prefix: str) -> dict[str, str]:
    """Those of packages, and then those of ``conda env config vars``."""
    found: dict[str, str] = {}
    for path in [*sorted(_files(prefix, "etc/conda/env_vars.d/*")), f"{prefix}/conda-meta/state"]:
        try:
            with suppress(FileNotFoundError), open(path, "rb") as file:
                content = json.load(file)
                values = content.get("env_vars", {}) if path.endswith("/state") else content
                found |= {name: str(value) for name, value in values.items()}
        except (OSError, ValueError, AttributeError) as error:
            raise LocalError(f"--env: cannot read the variables in {path}: {error}") from error
    return {name: value for name, value in found.items() if value != "***unset***"}


def _sourced(scripts: list[str], environ: dict[str, str], quiet: bool) -> dict[str, str]:
    if not scripts:
        return environ
    try:
        done = subprocess.run(
            ["/bin/bash", "--norc", "-c", _SOURCE, "swarmcache", *scripts],
            env=environ,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL if quiet else None,
            check=False,
        )
    except OSError as error:
        raise LocalError(f"--env: cannot run bash to activate it: {error.strerror}") from error
    if done.returncode or not done.stdout:
        raise LocalError(f"--env: an activation script has exited with status {done.returncode}")
    pairs = (os.fsdecode(entry).partition("=") for entry in done.stdout.split(b"\0") if entry)
    found = {name: value for name, _, value in pairs if name not in _OF_THE_SHELL}
    return found | {name: environ[name] for name in _OF_THE_SHELL & environ.keys()}
