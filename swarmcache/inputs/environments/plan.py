"""Decides which files of an environment its layer overrides: those that name its path.

The layer is the directory from which a cached environment runs. It links to the files of the copy,
except for the overrides, in which the old path is replaced by the layer's.

A conda library keeps the old path if the program that loads it does not contain the path itself. It
then finds its files at the file server.

A conda layer gets no ``bin/activate``, since a script that relied on it would fail when the
original path is printed.
"""

from __future__ import annotations

import glob
import os
import re
import shlex
from collections.abc import Callable, Iterable, Iterator
from functools import partial

import msgspec

from swarmcache.engine.client.files.source import real_path_of
from swarmcache.inputs.environments.layer import Derived, Layer, Text, in_libraries, read
from swarmcache.inputs.environments.prefixes import Relocation, anchored
from swarmcache.inputs.environments.venvs import CONFIG, Getters, interpreters, is_venv, plan_venv

HEAD_BYTES = 4096  # a file is binary if these contain a NUL

# Below ``lib`` and ``lib64``: files with one entry of ``sys.path`` per line, and import hooks.
_PATH_FILES = (b"*/site-packages/*.pth", b"*/site-packages/*.egg-link")
_EDITABLE_FINDERS = b"*/site-packages/__editable__*.py"
# Other files outside ``bin`` in which pip, uv and conda record the path of an environment.
_RECORDING_FILES = (b"share/jupyter/kernels/*/kernel.json", b"conda-meta/state", CONFIG)
_SHARED_LIBRARY = re.compile(r"\.so(\.[\d.]+)?$")
_SHEBANG_PREFIX = re.compile(rb"""#!(?:/bin/sh\n'''exec' ["']?)? ?(/[^\n]*?)/bin/python""")
_OTHER_SHEBANG = re.compile(rb"#!(?! ?\S*/python[\d.]*\s)")
_ACTIVATE_PREFIX = re.compile(rb"""^\s*(?:export )?VIRTUAL_ENV=(["']?/.*)$""", re.MULTILINE)

Convert = Callable[[bytes], bytes]
# By script: the expression that gives the prompt, and its replacement.
_PROMPTS = {
    b"bin/activate": (b'basename "$VIRTUAL_ENV"', b"basename '/%s'"),
    b"bin/activate.fish": (b'basename "$VIRTUAL_ENV"', b"basename '/%s'"),
    b"bin/activate.csh": (b'"$VIRTUAL_ENV:t:q"', b"'%s'"),
    b"bin/activate.nu": (b"($virtual_env | path basename)", b"'%s'"),
    b"bin/activate.ps1": (b"$( Split-Path $env:VIRTUAL_ENV -Leaf )", b"'%s'"),
    b"bin/activate.xsh": (b"basename($VIRTUAL_ENV)", b"'%s'"),
    b"bin/activate_this.py": (b"os.path.basename(base)", b"'%s'"),
}


class CondaPath(msgspec.Struct):
    """What conda has recorded about one installed file."""

    path: str = msgspec.field(name="_path")
    prefix_placeholder: str | None = None
    sha256: str | None = None
    sha256_in_prefix: str | None = None

    @property
    def has_prefix(self) -> bool:
        """Whether the installer has written the environment's path into the file.

        mamba records no placeholder, but the checksums before and after its replacement.
        """
        changed = self.sha256 and self.sha256_in_prefix and self.sha256 != self.sha256_in_prefix
        return bool(self.prefix_placeholder or changed)


class _CondaPaths(msgspec.Struct):
    paths: list[CondaPath] = []


class _CondaPackage(msgspec.Struct):
    """A file in ``conda-meta``."""

    paths_data: _CondaPaths = msgspec.field(default_factory=_CondaPaths)


def plan_directory(layer: Layer, source: bytes, get: Getters) -> list[str]:
    """Add the overrides for the copy of ``source``; return warnings. Raises OSError, ValueError."""
    scripts, paths = read_scripts(layer), conda_paths(layer)
    in_shebangs = {found[1] for head in scripts.values() if (found := _SHEBANG_PREFIX.match(head))}
    # The paths under which the environment was installed may lead through links.
    old = {each for each in in_shebangs if real_path_of(each) == source} | activated(scripts)
    relocation = Relocation(old | {source}, layer.path)

    # A library finds others through "$ORIGIN/..", which must stay in the layer.
    libraries = {os.path.dirname(each.path): each.path for each in paths if _is_library(each.path)}
    for name in files(layer, map(os.fsencode, libraries.values())):
        if directory := os.path.dirname(name):
            layer.override(directory, None)

    recorded = [os.fsencode(each.path) for each in paths if each.has_prefix]
    named = min(activated(scripts), default=source)
    for name, convert in conversions(layer, relocation, scripts, recorded, named).items():
        # 0.3.0 may have stored such a file with ``/usr/bin/env`` in place of a long shebang. The
        # revision b"1" makes the layer derive it again.
        revised = name not in scripts or _OTHER_SHEBANG.match(scripts[name])
        path = os.path.join(layer.copy, name)
        layer.override(name, Derived(path, convert, b"1" if revised else b""))

    def locate(name: bytes) -> bytes:
        return existing(sorted(old), name) or os.path.normpath(os.path.join(source, name))

    for name, content in path_files(layer).items():
        absolute = anchored(content, os.path.dirname(name), locate)
        if absolute != content:
            layer.override(name, Text(relocation.text(absolute)))

    warnings = [
        f"{os.fsdecode(name)!r} needs activation, since the path of its interpreter is too long"
        for name, head in sorted(scripts.items())
        if relocation.loses_interpreter(head)
    ]
    if is_venv(layer.copy, source):
        warnings.append(plan_venv(layer, source, relocation, get))
    return warnings


