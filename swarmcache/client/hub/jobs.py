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

from swarmcache.client.calls.names import is_hub_name
from swarmcache.client.calls.threads import call
from swarmcache.client.hub import files
from swarmcache.client.hub.name import is_commit, parse
from swarmcache.client.hub.repository import Repository
from swarmcache.client.hub.resolver import OnDownload, Resolved, Resolver
from swarmcache.client.hub.variables import (
    CACHE_VARIABLES,
    OFFLINE_VARIABLES,
    RUN_VARIABLE,
    Run,
    Variables,
)
from swarmcache.errors import SourceUnreadable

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

    ``original``: its path on the shared file system, which nodes pass to ``get``.
    ``warning``: for the user, if not empty. ``layout``: a compressed ``_Layout``.
    """

    original: bytes
    asked: bytes
    commit: str
    warning: str
    layout: bytes
    hub_answered: bool = False


class _Layout(msgspec.Struct):
    """A node's Hub cache, by relative path. ``selected``: for each link to the job's files, what
    follows the path that ``get`` has printed."""

    selected: dict[bytes, bytes] = {}
    links: dict[bytes, bytes] = {}
    contents: dict[bytes, bytes] = {}
    libraries: list[str] = []  # those of ``LIBRARY_VARIABLES`` that are set


def pin(name: bytes, environ: Mapping[str, str], on_download: OnDownload | None = None) -> Pinned:
    """Resolve the commit and download what is missing. Raises SourceUnreadable.

    ``on_download`` runs in the calling thread. A signal handler that raises stops the download.
    """
    variables = Variables(environ)

    def resolve(report: Callable[[tuple[int, int]], None] | None) -> Pinned:
        show = None if report is None else lambda *counts: report(counts)
        resolver = Resolver([parse(name)], variables, None, show)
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
    layouts = [msgspec.msgpack.decode(zlib.decompress(p.layout), type=_Layout) for p, _ in copies]
    links = {name: target for each in layouts for name, target in each.links.items()}
    contents = {name: content for each in layouts for name, content in each.contents.items()}
    for layout, (pinned, path) in zip(layouts, copies, strict=True):
        links |= {name: path + below for name, below in layout.selected.items()}
        name = parse(pinned.asked)
        for variable in layout.libraries:
            link = f"{_LIBRARY_CACHES}/{variable}/{name.folder}"
            links[os.fsencode(link)] = os.fsencode(f"../../{name.folder}")
        if not is_commit(name.revision):
            contents[os.fsencode(f"{name.folder}/refs/{name.revision}")] = pinned.commit.encode()
    parents: set[bytes] = set()
    for path in [*links, *contents]:
        while (path := os.path.dirname(path)) and path not in parents:
            parents.add(path)
    os.makedirs(directory, exist_ok=True)
    for path in [os.path.join(directory, each) for each in sorted(parents)]:
        if os.path.islink(path):  # nothing may be written through it, into the user's cache
            os.unlink(path)
        os.makedirs(path, exist_ok=True)
    for path in links.keys() - parents:  # one pin links to a repository that another lays out
        _link(os.path.join(directory, path), links[path])
    for path, content in contents.items():
        files.write(os.fsdecode(os.path.join(directory, path)), content)


def job_variables(
    pins: Sequence[Pinned],
    directory: bytes | None,
    environ: Mapping[str, str],
    *,
    by_name: bool = True,
) -> dict[str, str]:
    """The variables to add to the job's. ``directory``: that of ``make_hub_cache`` on all nodes.

    Without it, scripts load by name from the user's Hub cache. It is worth a call without pins too:
    that undoes what a job has inherited from the ``run`` inside which it was submitted.
    Unless the job loads ``by_name``, Hugging Face's variables stay the user's.
    """
    variables = Variables(environ)
    names = [parse(each.asked) for each in pins]
    libraries = [each for each in LIBRARY_VARIABLES if variables.first(each)]
    wanted: dict[str, str] = {}
    if by_name and pins and directory is not None:
        top = os.fsdecode(directory)
        wanted = {each: top for each in CACHE_VARIABLES if variables.first(each)}
        wanted[CACHE_VARIABLES[0]] = top
        wanted |= {each: f"{top}/{_LIBRARY_CACHES}/{each}" for each in libraries}
    # Offline, ``load_dataset`` does not look into the Hub cache. So only a model is a reason.
    findable = any(name.kind == "model" for name in names) and (bool(wanted) or not libraries)
    if by_name and findable and not variables.first(*OFFLINE_VARIABLES):
        wanted[OFFLINE_VARIABLES[0]] = "1"
    if not pins and variables.commits:  # a ``run`` inside another one
        return {}
    # A variable cannot be removed here, so it gets a value that means the same.
    defaults = {CACHE_VARIABLES[0]: variables.cache, OFFLINE_VARIABLES[0]: ""}
    undone = {
        each: variables.environ.get(each, defaults.get(each, ""))
        for each in environ
        if environ[each] != variables.environ.get(each)
    }
    if not pins:
        return undone
    commits = {name.key: each.commit for name, each in zip(names, pins, strict=True)}
    changed = {each: (value, variables.environ.get(each)) for each, value in wanted.items()}
    run = Run(variables.job, variables.commits | commits, changed)
    # Escaped to ASCII, since a path may be no UTF-8.
    return undone | wanted | {RUN_VARIABLE: json.dumps(msgspec.to_builtins(run))}


def _layout(resolved: Resolved, variables: Variables) -> _Layout:
    folder, commit = resolved.name.folder, resolved.commit
    repository = Repository(variables.cache, folder)
    snapshot = f"{folder}/snapshots/{commit}"
    # With HF_HUB_OFFLINE=0 a script may add to a snapshot, which links to its blob by "../..".
    shared = [*files.names_in(repository.cache), f"{folder}/blobs"]
    for part in ("snapshots", "trees", ".no_exist"):
        shared += [
            f"{folder}/{part}/{each}" for each in files.names_in(f"{repository.path}/{part}")
        ]
    shared += [f"{snapshot}/{file}" for file in repository.present(commit)]
    # Every load reads these, so they are copied.
    copied = [f"{folder}/refs/{each}" for each in files.names_below(f"{repository.path}/refs")]
    copied += [tree] if (tree := f"{folder}/trees/{commit}.json") in shared else []
    links = {each: f"{repository.cache}/{each}" for each in set(shared).difference(copied)}
    for variable in LIBRARY_VARIABLES:
        if cache := variables.directory(variable):
            top = f"{_LIBRARY_CACHES}/{variable}"
            links |= {f"{top}/{each}": f"{cache}/{each}" for each in files.names_in(cache)}
    selected = {f"{snapshot}/{file}": resolved.place_of(file, "") for file in resolved.sizes}
    contents = {os.fsencode(each): files.read(f"{repository.cache}/{each}") for each in copied}
    libraries = [each for each in LIBRARY_VARIABLES if variables.first(each)]
    return _Layout(_encoded(selected), _encoded(links), contents, libraries)


def _encoded(paths: dict[str, str]) -> dict[bytes, bytes]:
    return {os.fsencode(key): os.fsencode(value) for key, value in paths.items()}


def _link(path: bytes, target: bytes) -> None:
    try:
        os.symlink(target, path)
    except FileExistsError:
        if not os.path.islink(path) or os.readlink(path) == target:  # the job may have replaced it
            return
        temporary = files.temporary_beside(os.fsdecode(path))
        os.symlink(target, temporary)
        os.replace(temporary, path)
