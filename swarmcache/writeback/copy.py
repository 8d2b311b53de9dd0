"""Copies files and directories to a file server: the entry point of ``cp``.

``file.py`` copies one file atomically, and ``file_list.py`` several. ``tree/`` publishes the
sources of ``cp -r`` together.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, closing, nullcontext
from functools import partial

from msgspec.structs import replace

from swarmcache.engine.client.bundles import NoBundle, read_if_bundle
from swarmcache.engine.client.daemon_client import BaseClient
from swarmcache.engine.client.files.source import is_directory
from swarmcache.engine.client.threads import TimedOut, stream
from swarmcache.errors import SourceUnreadable, UsageError
from swarmcache.system.clock import now_s
from swarmcache.system.lazy_imports import IMPORTING
from swarmcache.values.locations import MOUNTS_VARIABLE
from swarmcache.writeback.deferred_signals import await_publications
from swarmcache.writeback.file_list import ListCopy
from swarmcache.writeback.session import CopyOutcome, CopyProgress, Run
from swarmcache.writeback.tree.copy import TreeCopy
from swarmcache.writeback.tree.entries import Entry
from swarmcache.writeback.tree.named import named_entries
from swarmcache.writeback.tree.publishing import is_unfinished_copy, names_content

__all__ = ["CLEANUP_S", "CopyOutcome", "CopyProgress", "copy_files", "copy_pairs"]

# After the timeout or a signal: for the write in progress to end, which normally takes a quarter of
# a second, and for the removal of the temporary file.
CLEANUP_S = 3.0
FOLLOWED = "its source is a symbolic link, which is followed; to keep the links in DIR, copy DIR/."
_Report = Callable[[list[CopyProgress]], None]


def copy_files(
    client: BaseClient,
    sources: Iterable[bytes],
    destination: bytes,
    *,
    bundle: bool | None = None,
    recursive: bool = False,
    update: bool = False,
    register: bool = True,
    timeout_s: float | None = None,
    on_progress: Callable[[CopyProgress], None] | None = None,
    progress_pause_s: float = 0.0,
    on_target: Callable[[bytes], None] | None = None,
) -> Iterator[CopyOutcome]:
    """Copy files and yield the outcome of each, in order.

    ``destination`` is a file, or a directory that receives the sources under their own names. A
    bundle's members are copied into a directory; ``bundle`` says whether the sources are bundles,
    and with None the suffix decides. ``recursive``: copy directories, with an outcome for each
    failure and each file that is copied or compared; a destination that is an unfinished copy of
    the only source is completed. ``update``: skip a file whose destination is newer, or has its age
    and size. ``register``: cache the results above 256 KiB, and those that outdate a copy.
    ``timeout_s`` covers the whole call. ``on_progress`` is called in bursts, ``progress_pause_s``
    apart. ``on_target`` gets the path that each source will have, in another thread.

    Raises UsageError for invalid arguments. All other failures are outcomes.
    """
    named = list(sources)
    run = Run(client, timeout_s, register=register, update=update)
    run.abandoned = partial(_not_begun, named, destination)
    copy = partial(
        _copy_all, run, named, destination, on_target, bundle=bundle, recursive=recursive
    )
    yield from _as_call(run, copy, [*named, destination], timeout_s, on_progress, progress_pause_s)


def copy_pairs(
    client: BaseClient,
    pairs: Sequence[tuple[bytes, bytes]],
    destination: bytes,
    *,
    register: bool,
    on_progress: Callable[[CopyProgress], None],
) -> Iterator[CopyOutcome]:
    """Like ``copy_files``, for files that each have their own target below ``destination``."""
    run = Run(client, None, register=register)
    return _as_call(run, ListCopy(run, pairs, destination).copy, [destination], None, on_progress)


def _as_call(
    run: Run,
    copy: Callable[[], Iterator[CopyOutcome]],
    paths: list[bytes],
    timeout_s: float | None,
    on_progress: Callable[[CopyProgress], None] | None,
    progress_pause_s: float = 0.0,
) -> Iterator[CopyOutcome]:
    """Run ``copy`` in another thread, so that a timeout or a signal ends it on a hung mount."""

    def outcomes(report: _Report | None) -> Iterator[CopyOutcome]:
        if report:
            run.on_progress = _GatheredProgress(report, progress_pause_s).add
        with closing(run):
            yield from copy()

    def show(group: list[CopyProgress]) -> None:
        assert on_progress is not None
        for progress in group:
            on_progress(progress)

    try:
        yield from stream(
            outcomes, paths, timeout_s, show if on_progress else None, cleanup_s=CLEANUP_S
        )
    except TimedOut as error:
        yield from run.abandoned(f"not done within {timeout_s:g} s: {error}")
    except BaseException:  # as from a signal handler
        await_publications()
        raise


def _copy_all(
    run: Run,
    sources: list[bytes],
    destination: bytes,
    on_target: Callable[[bytes], None] | None,
    *,
    bundle: bool | None,
    recursive: bool,
) -> Iterator[CopyOutcome]:
    """Find the target of each source, and copy them as one tree or as a list."""
    into_directory, named = is_directory(destination), set(sources)
    sources = list(_expand(sources, bundle, into_directory=into_directory))
    run.abandoned = partial(_not_begun, sources, destination)

    if len(sources) > 1 and not into_directory:
        raise UsageError(f"{os.fsdecode(destination)!r} must be a directory, for several sources")
    if recursive and into_directory and len(sources) == 1:
        (source,) = sources
        into_directory = not (is_directory(source) and is_unfinished_copy(destination, source))

    pairs = [
        (source, _target_in(destination, source) if into_directory else destination)
        for source in sources
    ]
    if on_target is not None:
        for _, target in pairs:
            on_target(target)

    with _released(pairs, recursive=recursive, update=run.update):
        yield from _copy_to_targets(run, pairs, named, destination, recursive=recursive)


def _released(
    pairs: list[tuple[bytes, bytes]], *, recursive: bool, update: bool
) -> AbstractContextManager[None]:
    """Under ``run --mount``, have the mounts released that these copies overwrite."""
    if MOUNTS_VARIABLE not in os.environ:
        return nullcontext()

    with IMPORTING:
        from swarmcache.writeback.releases import released_for
    return released_for(pairs, recursive=recursive, update=update)


def _copy_to_targets(
    run: Run,
    pairs: list[tuple[bytes, bytes]],
    named: set[bytes],
    destination: bytes,
    *,
    recursive: bool,
) -> Iterator[CopyOutcome]:
    sources, several = [source for source, _ in pairs], len(pairs) > 1
    may_be_tree = recursive and (several or any(map(_is_directory_or_link, sources)))
    tops = named_entries(run, pairs, destination) if may_be_tree else []
    for top in tops:
        if top.paths.source in named and _is_followed_link(top):  # /bin/cp -r would copy the link
            yield CopyOutcome(top.paths.source, top.paths.target, notes=[FOLLOWED])

    if any(several or top.is_directory or top.replaces_link or top.skip_note for top in tops):
        yield from TreeCopy(run, tops, destination).copy()
    else:
        yield from ListCopy(run, pairs, destination).copy()


def _is_directory_or_link(source: bytes) -> bool:
    return is_directory(source) or os.path.islink(source)


def _is_followed_link(top: Entry) -> bool:
    is_copied = top.follows_source and not top.skip_note
    return top.is_named_link and is_copied and os.path.exists(top.paths.source)


def _not_begun(sources: list[bytes], destination: bytes, reason: str) -> list[CopyOutcome]:
    """An error for each source, for a ``cp`` that hangs before it has begun any copy."""
    return [CopyOutcome(source, destination, error=reason) for source in sources]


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


class _GatheredProgress:
    """Reports the latest progress of each file, at most every ``pause_s``. For one thread at once.

    Each report waits for the caller's thread, which takes as long as a third of a small file's
    copy. A wait for a slot is reported at once.
    """

    def __init__(self, report: _Report, pause_s: float) -> None:
        self._report = report
        self._pause_s = pause_s
        self._due_s = 0.0
        self._unreported: dict[int, CopyProgress] = {}  # by index

    def add(self, progress: CopyProgress) -> None:
        self._unreported[progress.index] = progress
        if now_s() < self._due_s and not progress.waiting_for:
            return

        group, self._unreported = self._unreported, {}
        self._report(list(map(replace, group.values())))  # copies, since the files go on
        self._due_s = now_s() + self._pause_s
