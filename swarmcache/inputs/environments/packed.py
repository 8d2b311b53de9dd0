"""An environment in an archive, as conda-pack, venv-pack and tar make them.

The files are relocated in place before the extraction is committed, to the path of its layer. So
jobs share a finished, read-only environment, and one that is killed leaves nothing. A layer alone
would not do: programs would reach libraries that still have the placeholder. Nothing in the archive
is executed.

A job that must change a packed conda environment unpacks a directory of its own, with
``get --extract --writable '*'``, and runs ``conda-unpack`` there.
"""

from __future__ import annotations

import ast
import os
import re
import stat
import struct
from collections import Counter
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial

import msgspec

from swarmcache.engine.client.files.source import Source, real_path_of
from swarmcache.engine.client.names import absolute
from swarmcache.engine.client.threads import check_cancelled
from swarmcache.engine.wire.layers import LAYER_NAME
from swarmcache.errors import ArchiveRefused
from swarmcache.inputs.archives.variants import NoArchive, Variant, extraction_name, regular_files
from swarmcache.inputs.environments import plan
from swarmcache.inputs.environments.layer import Derived, Layer, read, remove
from swarmcache.inputs.environments.prefixes import Relocation, anchored, leading_out
from swarmcache.inputs.environments.venvs import (
    CONFIG,
    Getters,
    interpreters,
    is_environment,
    is_venv,
    plan_venv,
)
from swarmcache.values.paths import is_within

UNPACK_SCRIPT = b"bin/conda-unpack"
STEM_MAX_BYTES = 24  # the layer's path has to fit into shebangs and conda's placeholders

_FINISHED = b"#!/bin/sh\n# swarmcache env has replaced the prefixes.\n"
_RECORDS = re.compile(rb"^_prefix_records = (\[.*?^\])", re.MULTILINE | re.DOTALL)
_SHEBANG = re.compile(rb"""#!(?:/bin/sh\n'''exec' ["']?)? ?(/\S+)/bin/([\w.+-]+)""")
_CREATED_AT = re.compile(rb"^command = .* -m venv (?:-\S+ )*(/.*)$", re.MULTILINE)
_BYTECODE = re.compile(rb"(.*)/__pycache__/([^/.]+)\.[^/]+\.pyc", re.DOTALL)
_BYTECODE_HEADER = struct.Struct("<4xIII")  # PEP 552: flags, and the source's mtime and size


class PackedEnvironment(Variant):
    """An extraction apart from that of ``get --extract``, since jobs may install into it."""

    def name(self, source: Source) -> bytes:
        stem, _, version = extraction_name(source, b"environment").rpartition(b"-")
        return b"%s-%s" % (re.sub(rb"[^\w.-]", b"_", stem[:STEM_MAX_BYTES]), version)

    def refusal_of_other_file(self, asked: bytes, error: NoArchive) -> str:
        problem = "expected the directory of an environment, or a tar or zip file of one"
        directory = os.path.dirname(absolute(asked))
        # Its parent too, for a program in ``bin``. The file itself may be a link out of it.
        for candidate in (directory, os.path.dirname(directory)):
            if is_environment(candidate):
                return f"{problem}; name {os.fsdecode(candidate)!r} instead"
        return problem

    def finish(self, directory: bytes) -> None:
        remove(os.path.join(directory, LAYER_NAME))  # in an archive of a cached copy
        try:
            _relocate(layer_of(directory))
        except ValueError as error:
            raise ArchiveRefused(str(error)) from error

        # Python would replace these, which counts as a job's edit of the extraction.
        for path in [file.path for file in regular_files(directory) if _is_outdated(file.path)]:
            os.unlink(path)


def plan_archive(layer: Layer, get: Getters) -> list[str]:
    """Add the overrides for a finished extraction; return warnings. Raises OSError, ValueError."""
    warnings = [
        f"{os.fsdecode(name)!r} has the entry {os.fsdecode(entry)!r}, which is neither in the"
        " archive nor at the place where that was packed; make it absolute, or use PYTHONPATH"
        for name, content in sorted(plan.path_files(layer).items())
        for entry in leading_out(content, os.path.dirname(name))
    ]

    if is_venv(layer.copy, real_path_of(os.path.dirname(layer.path))):
        return [*warnings, plan_venv(layer, layer.copy, Relocation((), layer.path), get)]

    layer.override(b"bin", None)  # ``activate`` finds the environment from there
    for name in plan.files(layer, interpreters(layer)):
        layer.override(name, Derived(os.path.join(layer.copy, name)))
    return warnings


def _relocate(layer: Layer) -> None:
    """Replace the old prefixes in the files by the layer's path. Raises OSError, ValueError."""
    converted_inodes: set[int] = set()  # a file may have several names
    for name, convert in _conversions(layer).items():
        check_cancelled()
        path = os.path.join(layer.copy, name)
        status = os.lstat(path)
        if status.st_ino in converted_inodes:
            continue
        converted_inodes.add(status.st_ino)

        content = read(path)
        converted = convert(content)
        if converted != content:
            os.chmod(path, stat.S_IRUSR | stat.S_IWUSR)
            with open(path, "wb") as file:
                file.write(converted)
            os.chmod(path, stat.S_IMODE(status.st_mode))


