"""Caches a venv or conda environment, and builds the layer from which it runs.

The layer overrides the files that name the environment's path. The interpreter takes the layer for
its prefix, so it loads everything from the local disk.

A *layer* is a directory of links into the copy. The *parts* of an environment are the paths that
must be cached for it: itself, and those of its base Python.
"""

from __future__ import annotations

import os
import time
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from typing import Protocol

from swarmcache.engine.client.answers import Answer, DirectoryAnswer, MountedAnswer
from swarmcache.engine.client.directory_options import DirectoryOptions
from swarmcache.engine.client.files.source import real_path_of
from swarmcache.engine.client.local_socket import reason_of
from swarmcache.engine.client.names import absolute
from swarmcache.engine.client.request import Held, Request
from swarmcache.engine.client.route import get_shared_answers
from swarmcache.engine.wire.layers import LAYER_NAME
from swarmcache.errors import NotCached, ReasonCode
from swarmcache.inputs.archives.get import get_extracted
from swarmcache.inputs.environments import packed, prefetched
from swarmcache.inputs.environments.installed import added_to_copy, remove_added_packages
from swarmcache.inputs.environments.layer import Layer, in_libraries
from swarmcache.inputs.environments.plan import plan_directory
from swarmcache.inputs.environments.venvs import NO_ENVIRONMENT, Getters, base_parts, is_environment
from swarmcache.system.files.server_stat import refresh_attributes
from swarmcache.system.lazy_imports import IMPORTING


class GetPart(Protocol):
    """Caches a file, or a directory except for the subdirectories that are ``unneeded``."""

    def __call__(
        self, part: bytes, unneeded: list[bytes], *, with_snapshot: bool = False
    ) -> Answer: ...


def get_with_parts(
    request: Request,
    max_stale_s: float | None,
    *,
    is_archive: bool,
    ready: Mapping[bytes, Answer] | None = None,
) -> Answer:
    """Cache one environment and all that it needs; see ``Client.env``.

    ``ready``: the answers for the parts that have been requested already.
    """
    parts: list[Answer] = []

    def get(part: bytes, unneeded: list[bytes], *, with_snapshot: bool = False) -> Answer:
        if ready and part in ready and not with_snapshot:
            parts.append(ready[part])
        else:
            one = held.replace(paths=[part])
            parts.append(_get_part(one, unneeded, max_stale_s, with_snapshot=with_snapshot))
        return parts[-1]

    with Held(request, expands=True) as held:  # or the base Python could evict the environment
        if is_archive:
            return _with_origins_of(get_packed_environment(request, get), parts)
        answer = get_environment(request.paths[0], get)
    if answer.reason_code and all(part.cached for part in parts):  # or else ``get`` counted it
        request.connections.report_fallbacks([answer.reason_code])
    return _with_origins_of(answer, parts)


def _with_origins_of(environment: Answer, parts: Sequence[Answer]) -> Answer:
    """Add the bytes of the other parts to those of an environment's own copy."""
    others = {part.asked: part for part in reversed(parts)}  # the first answer has the transfers
    others.pop(environment.asked, None)
    environment.source_bytes = environment.source_bytes or environment.size_bytes
    for part in others.values():
        environment.source_bytes += part.size_bytes
        environment.from_file_server_bytes += part.from_file_server_bytes
        environment.from_peers_bytes += part.from_peers_bytes
    return environment


def get_with_base(request: Request, max_stale_s: float | None) -> Answer:
    """``get_with_parts`` for a directory that is likely to be a miss.

    Its base Python is requested at the same time, which costs a few operations at the file server.
    """
    (asked,) = request.paths
    wanted = {asked: [], **base_parts(real_path_of(asked))}
    ready = _get_side_by_side(request, wanted, max_stale_s) if len(wanted) > 1 else {}
    return get_with_parts(request, max_stale_s, is_archive=False, ready=ready)


def get_environment(asked: bytes, get: GetPart, unneeded: Sequence[bytes] = ()) -> Answer:
    """Return the path from which to run an environment: its layer, or else its real path."""
    source = real_path_of(asked)
    try:
        os.close(os.open(asked, os.O_RDONLY | os.O_DIRECTORY))
    except (OSError, ValueError) as error:
        if isinstance(error, PermissionError):
            get(asked, [])  # removes the user's copy
        return Answer(asked, source, usable=False, reason=reason_of(error))
    if os.path.basename(source) == LAYER_NAME:
        return Answer(asked, source, cached=True, hit=True)
    if not is_environment(source):
        return Answer(asked, source, reason=NO_ENVIRONMENT, reason_code=ReasonCode.UNCACHEABLE)

    copy = get(asked, list(unneeded))
    if not copy.cached or isinstance(copy, MountedAnswer):
        return copy
    try:
        layer = Layer(os.fsencode(copy))
        if layer.copy == source and os.path.isdir(layer.path):  # the caller has passed a copy
            return copy.at(layer.path)
        is_added = added_to_copy(source, partial(_names_in_copy, asked, get, list(unneeded)))
        removed = remove_added_packages(layer, is_added)
        warnings = plan_directory(layer, source, _getters(get))
        layer.write()
    except (OSError, ValueError) as error:
        reason = f"cannot relocate it: {error}"
        return Answer(asked, source, reason=reason, reason_code=ReasonCode.COPY_UNUSABLE)
    return _answer(copy, layer, warnings, removed, f"in {os.fsdecode(source)!r}")


