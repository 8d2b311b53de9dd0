"""Activates a venv or conda environment for the command of ``run``.

The environment's own scripts run in bash on this host, as they would at the top of a job
script. The job gets their limits and umask, and their variables in a form that is valid on all
nodes.

If this host is not one of the nodes, a packed environment is activated on a node: only the nodes
have unpacked the archive, and its scripts may call its programs. One agent runs them in a child
process, with the coordinator's variables, and sends the result in several ``Reply``.
"""

from __future__ import annotations

import glob
import json
import os
import re
import resource
import signal
import subprocess
import sys
import tempfile
from collections.abc import Callable
from contextlib import suppress

import msgspec

from swarmcache.errors import LocalError
from swarmcache.run.job import Context
from swarmcache.run.logic.protocol import Reply
from swarmcache.run.processes import fork_child
from swarmcache.run.reports import parts_of, send
from swarmcache.values.fs_encoding import fsdecoded, fsencoded

# The output of the scripts goes to stderr. The shell's state comes back on the former stdout.
# $1 is the soft limit on open files, and the other arguments are the scripts to source.
_SOURCE = """exec 9>&1 >&2; ulimit -Sn "$1"; swarmcache_scripts=("${@:2}"); set --
for swarmcache_script in "${swarmcache_scripts[@]}"; do . "$swarmcache_script" 9>&-; done
{ printf '%s\\0' "$(umask)" "$(</proc/self/limits)"; /usr/bin/env -0; } >&9"""
# The job's exported shell options. Many activation scripts would fail under its "set -eu".
_OPTIONS = ("SHELLOPTS", "BASHOPTS")
# Changes to these variables concern only the shell, and do not reach the job.
_OF_THE_SHELL = frozenset({"_", "SHLVL", "PWD", "OLDPWD", "PS1", *_OPTIONS})
_LIMITS = re.compile(rb"^Max \D+? (\d+|unlimited) +(\d+|unlimited)", re.MULTILINE)
_OUTPUT_MAX_BYTES = 1 << 16


def activated(prefix: str, context: Context, *, quiet: bool = False) -> Context:
    """What a process inherits in the environment at ``prefix``. Raises LocalError.

    ``quiet``: discard the output of its scripts.
    """
    before = context.environ
    environ = {name: value for name, value in before.items() if name != "PYTHONHOME"}
    context = context._replace(environ=environ)

    is_conda = os.path.isdir(f"{prefix}/conda-meta")
    if is_conda:
        context = _deactivated(context, quiet)
        context = _conda_activated(prefix, context, quiet)
    else:
        context = _sourced(_files(prefix, "bin/activate"), context, quiet)

    # The scripts may know the environment by other paths, but only ``prefix`` is valid everywhere.
    environ = dict(context.environ)
    aliases = [os.path.realpath(prefix)]
    if not is_conda:
        # The script names the place where the venv was made, even if it has been moved since.
        if environ.get("VIRTUAL_ENV") != before.get("VIRTUAL_ENV"):
            aliases.append(environ.get("VIRTUAL_ENV", ""))
        environ["VIRTUAL_ENV"] = prefix

    for name, value in environ.items():
        if value != before.get(name):
            parts = (_replace_aliases(part, aliases, prefix) for part in value.split(os.pathsep))
            environ[name] = os.pathsep.join(parts)

    _put_on_path(prefix, environ)
    return context._replace(environ=environ)


def _conda_activated(prefix: str, context: Context, quiet: bool) -> Context:
    """Set the variables of a conda environment, and then source its activation scripts."""
    environ = dict(context.environ)
    environ.pop("VIRTUAL_ENV", None)  # uv and other tools would prefer it
    environ |= {"CONDA_PREFIX": prefix, "CONDA_DEFAULT_ENV": prefix, **_conda_variables(prefix)}
    _put_on_path(prefix, environ)

    scripts = sorted(_files(prefix, "etc/conda/activate.d/*.sh"))
    return _sourced(scripts, context._replace(environ=environ), quiet)


