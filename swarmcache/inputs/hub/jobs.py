"""What ``run`` needs for ``hf://`` names: one commit for the job, and loading by name.

Each node gets a Hub cache of its own that consists of links. Those of the job's files lead to the
copies, and all others to the user's Hub cache. The coordinator lists that cache, so the nodes make
no call to the file server for it.
"""

from __future__ import annotations

import json
import os
import zlib
from collections.abc import Callable, Mapping, Sequence

import msgspec

from swarmcache.engine.client.names import is_hub_name
from swarmcache.engine.client.threads import call
from swarmcache.errors import SourceUnreadable
from swarmcache.inputs.hub import files
from swarmcache.inputs.hub.name import is_commit, parse
from swarmcache.inputs.hub.repository import Repository
from swarmcache.inputs.hub.resolver import OnDownload, Resolved, Resolver
from swarmcache.inputs.hub.variables import (
    CACHE_VARIABLES,
    OFFLINE_VARIABLES,
    RUN_VARIABLE,
    Run,
    Variables,
)
from swarmcache.values.fs_encoding import fsencoded

__all__ = ["Pinned", "is_hub_name", "job_variables", "make_hub_cache", "pin"]

# Libraries that prefer these to HF_HUB_CACHE. Such a cache may hold other repositories, so each
# gets a directory of links of its own, below ``_LIBRARY_CACHES``.
LIBRARY_VARIABLES = (
    "PYTORCH_PRETRAINED_BERT_CACHE",
    "PYTORCH_TRANSFORMERS_CACHE",
    "SENTENCE_TRANSFORMERS_HOME",
    "TRANSFORMERS_CACHE",
)
_LIBRARY_CACHES = ".libraries"


class Pinned(msgspec.Struct, frozen=True):
    """A name that is resolved for a whole job.

    ``original``: its path on the shared file system, which nodes pass to ``get``. ``asked``: the
    name as given. ``warning``: for the user, if not empty. ``layout``: a compressed ``_Layout``.
    """

    original: bytes
    asked: bytes
    commit: str
    warning: str
    layout: bytes
    hub_answered: bool = False


class _Layout(msgspec.Struct):
    """A node's Hub cache, by relative path.

    ``selected``: the links to the job's files. Each target is appended to the path of the copy.
    ``links``: the links into the user's caches. ``contents``: the small files that are copied.
    """

    selected: dict[bytes, bytes] = {}
    links: dict[bytes, bytes] = {}
    contents: dict[bytes, bytes] = {}
    libraries: list[str] = []  # those of ``LIBRARY_VARIABLES`` that are set


def pin(
    name: bytes,
    environ: Mapping[str, str],
    on_download: OnDownload | None = None,
    *,
    accepts_part: bool = False,
) -> Pinned:
    """Resolve the commit and download what is missing. Raises SourceUnreadable.

    ``on_download`` runs in the calling thread. A signal handler that raises stops the download.
    ``accepts_part``: see ``Resolver``.
    """
    variables = Variables(environ)

    # ``call`` runs this in another thread, and passes single values from ``report`` to ``relay``.
    # So the two byte counts of the progress travel as a tuple.
    def resolve(report: Callable[[tuple[int, int]], None] | None) -> Pinned:
        on_progress = None if report is None else lambda done, total: report((done, total))
        resolver = Resolver([parse(name)], variables, None, on_progress, accepts_part=accepts_part)
        (result,) = resolver.resolve()
        if isinstance(result, SourceUnreadable):
            raise result

        layout = zlib.compress(msgspec.msgpack.encode(_layout(result, variables)))
        path = os.fsencode(result.path)
        warning = result.warning and f"{os.fsdecode(name)!r}: {result.warning}"
        return Pinned(path, name, result.commit, warning, layout, resolver.hub_answered())

    try:
        relay = None if on_download is None else lambda counts: on_download(*counts)
        return call(resolve, [os.fsencode(variables.cache)], None, relay)
    except SourceUnreadable as error:
        problem = f"{os.fsdecode(name)!r}: {error.problem}"
        raise SourceUnreadable(problem, remedy=error.remedy) from error


