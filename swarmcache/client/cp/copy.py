"""Copies files and directories to a file server: the entry point of ``cp``.

``file.py`` copies one file atomically. ``tree/`` publishes the sources of ``cp -r`` together.
"""

from __future__ import annotations

import os
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing
from functools import partial

from swarmcache.client.bundles import NoBundle, read_if_bundle
from swarmcache.client.calls.threads import TimedOut, stream
from swarmcache.client.cp.deferred_signals import await_publications
from swarmcache.client.cp.file import FileCopy
from swarmcache.client.cp.run import CopyOutcome, CopyProgress, Run
from swarmcache.client.cp.target import TAKEN, real_place
from swarmcache.client.cp.tree.copy import TreeCopy
from swarmcache.client.cp.tree.unfinished import is_unfinished_copy, names_content
from swarmcache.client.daemon_client import Client
from swarmcache.client.files.source import is_directory
from swarmcache.errors import SourceUnreadable, UsageError

__all__ = ["CLEANUP_S", "CopyOutcome", "CopyProgress", "copy_files"]

# After the timeout or a signal: for the write in progress to end, which normally takes a quarter of
# a second, and for the removal of the temporary file.
CLEANUP_S = 3.0
FOLLOWED = "its source is a symbolic link, which is followed; to keep the links in DIR, copy DIR/."


def copy_files(
    client: Client,
    sources: Iterable[bytes],
    destination: bytes,
    *,
    bundle: bool | None = None,
    recursive: bool = False,
    register: bool = True,
    timeout_s: float | None = None,
    on_progress: Callable[[CopyProgress], None] | None = None,
    on_target: Callable[[bytes], None] | None = None,
) -> Iterator[CopyOutcome]:
    """Copy files sequentially and yield the outcome of each.

    ``destination`` is a file, or a directory that receives the sources under their own names. A
    bundle's members are copied into a directory; ``bundle`` says whether the sources are bundles,
    and with None the suffix decides. ``recursive``: copy directories, with an outcome for each file
    and each failure; a destination that is an unfinished copy of the only source is completed.
    ``register``: make the copies replicas. ``timeout_s`` covers the whole call. ``on_target`` gets
    the path that each source will have, in another thread.

    Raises UsageError for invalid arguments. All other failures are outcomes.
    """
    run = Run(client, list(sources), timeout_s, register=register)

    def outcomes(report: Callable[[CopyProgress], None] | None) -> Iterator[CopyOutcome]:
        run.on_progress = report or run.on_progress
        return _copy_all(run, destination, on_target, bundle=bundle, recursive=recursive)

    paths = [*run.unfinished, destination]
    try:
        yield from stream(outcomes, paths, timeout_s, on_progress, cleanup_s=CLEANUP_S)
    except TimedOut as error:
        abandoned = run.abandoned or partial(_abandoned, run, destination, None)
        yield from abandoned(f"not done within {timeout_s:g} s: {error}")
    except BaseException:  # as from a signal handler
        await_publications()
        raise


def _copy_all(
    run: Run,
    destination: bytes,
    on_target: Callable[[bytes], None] | None,
    *,
    bundle: bool | None,
    recursive: bool,
) -> Iterator[CopyOutcome]:
    """Find the target of each source, and copy them as one tree or one by one."""
    into_directory, named = is_directory(destination), set(run.unfinished)
    run.unfinished = deque(_expand(run.unfinished, bundle, into_directory=into_directory))
    several = len(run.unfinished) > 1
    if several and not into_directory:
        raise UsageError(f"{os.fsdecode(destination)!r} must be a directory, for several sources")
    if recursive and into_directory and len(run.unfinished) == 1:
        (source,) = run.unfinished
        into_directory = not (is_directory(source) and is_unfinished_copy(destination, source))

    pairs = [
        (source, _target_in(destination, source) if into_directory else destination)
        for source in run.unfinished
    ]
    if on_target is not None:
        for _, target in pairs:
            on_target(target)
    for source, target in pairs:
        if recursive and source in named and os.path.islink(source) and os.path.exists(source):
            yield CopyOutcome(source, target, notes=[FOLLOWED])  # /bin/cp -r would copy the link

    with closing(run):
        if recursive and (several or any(map(is_directory, run.unfinished))):
            yield from TreeCopy(run, pairs, destination).copy()
        else:
            yield from _copy_singly(run, pairs, destination)


def _copy_singly(
    run: Run, pairs: list[tuple[bytes, bytes]], destination: bytes
) -> Iterator[CopyOutcome]:
    """Copy each source to its target, and publish it at once."""
    outcomes: dict[bytes, CopyOutcome] = {}
    copied: dict[bytes, bytes] = {}  # the real path of the source, by that of the target
    for index, (source, target) in enumerate(pairs):
        outcome = outcomes.get(target)
        if outcome is None or outcome.source != source:  # bundles may repeat a line
            copy = FileCopy(run, index, source, target, follow=True)
            run.abandoned = partial(_abandoned, run, destination, copy)
            outcome = copy.outcome
            file, place = real_place(source, follow=True), real_place(target, follow=True)
            if copied.get(place, file) != file:
                outcome.error = TAKEN
            else:
                copy.copy()
                outcomes[target] = outcome
                if not outcome.error:
                    copied[place] = file
            run.abandoned = None
        run.unfinished.popleft()
        yield outcome


def _abandoned(
    run: Run, destination: bytes, copy: FileCopy | None, reason: str
) -> list[CopyOutcome]:
    """The outcomes of the copy that is stuck, and of the sources after it."""
    sources = list(run.unfinished)
    outcomes = [] if copy is None else [copy.abandoned(reason)]
    if copy is not None and sources[:1] == [copy.outcome.source]:
        del sources[0]
    return outcomes + [CopyOutcome(source, destination, error=reason) for source in sources]


def _target_in(directory: bytes, source: bytes) -> bytes:
    name = os.path.basename(source.rstrip(b"/"))
    return directory if names_content(source) else os.path.join(directory, name)


def _expand(
    sources: Iterable[bytes], bundle: bool | None, *, into_directory: bool
) -> Iterator[bytes]:
    """Replace bundles by their members. Raises UsageError."""
    for source in sources:
        try:
            members = read_if_bundle(source, bundle)
        except SourceUnreadable:
            members = None  # the copy will fail with the same error
        except NoBundle as error:
            raise NoBundle(f"{os.fsdecode(source)!r}: {error}") from error
        if members is None:
            yield source
        elif into_directory:
            yield from members
        else:
            name = os.fsdecode(source)
            raise UsageError(f"DST must be a directory, for the files that {name!r} lists")
