"""Caches a venv or conda environment, and builds the layer from which it runs.

The layer overrides the files that name the environment's path. The interpreter takes the layer for
its prefix, so it loads everything from the local disk.
"""

from __future__ import annotations

import glob
import os
import re
import shlex
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress

import msgspec

from swarmcache.client.directories.scan import SYSTEM_PREFIXES
from swarmcache.client.environments.installed import remove_added_packages
from swarmcache.client.environments.layer import Derived, Layer, Link, Text, read
from swarmcache.client.environments.prefixes import Relocation
from swarmcache.client.exchanges import Answer
from swarmcache.client.local_socket import reason_of
from swarmcache.client.source import lexists, real_path_of
from swarmcache.errors import NotCached, ReasonCode, SourceUnreadable
from swarmcache.protocol.directories import UNNEEDED_MAX
from swarmcache.protocol.layers import BASE_NAME, LAYER_NAME

HEAD_BYTES = 4096  # a file is binary if these contain a NUL

_CONFIG = b"pyvenv.cfg"
# Files outside ``bin`` in which pip and uv record the path of an environment.
_PIP_FILES = (
    b"lib/*/site-packages/*.pth",
    b"lib/*/site-packages/*.egg-link",
    b"lib/*/site-packages/__editable__*.py",
    b"share/jupyter/kernels/*/kernel.json",
)
_INTERPRETER = re.compile(rb"(python|pypy)[\d.]*t?")
_SHARED_LIBRARY = re.compile(r"\.so(\.[\d.]+)?$")
_SHEBANG_PREFIX = re.compile(rb"""#!(?:/bin/sh\n'''exec' ["']?)? ?(/[^\n]*?)/bin/python""")
_ACTIVATE_PREFIX = re.compile(rb"""^\s*(?:export )?VIRTUAL_ENV=(["']?/.*)$""", re.MULTILINE)

Get = Callable[[bytes, list[bytes]], Answer]


class _CondaPath(msgspec.Struct):
    path: str = msgspec.field(name="_path")
    prefix_placeholder: str | None = None
    sha256: str | None = None
    sha256_in_prefix: str | None = None

    @property
    def has_prefix(self) -> bool:
        """mamba records no placeholder, but the checksums before and after its replacement."""
        changed = self.sha256 and self.sha256_in_prefix and self.sha256 != self.sha256_in_prefix
        return bool(self.prefix_placeholder or changed)


class _CondaPaths(msgspec.Struct):
    paths: list[_CondaPath] = []


class _CondaPackage(msgspec.Struct):
    """A file in ``conda-meta``."""

    paths_data: _CondaPaths = msgspec.field(default_factory=_CondaPaths)


def get_environment(asked: bytes, get: Get, unneeded: Sequence[bytes] = ()) -> Answer:
    """Return the path from which to run an environment: its layer, or else its real path.

    ``get`` caches a file, or a directory except for the subdirectories that are ``unneeded``.
    """
    source = real_path_of(asked)
    try:
        os.close(os.open(asked, os.O_RDONLY | os.O_DIRECTORY))
    except (OSError, ValueError) as error:
        if isinstance(error, PermissionError):
            get(asked, [])  # removes the user's copy
        return Answer(asked, source, usable=False, reason=reason_of(error))
    if os.path.basename(source) == LAYER_NAME:
        return Answer(asked, source, cached=True, hit=True)
    if not any(lexists(os.path.join(source, each)) for each in (_CONFIG, b"conda-meta")):
        reason = "it is not a Python environment: it has neither pyvenv.cfg nor conda-meta"
        return Answer(asked, source, reason=reason, reason_code=ReasonCode.UNCACHEABLE)
    copy = get(asked, list(unneeded))
    if not copy.cached:
        return copy
    try:
        layer = Layer(os.fsencode(copy))
        removed = remove_added_packages(layer, source)
        note = _plan(layer, source, get)
        layer.write()
    except (OSError, ValueError) as error:
        reason = f"cannot relocate it: {error}"
        return Answer(asked, source, reason=reason, reason_code=ReasonCode.COPY_UNUSABLE)
    answer = copy.at(layer.path)
    undone = removed and (
        f"removed {', '.join(removed)}, which a job had installed into the copy: install packages"
        f" in {os.fsdecode(source)!r}"
    )
    answer.reason = "; ".join(filter(None, [copy.reason, note, undone or ""]))
    return answer