def make_hub_cache(directory: bytes, copies: Sequence[tuple[Pinned, bytes]]) -> None:
    """Create or update a node's Hub cache, also while a job reads it. Raises OSError.

    ``copies``: every pin of the job, each with the path that ``get`` has printed for it here.
    """
    links, contents = _merge_layouts(copies)
    parents = _parents_of([*links, *contents])

    os.makedirs(directory, exist_ok=True)
    for parent in sorted(parents):
        path = os.path.join(directory, parent)
        if os.path.islink(path):  # nothing may be written through it, into the user's cache
            os.unlink(path)
        os.makedirs(path, exist_ok=True)

    for name in links.keys() - parents:  # one pin links to a repository that another lays out
        _link(os.path.join(directory, name), links[name])
    for name, content in contents.items():
        files.write(os.fsdecode(os.path.join(directory, name)), content)


def job_variables(
    pins: Sequence[Pinned],
    directory: bytes | None,
    environ: Mapping[str, str],
    *,
    by_name: bool = True,
) -> dict[str, str]:
    """The environment variables that give the job its pinned commits and its Hub cache.

    ``directory``: that of ``make_hub_cache`` on all nodes. With None, scripts load from the user's
    Hub cache. ``by_name``: the job loads repositories by name; otherwise Hugging Face's variables
    keep the user's values.

    Call this even without pins. If the job was submitted inside another ``run``, the result undoes
    the changes that it has inherited from there.
    """
    variables = Variables(environ)
    if not pins and variables.commits:  # a ``run`` inside another one
        return {}

    restored = _restored_variables(environ, variables)
    if not pins:
        return restored

    names = [parse(pinned.asked) for pinned in pins]
    has_model = any(name.kind == "model" for name in names)
    wanted = _loading_variables(variables, directory, has_model=has_model) if by_name else {}

    commits = {name.key: pinned.commit for name, pinned in zip(names, pins, strict=True)}
    changed = {key: (value, variables.environ.get(key)) for key, value in wanted.items()}
    run = Run(variables.job, variables.commits | commits, changed)
    # Escaped to ASCII, since a path may be no UTF-8.
    return restored | wanted | {RUN_VARIABLE: json.dumps(msgspec.to_builtins(run))}


def _restored_variables(environ: Mapping[str, str], variables: Variables) -> dict[str, str]:
    """The user's own values of the variables that an earlier ``run`` has changed."""
    # A variable cannot be removed here, so it gets a value that means the same.
    defaults = {CACHE_VARIABLES[0]: variables.cache, OFFLINE_VARIABLES[0]: ""}
    user_environ = variables.environ  # ``environ`` without those changes
    return {
        variable: user_environ.get(variable, defaults.get(variable, ""))
        for variable, value in environ.items()
        if value != user_environ.get(variable)
    }


def _loading_variables(
    variables: Variables, directory: bytes | None, *, has_model: bool
) -> dict[str, str]:
    """The variables that make libraries find the job's repositories by name."""
    libraries = _library_variables_in(variables)
    wanted: dict[str, str] = {}
    if directory is not None:
        top = os.fsdecode(directory)
        wanted = {variable: top for variable in CACHE_VARIABLES if variables.first(variable)}
        wanted[CACHE_VARIABLES[0]] = top
        for variable in libraries:
            wanted[variable] = f"{top}/{_LIBRARY_CACHES}/{variable}"

    # Offline mode is set only for a model: in it, ``load_dataset`` ignores the Hub cache.
    # A library with a cache of its own finds the model only through the links in ``directory``.
    all_libraries_find_model = directory is not None or not libraries
    user_has_chosen_mode = bool(variables.first(*OFFLINE_VARIABLES))
    if has_model and all_libraries_find_model and not user_has_chosen_mode:
        wanted[OFFLINE_VARIABLES[0]] = "1"
    return wanted