def _deactivated(context: Context, quiet: bool) -> Context:
    """Leave the conda environment that was active when the job was submitted, as conda does."""
    if not (former := context.environ.get("CONDA_PREFIX")):
        return context
    scripts = sorted(_files(former, "etc/conda/deactivate.d/*.sh"), reverse=True)
    context = _sourced(scripts, context, quiet)

    former_variables = _conda_variables(former)
    environ = {
        name: value for name, value in context.environ.items() if name not in former_variables
    }
    parts = environ.get("PATH", os.defpath).split(os.pathsep)
    environ["PATH"] = os.pathsep.join(each for each in parts if each != f"{former}/bin")
    return context._replace(environ=environ)


def _put_on_path(prefix: str, environ: dict[str, str]) -> None:
    path = environ.get("PATH", os.defpath)
    if f"{prefix}/bin" not in path.split(os.pathsep):
        environ["PATH"] = os.pathsep.join([f"{prefix}/bin", path])


def _replace_aliases(text: str, aliases: list[str], prefix: str) -> str:
    """Replace the paths ``aliases`` by ``prefix``, also within options such as ``-I/x``."""
    for alias in filter(None, aliases):
        text = re.sub(rf"{re.escape(alias)}(?=[/ ]|$)", lambda _: prefix, text)
    return text


def _files(prefix: str, pattern: str) -> list[str]:
    return glob.glob(f"{glob.escape(prefix)}/{pattern}")


def _conda_variables(prefix: str) -> dict[str, str]:
    """The variables that the packages set, overridden by ``conda env config vars``."""
    found: dict[str, str] = {}
    for path in [*sorted(_files(prefix, "etc/conda/env_vars.d/*")), f"{prefix}/conda-meta/state"]:
        try:
            with suppress(FileNotFoundError), open(path, "rb") as file:
                content = json.load(file)
                values = content.get("env_vars", {}) if path.endswith("/state") else content
                found |= {name: str(value) for name, value in values.items()}
        except (OSError, ValueError, AttributeError, RecursionError) as error:
            raise LocalError(f"--env: cannot read the variables in {path}: {error}") from error
    return {name: value for name, value in found.items() if value != "***unset***"}


def _sourced(scripts: list[str], context: Context, quiet: bool) -> Context:
    """Source the scripts in bash, and return the context that they leave. Raises LocalError."""
    if not scripts:
        return context
    kind = resource.RLIMIT_NOFILE
    descriptors_max = (context.limits.get(kind) or resource.getrlimit(kind))[0]
    try:
        # Not a pipe, which a process that a script leaves in the background would keep open.
        with tempfile.TemporaryFile() as state:
            status = subprocess.call(
                ["/bin/bash", "--norc", "-c", _SOURCE, "bash", str(descriptors_max), *scripts],
                env={name: each for name, each in context.environ.items() if name not in _OPTIONS},
                stdin=subprocess.DEVNULL,
                stdout=state,
                stderr=subprocess.DEVNULL if quiet else None,
            )
            state.seek(0)
            fields = state.read().split(b"\0")
    except OSError as error:
        raise LocalError(f"--env: cannot run bash to activate it: {error.strerror}") from error
    if status or len(fields) < 3:
        raise LocalError(f"--env: an activation script has exited with status {status}")

    # The fields are the umask, the table of limits, and then one NAME=VALUE for each variable.
    pairs = (os.fsdecode(entry).partition("=") for entry in fields[2:] if entry)
    environ = {name: value for name, _, value in pairs if name not in _OF_THE_SHELL}
    environ |= {name: context.environ[name] for name in _OF_THE_SHELL & context.environ.keys()}
    # The kernel lists the limits in the order of their numbers.
    limits = {
        number: (_limit(soft), _limit(hard))
        for number, (soft, hard) in enumerate(_LIMITS.findall(fields[1]))
        if _is_known_limit(number)
    }
    umask = int(fields[0], 8)
    return context._replace(environ=environ, limits={**context.limits, **limits}, umask=umask)


def _is_known_limit(number: int) -> bool:
    """Whether this Python can set the limit. It refuses those that its C headers lacked."""
    try:
        resource.getrlimit(number)
    except ValueError:
        return False
    return True