def conversions(
    layer: Layer,
    relocation: Relocation,
    scripts: Iterable[bytes],
    recorded: Iterable[bytes],
    named: bytes,
) -> dict[bytes, Convert]:
    """How to relocate each file. ``recorded``: those into which conda has written the prefix.

    ``named``: the path after which the prompt is named.
    """

    def activation(script: bytes, content: bytes) -> bytes:
        return with_prompt(script, relocation.text(content), os.path.basename(named))

    def convert(content: bytes) -> bytes:
        return relocation.binary(content) if b"\0" in content else relocation.text(content)

    # All scripts, because some find the environment through their own real path.
    texts = list(scripts)
    of_packages = in_libraries(layer.copy, *_PATH_FILES, _EDITABLE_FINDERS)
    for name in files(layer, [*of_packages, *_matches(layer, *_RECORDING_FILES)]):
        if relocation.applies_to(read(os.path.join(layer.copy, name))):
            texts.append(name)
    # The interpreter derives its prefix from its real path, so it cannot be a link.
    others = files(layer, [*recorded, *interpreters(layer)])
    result: dict[bytes, Convert] = dict.fromkeys(texts, relocation.text)
    result |= {name: partial(activation, name) for name in _PROMPTS if name in result}
    return result | dict.fromkeys(others, convert)


def read_scripts(layer: Layer) -> dict[bytes, bytes]:
    """The text files in ``bin``, with their beginnings."""
    return {
        name: head
        for name in files(layer, _matches(layer, b"bin/*"))
        if b"\0" not in (head := read(os.path.join(layer.copy, name), HEAD_BYTES))
    }


def path_files(layer: Layer) -> dict[bytes, bytes]:
    """The files with entries of ``sys.path``, and their content."""
    names = files(layer, in_libraries(layer.copy, *_PATH_FILES))
    return {name: read(os.path.join(layer.copy, name)) for name in names}


def existing(prefixes: Iterable[bytes], name: bytes) -> bytes | None:
    """The first path that exists, of those to which a relative name leads from the prefixes."""
    paths = (os.path.normpath(os.path.join(each, name)) for each in prefixes)
    return next(filter(os.path.exists, paths), None)


def _matches(layer: Layer, *patterns: bytes) -> list[bytes]:
    return [name for each in patterns for name in glob.glob(each, root_dir=layer.copy)]


def files(layer: Layer, names: Iterable[bytes]) -> Iterator[bytes]:
    """Those of the names that are regular files of the copy, reached without a symbolic link."""
    root = os.path.realpath(layer.copy)
    for name in names:
        path = os.path.join(root, name)
        if not os.path.isabs(name) and os.path.realpath(path) == path and os.path.isfile(path):
            yield name


def activated(scripts: dict[bytes, bytes]) -> set[bytes]:
    """The path at which a venv was made, even if it was moved since."""
    found = _ACTIVATE_PREFIX.findall(scripts.get(b"bin/activate", b""))
    return {os.fsencode(shlex.split(os.fsdecode(quoted))[0]) for quoted in found}


def conda_paths(layer: Layer) -> list[CondaPath]:
    """The files of all installed conda packages. Raises ValueError for a corrupt record."""
    paths: list[CondaPath] = []
    for name in _matches(layer, b"conda-meta/*.json"):
        try:
            package = msgspec.json.decode(read(os.path.join(layer.copy, name)), type=_CondaPackage)
        except (msgspec.DecodeError, RecursionError) as error:
            raise ValueError(f"{os.fsdecode(name)}: {error}") from error
        paths += package.paths_data.paths
    return paths


def _is_library(path: str) -> bool:
    return ".so" in path and _SHARED_LIBRARY.search(path) is not None


def with_prompt(script: bytes, content: bytes, name: bytes) -> bytes:
    """Put ``name`` into an activation script, without the characters that a shell could interpret.

    Without ``--prompt``, the activation scripts of uv and virtualenv take the last component of the
    environment's path for it. That would be the name of the layer.
    """
    expression, replacement = _PROMPTS[script]
    harmless = re.sub(r"[^\w .+@-]", "_", name.decode(errors="replace"))
    return content.replace(expression, replacement % harmless.encode())
