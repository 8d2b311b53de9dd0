"""Describes commands, settings and the Python API as nested dictionaries."""

import dataclasses
import enum
import importlib.metadata
import inspect
import os
import re
import subprocess
from pathlib import Path

import msgspec
import typer.main

import swarmcache
from swarmcache.engine import config
from tests.compat import adapter, documented, processes

# Keys of these JSON objects are data (addresses, descriptions), not field names.
DATA_KEYS = (".received_bytes", ".refused")


def key_paths(value, path=""):
    """The keys of a JSON document, as a set of paths such as ``.node.peers[].node``."""
    if isinstance(value, list):
        return {found for each in value for found in key_paths(each, f"{path}[]")}
    if not isinstance(value, dict) or path.endswith(DATA_KEYS):
        return set()
    paths = {f"{path}.{key}": each for key, each in value.items()}
    return set(paths).union(*(key_paths(each, key) for key, each in paths.items()))


def entry_points():
    """The programs and plug-ins that an installation has, if they can be loaded."""
    points = importlib.metadata.distribution("swarmcache").entry_points
    found = present(f"{each.group} {each.name}" for each in points if each.load())
    return documented.entry_points_in(found)


def present(names):
    return dict.fromkeys(sorted(names), True)


def commands():
    group = typer.main.get_command(adapter.typer_app())
    found = {name: _command(each) for name, each in {"": group, **group.commands}.items()}
    line = [*processes.COMMAND, "cf", "--help"]
    usage = subprocess.run(line, capture_output=True, text=True, env={}, check=False).stderr
    found["cf"] = {"options": present(re.findall(r"(?<![\w-])--?[a-zA-Z][\w-]*", usage))}
    return found


def _command(command):
    options, arguments = {}, {}
    for each in command.params:
        if each.param_type_name == "argument":
            arguments[str(len(arguments))] = {"variadic": each.nargs == -1}
            continue
        for name in (*each.opts, *each.secondary_opts):
            choices = present(map(str, _choices(each)))
            options[name] = {"flag": each.is_flag, "choices": choices}
    return {"options": options, "arguments": arguments}


def _choices(option):
    if hasattr(option, "type"):  # before typer 0.29
        return getattr(option.type, "choices", ())
    kind = option.type_descriptor.annotation
    return [each.value for each in kind] if isinstance(kind, enum.EnumType) else ()


def settings(options=None, environ=None, file=os.devnull):
    """The loaded values, keyed as in the configuration file."""
    loaded = config.load(options or {}, environ or {}, Path(file), uid=1000)
    tables = msgspec.json.decode(msgspec.json.encode(loaded, enc_hook=str))
    del tables["file"]
    return tables


def python_api():
    """The documented part of the installed Python API, by module and name."""
    found = {}
    for module_name in documented.MODULES:
        module = importlib.import_module(module_name)
        there = (name for name in swarmcache.__all__ if hasattr(module, name))
        found[module_name] = {name: describe(getattr(module, name)) for name in there}
    return documented.api_in(found)


def describe(value):
    if inspect.isclass(value):
        return _describe_class(value)
    if not (inspect.isfunction(value) or inspect.ismethod(value)):
        return {}
    return {"async": inspect.iscoroutinefunction(value), "parameters": _parameters(value)}


def _describe_class(cls):
    ours = [base for base in cls.__mro__ if base.__module__.startswith("swarmcache")]
    names = {name for base in ours for name in (*vars(base), *inspect.get_annotations(base))}
    found = {"members": {name: describe(getattr(cls, name, None)) for name in sorted(names)}}
    if issubclass(cls, BaseException | str | tuple):
        found["bases"] = present(base.__name__ for base in cls.__mro__[1:])
    if dataclasses.is_dataclass(cls) or issubclass(cls, msgspec.Struct):
        found["parameters"] = _parameters(cls)
    elif constructors := sorted(names & {"__init__", "__new__"}):
        found["parameters"] = _parameters(getattr(cls, constructors[0]))
    return found


def _parameters(function):
    found = {}
    parameters = inspect.signature(function).parameters.values()
    for at, each in enumerate(p for p in parameters if p.name not in ("self", "cls")):
        name = {each.VAR_POSITIONAL: "*", each.VAR_KEYWORD: "**"}.get(each.kind, each.name)
        found[name] = {}
        if each.kind in (each.POSITIONAL_ONLY, each.POSITIONAL_OR_KEYWORD):
            found[name]["position"] = at
        if each.kind in (each.KEYWORD_ONLY, each.POSITIONAL_OR_KEYWORD):
            found[name]["keyword"] = True
        if each.default is not each.empty or name != each.name:
            found[name]["optional"] = True
    return found