def _names_in_copy(asked: bytes, get: GetPart, unneeded: list[bytes]) -> set[bytes]:
    """The names in the snapshot of a directory's copy. Raises OSError."""
    with IMPORTING:
        from swarmcache.engine.wire.snapshot import Snapshot

    copy = get(asked, unneeded, with_snapshot=True)
    if not (isinstance(copy, DirectoryAnswer) and copy.snapshot):
        raise OSError(f"cannot list its copy: {copy.reason}")
    return {entry.name for entry in Snapshot(copy.snapshot).entries()}


def get_packed_environment(request: Request, get: GetPart) -> Answer:
    """``get_environment`` for an archive. Raises SourceUnreadable, NotCached."""
    (asked,) = request.paths
    extraction = get_extracted(request, None, packed.PackedEnvironment())
    try:
        layer = packed.layer_of(os.fsencode(extraction))
        removed = remove_added_packages(layer, partial(packed.is_added, layer.copy))
        warnings = packed.plan_archive(layer, _getters(get))
        layer.write()
    except (OSError, ValueError) as error:
        raise NotCached(f"{os.fsdecode(asked)!r}: cannot relocate it: {error}") from error
    return _answer(extraction, layer, warnings, removed, "before you pack the environment")


def _getters(get: GetPart) -> Getters:
    return Getters(get, lambda prefix, unneeded: get_environment(prefix, get, unneeded))


def _answer(
    copy: Answer, layer: Layer, warnings: list[str], removed: list[str], where_to_install: str
) -> Answer:
    """The answer with the layer's path. Its ``reason`` joins all warnings."""
    answer = copy.at(layer.path)
    undone = removed and (
        f"removed {', '.join(removed)}, which a job had installed into the copy: install packages"
        f" {where_to_install}"
    )
    answer.reason = "; ".join(filter(None, [copy.reason, *warnings, undone or ""]))
    return answer


def _get_part(
    request: Request,
    unneeded: list[bytes],
    max_stale_s: float | None,
    *,
    with_snapshot: bool = False,
) -> Answer:
    """Cache the one path of a request, without a second scan of what ``run`` has just prefetched.

    Raises ValueError, TypeError.
    """
    (path,) = request.paths
    given = request.options or DirectoryOptions(max_stale_s)

    def get_within(stale_s: float | None) -> Answer:
        options = DirectoryOptions(stale_s)
        options.unneeded, options.with_snapshot = unneeded, with_snapshot
        options.trusts_site_list = given.trusts_site_list
        options.earlier_states = given.earlier_states
        return next(get_shared_answers(request.replace(options=options, at_once=True)))

    if max_stale_s is None and prefetched.VARIABLE in os.environ:
        source = real_path_of(path)
        if age_s := prefetched.age_s((absolute(path), source), os.environ, time.time()):
            copy = get_within(age_s)
            if not copy.cached or _has_same_packages(os.fsencode(copy), source):
                return copy
    return get_within(max_stale_s)


def _get_side_by_side(
    request: Request, parts: Mapping[bytes, list[bytes]], max_stale_s: float | None
) -> dict[bytes, Answer]:
    """``_get_part`` for several paths at once, each with its unneeded subdirectories."""
    with IMPORTING:
        from swarmcache.engine.client.parallel_parts import ParallelParts

    def get_one(part: Request) -> Iterator[Answer]:
        yield _get_part(part, parts[part.paths[0]], max_stale_s)

    stages = [([index], get_one) for index in range(len(parts))]
    threads = ParallelParts(request.replace(paths=list(parts)), stages, supervises=False)
    return dict(zip(parts, threads.run(len(parts)), strict=True))


def _has_same_packages(copy: bytes, source: bytes) -> bool:
    """Whether no package was installed or removed at the source since the copy was scanned.

    The directories of a copy have the mtimes that the scan saw.
    """
    # pip, uv and conda change one of these directories whenever they install or remove a package.
    names = [name for name in (b"bin", b"conda-meta") if os.path.lexists(os.path.join(copy, name))]
    names += in_libraries(copy, b"*/site-packages")

    for name in names:
        original = os.path.join(source, name)
        refresh_attributes(original, -1)
        try:
            if os.stat(original).st_mtime_ns != os.stat(os.path.join(copy, name)).st_mtime_ns:
                return False
        except OSError:
            return False
    return True
