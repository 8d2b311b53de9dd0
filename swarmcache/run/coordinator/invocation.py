"""Builds the command line and the variables of the job, once its inputs are on the nodes."""

from __future__ import annotations

import os
import shutil
import sys
import sysconfig
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import partial

from swarmcache.inputs.hub.variables import RUN_VARIABLE
from swarmcache.run.inputs import ENVIRONMENT, misspelt, substituted
from swarmcache.run.job import Context
from swarmcache.run.logic.changed_variables import names_in_record, record_of
from swarmcache.run.logic.protocol import Input, InputKind
from swarmcache.run.task import srun
from swarmcache.run.task.interpreter import main_command
from swarmcache.run.task.wrappers import BINDS_VARIABLE, copy_tool_variables, wrapper_variables
from swarmcache.run.workspace import links
from swarmcache.system.console import report
from swarmcache.values.locations import DATA_VARIABLE, MOUNTS_VARIABLE

_COMMAND_VARIABLE = "_SWARMCACHE_COMMAND"  # see bin/swarmcache

# What a process inherits in the environment at a path. Raises LocalError.
Activate = Callable[[str, Context], Context]
# sbatch sets the first from its --export. Each is the default of srun's option.
_EXPORT_VARIABLES = ("SLURM_EXPORT_ENV", "SRUN_EXPORT_ENV")
_EXPORT_OPTION = "--export"


def invocation(
    command: Sequence[str],
    inputs: Sequence[Input],
    directory: bytes | None,
    context: Context,
    own: Mapping[str, str],
    activate: Activate,
    *,
    may_copy_back: bool = False,
) -> tuple[list[str], Context]:
    """Return the job's command line and what it inherits. Raises LocalError.

    ``directory`` has the links to the inputs on all nodes; without one, the job gets the original
    paths. ``own`` has the swarm's own variables, such as its socket. ``may_copy_back``: the user
    may be able to write to the original of an input.
    """
    paths = {
        given.name: os.fsdecode(links.path_for_job(directory, given) if directory else given.path)
        for given in inputs
        if given.name
    }
    environ, context = context.environ, _with_paths(context, paths, activate)
    job_environ = dict(context.environ)
    paths.pop(ENVIRONMENT, None)

    if RUN_VARIABLE in environ or any(given.pinned for given in inputs):
        from swarmcache.run.hub import variables

        job_environ |= variables(command, inputs, directory, job_environ)
    job_environ |= {**own, **_own_command(job_environ)}
    if directory and any(given.kind in (InputKind.DATA, InputKind.MOUNT) for given in inputs):
        job_environ[DATA_VARIABLE] = os.fsdecode(directory)
    # A node with neither links nor a cache may lack the programs that the wrappers start.
    has_wrappers = bool(directory) or BINDS_VARIABLE in own
    if directory and (may_copy_back or MOUNTS_VARIABLE in own):
        has_mounts = any(given.kind is InputKind.MOUNT for given in inputs)
        job_environ |= copy_tool_variables(
            job_environ, copies_back=may_copy_back, has_mounts=has_mounts
        )
    if has_wrappers:
        job_environ |= wrapper_variables(job_environ)

    for typed, name in misspelt(command, paths):
        report(f"{{{typed}}} stays as it is in the command: the input's name is {name}")

    # srun must pass all new and changed variables on to the tasks.
    changed = {name for name, value in job_environ.items() if environ.get(name) != value}
    changed |= names_in_record(changed)
    changed |= job_environ.keys() & {_COMMAND_VARIABLE}
    words, job_environ = with_exports(
        substituted(command, paths), job_environ, {"PATH", *own, *paths, *changed}
    )

    # A job that the command submits gets the caller's variables, but must still find swarmcache.
    job_environ |= record_of({**environ, **_own_command(environ)}, job_environ)

    if has_wrappers and words[0].endswith("/srun"):  # it bypasses the wrapper
        words[1:] = srun.rewritten(words[1:], job_environ)
    # A launcher stays outside the namespace, where its setuid helpers work.
    if MOUNTS_VARIABLE in own and os.path.basename(words[0]) not in ("srun", "ssh"):
        words = main_command("command", own[MOUNTS_VARIABLE], *words)
    return words, context._replace(environ=job_environ)