def _library_variables_in(variables: Variables) -> list[str]:
    return [variable for variable in LIBRARY_VARIABLES if variables.first(variable)]


def _layout(resolved: Resolved, variables: Variables) -> _Layout:
    """List the user's caches, and plan a node's Hub cache for one name."""
    folder = resolved.name.folder
    repository = Repository(variables.cache, folder)
    snapshot = f"{folder}/snapshots/{resolved.commit}"

    # With HF_HUB_OFFLINE=0 a script may add to a snapshot, which links to its blob by "../..".
    linked = [*files.names_in(repository.cache), f"{folder}/blobs"]
    for part in ("snapshots", "trees", ".no_exist"):
        names = files.names_in(f"{repository.path}/{part}")
        linked += [f"{folder}/{part}/{name}" for name in names]
    linked += [f"{snapshot}/{file}" for file in repository.present(resolved.commit)]

    # Every load reads these, so they are copied.
    copied = [f"{folder}/refs/{ref}" for ref in files.names_below(f"{repository.path}/refs")]
    tree = f"{folder}/trees/{resolved.commit}.json"
    if tree in linked:
        copied.append(tree)

    links = {name: f"{repository.cache}/{name}" for name in set(linked).difference(copied)}
    for variable in LIBRARY_VARIABLES:
        library_cache = variables.directory(variable)
        if library_cache:
            for name in files.names_in(library_cache):
                links[f"{_LIBRARY_CACHES}/{variable}/{name}"] = f"{library_cache}/{name}"

    selected = {f"{snapshot}/{file}": resolved.place_of(file, "") for file in resolved.sizes}
    contents = {os.fsencode(name): files.read(f"{repository.cache}/{name}") for name in copied}
    return _Layout(
        fsencoded(selected), fsencoded(links), contents, _library_variables_in(variables)
    )


def _merge_layouts(
    copies: Sequence[tuple[Pinned, bytes]],
) -> tuple[dict[bytes, bytes], dict[bytes, bytes]]:
    """The link targets and the file contents of a node's Hub cache, by relative path."""
    layouts = [
        msgspec.msgpack.decode(zlib.decompress(pinned.layout), type=_Layout) for pinned, _ in copies
    ]
    links: dict[bytes, bytes] = {}
    contents: dict[bytes, bytes] = {}
    for layout in layouts:
        links |= layout.links
        contents |= layout.contents

    # What the job has pinned overrides what any layout has from the user's cache.
    for layout, (pinned, copy_path) in zip(layouts, copies, strict=True):
        links |= {link: copy_path + below for link, below in layout.selected.items()}

        name = parse(pinned.asked)
        for variable in layout.libraries:
            library_link = f"{_LIBRARY_CACHES}/{variable}/{name.folder}"
            links[os.fsencode(library_link)] = os.fsencode(f"../../{name.folder}")
        if not is_commit(name.revision):
            contents[os.fsencode(f"{name.folder}/refs/{name.revision}")] = pinned.commit.encode()
    return links, contents


def _parents_of(names: list[bytes]) -> set[bytes]:
    """All directories above these relative paths."""
    parents: set[bytes] = set()
    for name in names:
        parent = os.path.dirname(name)
        while parent and parent not in parents:
            parents.add(parent)
            parent = os.path.dirname(parent)
    return parents


def _link(path: bytes, target: bytes) -> None:
    """Create a symbolic link, or change its target atomically."""
    try:
        os.symlink(target, path)
    except FileExistsError:
        if not os.path.islink(path) or os.readlink(path) == target:  # the job may have replaced it
            return
        temporary = files.temporary_beside(os.fsdecode(path))
        os.symlink(target, temporary)
        os.replace(temporary, path)