def _plan(layer: Layer, source: bytes, get: Get) -> str:
    """Add all overrides, and return a warning or "". Raises OSError, ValueError."""
    scripts = {
        name: head
        for name in _files(layer, _matches(layer, b"bin/*"))
        if b"\0" not in (head := read(os.path.join(layer.copy, name), HEAD_BYTES))
    }
    relocation = Relocation(_old_prefixes(source, scripts), layer.path)
    # All scripts, because some find the environment through their own real path.
    for name in scripts:
        layer.override(name, Derived(os.path.join(layer.copy, name), relocation.text))
    for name in _files(layer, _matches(layer, *_PIP_FILES, b"conda-meta/state")):
        path = os.path.join(layer.copy, name)
        if relocation.applies_to(read(path)):
            layer.override(name, Derived(path, relocation.text))
    if os.path.exists(os.path.join(layer.copy, _CONFIG)):
        return _plan_venv(layer, source, relocation, get)
    _plan_conda(layer, relocation)
    return ""


def _matches(layer: Layer, *patterns: bytes) -> list[bytes]:
    return [name for each in patterns for name in glob.glob(each, root_dir=layer.copy)]


def _files(layer: Layer, names: Iterable[bytes]) -> Iterator[bytes]:
    """Those of the names that are regular files of the copy, reached without a symbolic link."""
    root = os.path.realpath(layer.copy)
    for name in names:
        path = os.path.join(root, name)
        if not os.path.isabs(name) and os.path.realpath(path) == path and os.path.isfile(path):
            yield name


def _old_prefixes(source: bytes, scripts: dict[bytes, bytes]) -> set[bytes]:
    """The paths under which the environment was installed; they may lead through links."""
    in_shebangs = {found[1] for head in scripts.values() if (found := _SHEBANG_PREFIX.match(head))}
    prefixes = {each for each in in_shebangs if real_path_of(each) == source}
    # This one counts even if the venv was moved since.
    for quoted in _ACTIVATE_PREFIX.findall(scripts.get(b"bin/activate", b"")):
        prefixes.add(os.fsencode(shlex.split(os.fsdecode(quoted))[0]))
    return prefixes | {source}


def _plan_conda(layer: Layer, relocation: Relocation) -> None:
    def convert(content: bytes) -> bytes:
        return relocation.binary(content) if b"\0" in content else relocation.text(content)

    paths: list[_CondaPath] = []
    for name in _matches(layer, b"conda-meta/*.json"):
        try:
            package = msgspec.json.decode(read(os.path.join(layer.copy, name)), type=_CondaPackage)
        except msgspec.DecodeError as error:
            raise ValueError(f"{os.fsdecode(name)}: {error}") from error
        paths += package.paths_data.paths
    # A library finds others through "$ORIGIN/..", which must stay in the layer.
    libraries = {os.path.dirname(each.path): each.path for each in paths if _is_library(each.path)}
    for name in _files(layer, map(os.fsencode, libraries.values())):
        if directory := os.path.dirname(name):
            layer.override(directory, None)
    # The interpreter derives its prefix from its real path, so it cannot be a link.
    names = [os.fsencode(each.path) for each in paths if each.has_prefix] + _interpreters(layer)
    for name in _files(layer, names):
        layer.override(name, Derived(os.path.join(layer.copy, name), convert))


def _is_library(path: str) -> bool:
    return ".so" in path and _SHARED_LIBRARY.search(path) is not None