def _limit(text: bytes) -> int:
    return int(text) if text.isdigit() else resource.RLIM_INFINITY


class _Request(msgspec.Struct):
    """The environment's path, the job's program, and what the scripts inherit.

    ``descriptors`` has the soft and the hard limit on open files.
    """

    prefix: bytes
    program: bytes
    environ: dict[bytes, bytes]
    descriptors: tuple[int, int]
    umask: int


class _Result(msgspec.Struct):
    """What the activation scripts have printed and set, or else the error.

    ``limits`` has only the changed limits. ``has_program``: the job's program is in the archive.
    """

    output: bytes = b""
    error: bytes = b""
    environ: dict[bytes, bytes] = {}
    limits: dict[int, tuple[int, int]] = {}
    umask: int | None = None
    has_program: bool = False


def activated_on_node(
    ask: Callable[[bytes], bytes], program: str, prefix: str, context: Context
) -> Context:
    """What ``program`` inherits in the environment at ``prefix``. Raises LocalError.

    ``ask`` sends an ``Activate`` request to a node, and returns its reply.
    """
    # The umask can only be read by setting it.
    os.umask(umask := os.umask(0o077))
    descriptors = context.limits[resource.RLIMIT_NOFILE]
    environ = fsencoded(context.environ)
    request = _Request(os.fsencode(prefix), os.fsencode(program), environ, descriptors, umask)
    result = msgspec.msgpack.decode(ask(msgspec.msgpack.encode(request)), type=_Result)

    if sys.stderr is not None:
        sys.stderr.buffer.write(result.output)
        sys.stderr.flush()
    if result.error:
        raise LocalError(os.fsdecode(result.error))
    if result.has_program:  # this host would run another one of that name
        raise LocalError(
            f"--env: {program} is in the archive, which is unpacked only on the job's nodes, and"
            f" this host is not one of them: put srun or ssh in front of {program}"
        )
    limits = {kind: _allowed(kind, each) for kind, each in result.limits.items()}
    return context._replace(
        environ=fsdecoded(result.environ), limits={**context.limits, **limits}, umask=result.umask
    )


def start_activation(request: bytes, directory: bytes) -> None:
    """In an agent: answer from a child, since the scripts may take any time.

    ``directory``: the job's working directory.
    """

    def answer() -> None:
        signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGTERM})
        with suppress(OSError):
            os.chdir(directory)
        try:
            result = _activate(msgspec.msgpack.decode(request, type=_Request))
        except Exception as error:  # the coordinator waits for a reply
            result = _Result(error=os.fsencode(f"--env: cannot activate it on a node: {error}"))
        for part in parts_of(msgspec.msgpack.encode(result)):
            send(Reply(part))

    fork_child(answer)


def _activate(request: _Request) -> _Result:
    """In the agent's child: run the activation scripts, and capture their output."""
    os.umask(request.umask)
    kind, prefix = resource.RLIMIT_NOFILE, os.fsdecode(request.prefix)
    resource.setrlimit(kind, _allowed(kind, request.descriptors))
    with tempfile.TemporaryFile() as output:
        os.dup2(output.fileno(), 2)
        try:
            context = activated(prefix, Context(fsdecoded(request.environ), {}))
        except LocalError as error:
            result = _Result(error=os.fsencode(str(error)))
        else:
            limits = {
                k: each for k, each in context.limits.items() if each != resource.getrlimit(k)
            }
            program = os.path.join(request.prefix, b"bin", request.program)
            has_program = b"/" not in request.program and os.access(program, os.X_OK)
            result = _Result(
                b"", b"", fsencoded(context.environ), limits, context.umask, has_program
            )
        result.output = os.pread(output.fileno(), _OUTPUT_MAX_BYTES, 0)
    return result


def _allowed(kind: int, limits: tuple[int, int]) -> tuple[int, int]:
    """The limits of another host, within this one's hard limit."""
    if (most := resource.getrlimit(kind)[1]) == resource.RLIM_INFINITY:
        return limits
    soft, hard = (most if each == resource.RLIM_INFINITY else min(each, most) for each in limits)
    return soft, hard
