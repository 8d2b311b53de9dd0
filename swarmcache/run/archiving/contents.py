"""The program that writes the content of a code archive to stdout.

It imports what the processes of ``run`` import, part by part, and archives the modules that each
part has added. So it needs an interpreter of its own, and imports little itself.
"""

from __future__ import annotations

import marshal
import os
import site
import sys
import time
import zlib
from contextlib import suppress
from importlib import import_module
from importlib.machinery import ExtensionFileLoader, SourceFileLoader

from swarmcache.run import code_archive

TYPE_CHECKING = False  # typing would become part of what each task reads
if TYPE_CHECKING:
    from collections.abc import Iterator
    from importlib.machinery import ModuleSpec

# The modules of each part, without those that they import at their top. "PACKAGE.*" stands for the
# modules directly in a package. A module that is missing here is imported from the installation.
_PARTS = {
    code_archive.TASK: (
        "swarmcache.engine.commands.fast_parser",
        "swarmcache.engine.commands.signals",
        "swarmcache.run.task.*",
    ),
    code_archive.CLIENT: (
        "encodings.idna",
        "swarmcache.engine.client.bundles",
        "swarmcache.directories.client.*",
        "swarmcache.inputs.environments.*",
        "swarmcache.run.commands.arguments",
        "swarmcache.run.commands.main",
        "swarmcache.store.records.reader",
        "swarmcache.run.*",
        "swarmcache.run.coordinator.*",
        "swarmcache.run.copying.*",
        "swarmcache.run.fetcher.*",
        "swarmcache.run.mounts.*",
        "swarmcache.run.workspace.link_directories",
        "swarmcache.system.service.start_up",
    ),
    code_archive.CODEC: (code_archive.ZSTD_MODULE,),
    code_archive.DAEMON: (
        "swarmcache.engine.wire.noise",
        "swarmcache.run.plan_sealing",
        "swarmcache.run.agent.*",
        "swarmcache.run.server.*",
        "swarmcache.run.watch.*",
    ),
}
_LEFT_OUT = (
    "swarmcache.run.hub",  # few jobs need it, and the client of the Hugging Face Hub is large
    "swarmcache.run.plan_sealing",  # few coordinators need it
    "swarmcache.inputs.environments.command",  # this and the next are ``swarmcache env``
    "swarmcache.inputs.environments.main",
)
_ZSTD_LEVEL = 9  # level 17 saves another 7 %, and takes ten seconds longer
_TIMESTAMP_STEP_S = 1.0  # Lustre and SFTP have whole seconds


def main() -> None:
    """Write the header and the parts."""
    roots = _archived_roots()
    stamps = _settled_stamps(roots)
    sections = [marshal.dumps((code_archive.INSTALLATION, stamps))]

    *first_parts, last_part = _import_parts(roots)
    sections += [_encoded(part, zlib.Z_DEFAULT_COMPRESSION) for part in first_parts]
    uncompressed = _encoded(last_part, zlib.Z_NO_COMPRESSION)
    sections.append(code_archive.zstd().compress(uncompressed, _ZSTD_LEVEL))

    sys.stdout.buffer.writelines(map(code_archive.section, sections))


def _import_parts(roots: list[str]) -> list[list[ModuleSpec]]:
    """Import each part, and return the modules from ``roots`` that it has added."""
    parts = []
    earlier: set[str] = set()
    for patterns in _PARTS.values():
        for name in _expanded(patterns):
            import_module(name)
        parts.append([spec for spec in _imported_from(roots) if spec.name not in earlier])
        earlier.update(spec.name for spec in parts[-1])
    return parts


def _archived_roots() -> list[str]:
    """The entries of ``sys.path`` whose modules are archived.

    A standard library on a node's own disk costs the server nothing, and differs among nodes.
    """
    library = os.path.dirname(os.__file__)
    usual = (code_archive.SITE_DIRECTORY, library, f"{library}/lib-dynload")
    candidates = [entry for each in usual for entry in _in_both_libraries(each)]
    return list(filter(code_archive.is_on_file_server, filter(os.path.isdir, candidates)))


def _in_both_libraries(directory: str) -> list[str]:
    """A directory, and its counterpart in ``lib64`` or ``lib`` if Python searches that too.

    On RHEL and SUSE, compiled packages are installed below ``lib64`` and the others below ``lib``.
    """
    below_lib = directory.replace("/lib64/", "/lib/")
    counterparts = [entry for entry in sys.path if entry.replace("/lib64/", "/lib/") == below_lib]
    return list(dict.fromkeys([directory, *counterparts]))


def _settled_stamps(roots: list[str]) -> dict[str, tuple[int, int] | None]:
    """The timestamps of the directories whose change makes the archive outdated.

    If one is very recent, this waits, so that any later change gives a different timestamp.
    """
    for directory in _in_both_libraries(code_archive.SITE_DIRECTORY):
        with suppress(OSError):  # the first import of a top-level module would change the stamp
            os.mkdir(f"{directory}/__pycache__")

    # A package that is installed in the user's directory takes the place of ours.
    user_directories = [site.getusersitepackages()] if site.ENABLE_USER_SITE else []
    stamps = {each: code_archive.stamp_of(each) for each in (*roots, *user_directories)}

    newest_s = max(max(stamp) for stamp in stamps.values() if stamp) / 1e9
    if time.time() < newest_s + _TIMESTAMP_STEP_S:
        time.sleep(_TIMESTAMP_STEP_S)
    return stamps


def _expanded(patterns: tuple[str, ...]) -> Iterator[str]:
    """Yield the names of the modules that the patterns of one part stand for."""
    for pattern in patterns:
        package = pattern.removesuffix(".*")
        if package == pattern:
            yield pattern
            continue

        for file in sorted(os.listdir(import_module(package).__path__[0])):
            name = f"{package}.{file.removesuffix('.py')}"
            if file.endswith(".py") and not file.startswith("__") and name not in _LEFT_OUT:
                yield name


def _imported_from(roots: list[str]) -> Iterator[ModuleSpec]:
    """The modules so far whose package an installer has put into one of ``roots``."""
    for module in list(sys.modules.values()):
        spec: ModuleSpec | None = getattr(module, "__spec__", None)
        if spec is None or type(spec.loader) not in (SourceFileLoader, ExtensionFileLoader):
            continue

        root = code_archive.searched_directory(str(spec.origin))
        for _ in range(spec.name.count(".")):
            root = os.path.dirname(root)
        if root in roots and not _is_linked(root, str(spec.origin)):
            yield spec


def _is_linked(root: str, file: str) -> bool:
    """Whether the file's top-level package is a link, as some editable installations are."""
    top_level = os.path.relpath(file, root).partition("/")[0]
    return os.path.islink(f"{root}/{top_level}")


def _encoded(part: list[ModuleSpec], zlib_level: int) -> bytes:
    return marshal.dumps({spec.name: _entry(spec, zlib_level) for spec in part})


def _entry(spec: ModuleSpec, zlib_level: int) -> tuple[str, bytes | None]:
    """A module's path, and its compressed code; None if it must be loaded from that path."""
    from swarmcache.run.archiving.shared_objects import relocatable_image  # in no part

    file = str(spec.origin)
    if isinstance(spec.loader, SourceFileLoader):
        bytecode = marshal.dumps(spec.loader.get_code(spec.name))
        return file, zlib.compress(bytecode, zlib_level)

    is_package = spec.submodule_search_locations is not None  # it needs its directory
    image = None if is_package else relocatable_image(file)
    return file, zlib.compress(image, zlib_level) if image else None


if __name__ == "__main__":
    main()