def _interpreters(layer: Layer) -> list[bytes]:
    names = os.listdir(os.path.join(layer.copy, b"bin")) if _matches(layer, b"bin") else []
    return [b"bin/" + name for name in names if _INTERPRETER.fullmatch(name)]


def _plan_venv(layer: Layer, source: bytes, relocation: Relocation, get: Get) -> str:
    config = read(os.path.join(layer.copy, _CONFIG))
    settings = _settings(config)
    executable = _base_executable(source, settings)
    # As in the module ``site``.
    isolated = settings.get(b"include-system-site-packages", b"true").lower() != b"true"
    config, note = relocation.text(config), ""
    # The scan keeps a link to the node's own system, and caches the target of any other.
    kept = os.path.realpath(layer.copy + b"/bin/python") == executable
    if not kept and not executable.startswith(SYSTEM_PREFIXES):
        try:
            executable = _plan_base(layer, executable, get, isolated)
            config = _with_base(config, executable)
        except (NotCached, SourceUnreadable) as error:
            note = f"its base Python runs from the original path: {error}"
    layer.override(_CONFIG, Text(config))
    for name in _interpreters(layer):
        layer.override(name, Link(executable))
    return note


def _settings(config: bytes) -> dict[bytes, bytes]:
    lines = (line.partition(b"=") for line in config.splitlines())
    return {key.strip().lower(): value.strip() for key, _, value in lines}


def _base_executable(source: bytes, settings: dict[bytes, bytes]) -> bytes:
    """The real path of the interpreter that a venv was made from. Raises ValueError."""
    version = (settings.get(b"version") or settings.get(b"version_info", b"")).split(b".")
    home = settings.get(b"home", b"")
    # With ``venv --copies`` only the settings tell.
    for path in (source + b"/bin/python", home + b"/python" + b".".join(version[:2])):
        real = real_path_of(path)
        if os.path.isfile(real) and not real.startswith(source + b"/bin/"):
            return real
    raise ValueError(f"its base Python in {os.fsdecode(home)!r} does not exist on this node")


def _plan_base(layer: Layer, executable: bytes, get: Get, isolated: bool) -> bytes:
    """Cache the base Python, and return its interpreter in the layer.

    A conda environment is relocated like any other. Otherwise only the library directory is cached,
    because the prefix may contain much else, such as all environments of a conda installation.
    An ``isolated`` venv needs none of its packages. Raises NotCached, SourceUnreadable.
    """
    prefix = os.path.dirname(os.path.dirname(executable))
    standard = {
        each: sorted(glob.glob(b"py*/os.py", root_dir=os.path.join(prefix, each)))[:UNNEEDED_MAX]
        for each in (b"lib", b"lib64")
    }
    unneeded = {
        each: [os.path.dirname(name) + b"/site-packages" for name in found if isolated]
        for each, found in standard.items()
    }
    names = (b"conda-meta", b"envs", b"pkgs", _CONFIG)
    if [each for each in names if lexists(os.path.join(prefix, each))] == [b"conda-meta"]:
        base = get_environment(prefix, get, [b"lib/" + each for each in unneeded[b"lib"]])
        return os.fsencode(base.check()) + executable[len(prefix) :]
    libraries = [each for each, found in standard.items() if found]
    if not libraries:
        raise NotCached(f"{os.fsdecode(prefix)!r} has no standard library")
    copies = {name: get(os.path.join(prefix, name), unneeded[name]).check() for name in libraries}
    interpreter = get(executable, []).check()
    with suppress(PermissionError):
        for name in set(os.listdir(prefix)) - {b"bin"}:
            layer.override(os.path.join(BASE_NAME, name), Link(os.path.join(prefix, name)))
    for name, copy in copies.items():
        layer.override(os.path.join(BASE_NAME, name), Link(os.fsencode(copy)))
    name = os.path.join(BASE_NAME, b"bin", os.path.basename(executable))
    layer.override(name, Derived(os.fsencode(interpreter)))
    return os.path.join(layer.path, name)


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
