"""Plans the part of a layer that only a venv has: its settings and its base Python.

The layer is the directory from which a cached environment runs. The *base Python* is the
installation from which the venv was made; it has the interpreter and the standard library.
"""

from __future__ import annotations

import glob
import os
import re
from collections.abc import Callable
from contextlib import suppress

from msgspec import Struct

from swarmcache.directories.client.scan import SYSTEM_PREFIXES
from swarmcache.engine.client.answers import Answer
from swarmcache.engine.client.files.source import lexists, real_path_of
from swarmcache.engine.wire.directories import UNNEEDED_MAX
from swarmcache.engine.wire.layers import BASE_NAME, ENVIRONMENT_MARKERS
from swarmcache.errors import NotCached, SourceUnreadable
from swarmcache.inputs.environments.layer import Derived, Layer, Link, Text, read
from swarmcache.inputs.environments.prefixes import Relocation
from swarmcache.values.paths import is_within

CONFIG, CONDA_META = ENVIRONMENT_MARKERS
NO_ENVIRONMENT = "it is not a Python environment: it has neither pyvenv.cfg nor conda-meta"

_INTERPRETER = re.compile(rb"(python|pypy)[\d.]*t?")
_LIBRARIES = (b"lib", b"lib64")
_CONDA_MARKS = (CONDA_META, b"envs", b"pkgs")  # an installation has all, an environment the first
# What else pyenv, uv, Spack and EasyBuild put into the prefix of a Python.
_SIBLINGS = (b".spack", b"easybuild", b"etc", b"include", b"libexec", b"man", b"share", b"ssl")
_NOTE_MAX_BYTES = 1 << 20  # of a file in that prefix, such as a licence

Get = Callable[[bytes, list[bytes]], Answer]


class Getters(Struct, frozen=True):
    """The functions that cache a plain path, and a whole environment.

    Their second argument lists the subdirectories that are not needed.
    """

    path: Get
    environment: Get


def is_environment(prefix: bytes) -> bool:
    return any(lexists(os.path.join(prefix, each)) for each in ENVIRONMENT_MARKERS)


def is_venv(prefix: bytes, source: bytes) -> bool:
    """Whether an environment runs on a Python outside itself.

    A conda environment may have settings too, but they name no other Python. Raises OSError.

    ``prefix`` is the environment at ``source``, or its copy.
    """
    if not os.path.exists(config := os.path.join(prefix, CONFIG)):
        return False
    if not lexists(os.path.join(prefix, CONDA_META)):
        return True
    home = _settings(read(config)).get(b"home")
    return bool(home and not is_within(real_path_of(home), source))


def interpreters(layer: Layer) -> list[bytes]:
    return [b"bin/" + name for name in layer.programs() if _INTERPRETER.fullmatch(name)]


def plan_venv(layer: Layer, source: bytes, relocation: Relocation, get: Getters) -> str:
    """Cache a venv's base Python, and point the layer's settings and interpreters to it.

    Returns a warning or "". Raises OSError, ValueError.
    """
    config = read(os.path.join(layer.copy, CONFIG))
    settings = _settings(config)
    executable = _base_executable(source, settings)
    config, note = relocation.text(config), ""

    # The scan keeps a link to the node's own system, and caches the target of any other.
    scanned = source != layer.copy
    kept = scanned and os.path.realpath(layer.copy + b"/bin/python") == executable
    if not kept and not executable.startswith(SYSTEM_PREFIXES):
        try:
            executable = _plan_base(layer, executable, get, _is_isolated(settings))
            config = _with_base(config, executable)
        except (NotCached, SourceUnreadable) as error:
            note = f"its base Python runs from the original path: {error}"

    layer.override(CONFIG, Text(config))
    for name in interpreters(layer):
        layer.override(name, Link(executable))
    return note


def base_python(source: bytes) -> tuple[list[bytes], dict[bytes, list[bytes]]]:
    """The interpreter and the ``_libraries`` of a venv's base Python, by their real paths.

    Both are empty for the node's own Python, and for conda. Raises OSError, ValueError.
    """
    if not is_venv(source, source):
        return [], {}
    settings = _settings(read(os.path.join(source, CONFIG)))
    if (executable := _base_executable(source, settings)).startswith(SYSTEM_PREFIXES):
        return [], {}
    prefix = os.path.dirname(os.path.dirname(executable))
    libraries = _libraries(prefix, _is_isolated(settings)).items()
    return [executable], {
        real_path_of(os.path.join(prefix, name)): unneeded for name, unneeded in libraries
    }


def _libraries(prefix: bytes, isolated: bool) -> dict[bytes, list[bytes]]:
    """The directories with a standard library, each with what the venv does not need of it."""
    standard = {
        library: sorted(glob.glob(b"py*/os.py", root_dir=os.path.join(prefix, library)))[
            :UNNEEDED_MAX
        ]
        for library in _LIBRARIES
    }
    return {
        library: [os.path.dirname(name) + b"/site-packages" for name in found if isolated]
        for library, found in standard.items()
        if found
    }


def _is_isolated(settings: dict[bytes, bytes]) -> bool:
    """Whether a venv ignores the packages of its base Python, by the rule of ``site``."""
    return settings.get(b"include-system-site-packages", b"true").lower() != b"true"


def _settings(config: bytes) -> dict[bytes, bytes]:
    lines = (line.partition(b"=") for line in config.splitlines())
    return {key.strip().lower(): value.strip() for key, _, value in lines}