def variables_with_originals(inputs: Sequence[Input], environ: Mapping[str, str]) -> dict[str, str]:
    """The variables of a job that gets the original paths of its inputs. Raises LocalError."""
    paths = {each.name: os.fsdecode(each.path) for each in inputs if each.name and each.original}
    return dict(
        _with_paths(Context(environ, {}), paths, partial(activated_here, quiet=True)).environ
    )


def activated_here(prefix: str, context: Context, *, quiet: bool = False) -> Context:
    """``activation.activated``, which only a job with an environment imports."""
    from swarmcache.run.activation import activated

    return activated(prefix, context, quiet=quiet)


def _with_paths(context: Context, paths: Mapping[str, str], activate: Activate) -> Context:
    """Activate the input of ``--env``, if any, and set a variable for each other input's path."""
    variables = dict(paths)
    if (prefix := variables.pop(ENVIRONMENT, None)) is not None:
        context = activate(prefix, context)
    return context._replace(environ={**context.environ, **variables})


def is_missing(program: str, inputs: Sequence[Input], environ: Mapping[str, str]) -> bool:
    """Whether it is clear before any copy that the job's program does not exist."""
    if "{" in program or any(each.is_environment for each in inputs):
        return False
    path = _own_command(environ)["PATH"]
    return shutil.which(program, path=path) is None and not os.path.exists(program)


def _own_command(environ: Mapping[str, str]) -> dict[str, str]:
    """The variables with which a job finds ``swarmcache``.

    If ``PATH`` lacks the command, it gets a directory with a script that forwards to this one.
    """
    path = environ.get("PATH", os.defpath)
    directories = [os.path.dirname(sys.argv[0]), sysconfig.get_path("scripts")]
    own = shutil.which("swarmcache", path=os.pathsep.join(filter(None, directories)))
    if own is None or shutil.which("swarmcache", path=path):
        return {"PATH": path}
    forwarder = os.path.join(os.path.dirname(os.path.dirname(__file__)), "bin")
    return {"PATH": os.pathsep.join([path, forwarder]), _COMMAND_VARIABLE: os.path.abspath(own)}


def with_exports(
    command: Sequence[str], environ: Mapping[str, str], names: Collection[str]
) -> tuple[list[str], dict[str, str]]:
    """Add ``names`` to each list of variables that srun would export, also ``--export=NONE``."""
    changed = {
        name: _extended_export(environ[name], names)
        for name in _EXPORT_VARIABLES
        if environ.get(name)
    }
    words = list(command)
    for index in _options_of_srun(command, environ):
        option, equals, value = words[index].partition("=")
        if option == _EXPORT_OPTION and equals:
            words[index] = f"{_EXPORT_OPTION}={_extended_export(value, names)}"
        elif words[index - 1] == _EXPORT_OPTION:
            words[index] = _extended_export(words[index], names)
    return words, {**environ, **changed}


def _extended_export(value: str, names: Collection[str]) -> str:
    """A value of ``--export`` with ``names`` added, unless it exports all variables anyway."""
    items = [] if value.upper() in ("NONE", "NIL") else value.split(",")
    if "ALL" in map(str.upper, items):
        return value
    given = {item.partition("=")[0] for item in items}
    return ",".join([*items, *sorted(set(names) - given)])


def _options_of_srun(command: Sequence[str], environ: Mapping[str, str]) -> range:
    """The indexes of the words before srun's program, which may have an --export of its own."""
    if os.path.basename(command[0]) != "srun":
        return range(0)
    for index, word in enumerate(command[1:], 1):
        # The program is the first word that is neither an option nor an option's value. A word
        # after an option counts as its value, unless it names an executable.
        before = command[index - 1]
        may_be_value = before.startswith("-") and "=" not in before
        if word == "--":
            return range(1, index)
        if word.startswith("-"):
            continue

        is_value = may_be_value and shutil.which(word, path=environ.get("PATH")) is None
        if not is_value:
            return range(1, index)
    return range(1, len(command))