def _conversions(layer: Layer) -> Mapping[bytes, Callable[[bytes], bytes]]:
    """For each file that may name an old prefix, the function that converts its content."""
    scripts = plan.read_scripts(layer)
    placeholders = _placeholders(layer)
    recorded = [os.fsencode(file.path) for file in plan.conda_paths(layer) if file.has_prefix]

    former_paths = {*plan.activated(scripts), *_former_prefixes(layer, scripts)}
    old_prefixes = {*placeholders.values(), *former_paths}
    if recorded and not old_prefixes and UNPACK_SCRIPT not in scripts:
        raise ValueError("nothing in it tells its former path; pack it with conda-pack")

    # The packers replace the environment's interpreters in shebangs by ``/usr/bin/env NAME``.
    relocation = Relocation(old_prefixes, layer.path, layer.programs())
    named = min(former_paths, default=layer.copy)
    conversions = plan.conversions(layer, relocation, scripts, [*recorded, *placeholders], named)
    if UNPACK_SCRIPT in scripts:  # job scripts may still call it
        conversions[UNPACK_SCRIPT] = partial(_constant, _FINISHED)

    locate = partial(_locate, layer, former_paths)
    for name, content in plan.path_files(layer).items():
        with_absolute_paths = anchored(content, os.path.dirname(name), locate)
        if with_absolute_paths != content:
            conversions[name] = partial(_constant, relocation.text(with_absolute_paths))
    return conversions


def _constant(content: bytes, _: bytes) -> bytes:
    return content


def _locate(layer: Layer, former: set[bytes], name: bytes) -> bytes | None:
    """Where a name leads that leaves the environment: into the archive, or from a former prefix."""
    packed = plan.existing([layer.copy], name)
    if packed and is_within(packed, os.path.dirname(layer.path)):
        return packed
    return plan.existing(sorted(former), name)


def _is_outdated(path: bytes) -> bool:
    """Whether a file is bytecode of another version of its source."""
    if path.endswith(b".pyc") and (found := _BYTECODE.fullmatch(path)):
        with suppress(OSError, struct.error):
            flags, *recorded = _BYTECODE_HEADER.unpack(read(path, _BYTECODE_HEADER.size))
            source = os.stat(b"%s/%s.py" % found.groups())
            if flags:  # it has a hash instead, whose algorithm depends on the version of Python
                return source.st_mtime > os.stat(path).st_mtime
            actual = [int(source.st_mtime) & 0xFFFFFFFF, source.st_size & 0xFFFFFFFF]
            return recorded != actual
    return False


def layer_of(extraction: bytes) -> Layer:
    """The layer for the environment in an extraction. Raises ValueError.

    The environment is at the top, or below a chain of single directories.
    """
    within = b""
    while True:
        directory = os.path.join(extraction, within)
        if is_environment(directory):
            return Layer(extraction, within)

        with os.scandir(directory) as entries:
            names = {entry.name for entry in entries if entry.is_dir(follow_symlinks=False)}
        names.discard(LAYER_NAME)
        if len(names) != 1:
            raise ValueError(
                "it has neither pyvenv.cfg nor conda-meta; for other archives use get --extract"
            )
        within = os.path.join(within, names.pop())


def is_added(copy: bytes, name: bytes) -> bool:
    """Whether a name is not from the archive. Its files are read-only, unlike an installer's."""
    path = os.path.join(copy, name)
    try:
        mode = os.lstat(path).st_mode
        if stat.S_ISDIR(mode):
            return all(file.stat().st_mode & stat.S_IWUSR for file in regular_files(path))
    except (FileNotFoundError, NotADirectoryError):
        return True
    return stat.S_ISREG(mode) and bool(mode & stat.S_IWUSR)


def _placeholders(layer: Layer) -> dict[bytes, bytes]:
    """By file, the prefix that ``conda-unpack`` would replace. Raises OSError, ValueError."""
    try:
        script = read(os.path.join(layer.copy, UNPACK_SCRIPT))
    except FileNotFoundError:
        return {}

    found = _RECORDS.search(script)
    try:
        listed = ast.literal_eval(found[1].decode()) if found else None
        records = msgspec.convert(listed, list[tuple[str, str, str]])
    except (ValueError, SyntaxError, TypeError, RecursionError, msgspec.ValidationError) as error:
        raise ValueError("its bin/conda-unpack has an unknown format") from error

    for name, placeholder, mode in records:
        if mode == "binary" and (room := len(os.fsencode(placeholder))) < len(layer.path):
            raise ValueError(
                f"{name!r} has room for a prefix of {room} bytes, and {os.fsdecode(layer.path)!r}"
                f" has {len(layer.path)}; use a shorter cache.dir"
            )
    return {os.fsencode(name): os.fsencode(prefix) for name, prefix, _ in records if prefix}


def _former_prefixes(layer: Layer, scripts: dict[bytes, bytes]) -> set[bytes]:
    """Where the environment was, by its settings or else by most of its shebangs."""
    programs = layer.programs()
    shebang_counts: Counter[bytes] = Counter()
    for shebang in filter(None, map(_SHEBANG.match, scripts.values())):
        prefix, program = shebang.groups()
        if program in programs and prefix not in (b"/usr", b"/usr/local"):
            shebang_counts[prefix] += 1

    with suppress(FileNotFoundError):
        created_at = _CREATED_AT.findall(read(os.path.join(layer.copy, CONFIG)))
        if created_at:
            return set(created_at)
    return {prefix for prefix, _ in shebang_counts.most_common(1)}