def _base_executable(source: bytes, settings: dict[bytes, bytes]) -> bytes:
    """The real path of the interpreter that a venv was made from. Raises ValueError."""
    version = (settings.get(b"version") or settings.get(b"version_info", b"")).split(b".")
    home, own = settings.get(b"home", b""), real_path_of(source) + b"/bin/"
    # With ``venv --copies`` only the settings tell.
    for path in (source + b"/bin/python", home + b"/python" + b".".join(version[:2])):
        real = real_path_of(path)
        if os.path.isfile(real) and not real.startswith(own):
            return real
    raise ValueError(f"its base Python in {os.fsdecode(home)!r} does not exist on this node")


class _Base:
    """The base Python of a venv, with the ``parts`` to cache, each with what is not needed of it.

    A conda environment is relocated like any other. An ``isolated`` venv needs none of its
    packages. Raises NotCached, OSError.
    """

    def __init__(self, executable: bytes, *, isolated: bool) -> None:
        self.prefix = prefix = os.path.dirname(os.path.dirname(executable))
        self.libraries = libraries = _libraries(prefix, isolated)
        self.names: list[bytes] = []  # in the prefix
        packages = [os.path.join(top, each) for top in libraries for each in libraries[top]]

        marks = [mark for mark in _CONDA_MARKS if lexists(os.path.join(prefix, mark))]
        self.is_conda = marks == [CONDA_META] and not is_venv(prefix, prefix)
        if self.is_conda:
            self.parts = {prefix: packages[:UNNEEDED_MAX]}
            return
        if not libraries:
            raise NotCached(f"{os.fsdecode(prefix)!r} has no standard library")

        with suppress(PermissionError):
            self.names = os.listdir(prefix)
        if self.names and _has_only_python(prefix, self.names):
            # The prefix's copy links to the siblings of ``lib``, so ".." out of that finds them.
            skipped = [each for each in _SIBLINGS if each in self.names] + packages
            self.parts = {prefix: skipped[:UNNEEDED_MAX]}
        else:
            self.parts = {
                os.path.join(prefix, name): unneeded for name, unneeded in libraries.items()
            }
            self.parts[executable] = []


def base_parts(source: bytes) -> dict[bytes, list[bytes]]:
    """What ``plan_venv`` will request of a base Python, as far as the source alone tells.

    Only the scan knows whether one on another file system is the node's own, and so not cached.
    """
    with suppress(OSError, ValueError, NotCached):  # ``plan_venv`` reports it
        if not is_venv(source, source):
            return {}

        settings = _settings(read(os.path.join(source, CONFIG)))
        executable = _base_executable(source, settings)
        is_beside = os.stat(executable).st_dev == os.stat(source).st_dev
        if is_beside and not executable.startswith(SYSTEM_PREFIXES):
            return _Base(executable, isolated=_is_isolated(settings)).parts
    return {}


def _plan_base(layer: Layer, executable: bytes, get: Getters, isolated: bool) -> bytes:
    """Cache the base Python, and return its interpreter in the layer.

    Raises NotCached, SourceUnreadable, OSError.
    """
    base = _Base(executable, isolated=isolated)
    prefix = base.prefix
    if base.is_conda:
        environment = get.environment(prefix, base.parts[prefix])
        return os.fsencode(environment.check()) + executable[len(prefix) :]

    cached = {
        path: os.fsencode(get.path(path, unneeded).check()) for path, unneeded in base.parts.items()
    }
    if prefix in cached:
        copies = {name: os.path.join(cached[prefix], name) for name in base.libraries}
        interpreter = cached[prefix] + executable[len(prefix) :]
    else:
        copies = {name: cached[os.path.join(prefix, name)] for name in base.libraries}
        interpreter = cached[executable]

    _link_base(layer, prefix, base.names, copies)
    name = os.path.join(BASE_NAME, b"bin", os.path.basename(executable))
    layer.override(name, Derived(interpreter))
    return os.path.join(layer.path, name)


def _has_only_python(prefix: bytes, names: list[bytes]) -> bool:
    """Whether a prefix with these entries holds just one Python, and so may be cached whole.

    Any other prefix may hold much else, such as all environments of a conda installation.
    """
    others = (os.path.join(prefix, each) for each in {*names} - {b"bin", *_LIBRARIES, *_SIBLINGS})
    return os.path.basename(prefix) != b".local" and all(
        os.path.isfile(each) and os.path.getsize(each) <= _NOTE_MAX_BYTES for each in others
    )


def _link_base(layer: Layer, prefix: bytes, names: list[bytes], copies: dict[bytes, bytes]) -> None:
    """Link the ``names`` in a prefix, and its programs, to their copies or else the originals."""
    programs = glob.glob(b"bin/*", root_dir=prefix)
    # Under any name, the interpreter must not be the original, which would load its own library.
    others = [each for each in programs if not _INTERPRETER.fullmatch(os.path.basename(each))]
    for name in {*names, *copies, *others} - {b"bin"}:
        target = copies.get(name, os.path.join(prefix, name))
        layer.override(os.path.join(BASE_NAME, name), Link(target))


def _with_base(config: bytes, executable: bytes) -> bytes:
    """Point the settings of a venv to another base Python."""
    home = os.path.dirname(executable)
    values = {b"home": home, b"executable": executable, b"base-executable": executable}
    values |= dict.fromkeys((b"base-prefix", b"base-exec-prefix"), os.path.dirname(home))
    lines = []
    for line in config.splitlines(keepends=True):
        key = line.partition(b"=")[0].strip()
        lines.append(b"%s = %s\n" % (key, values[key]) if key in values else line)
    return b"".join(lines)
