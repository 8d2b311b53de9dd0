"""The files that ``cp -r --update`` finds up to date, in a form that costs little per file.

Most files of a periodic sync are *settled*: they are older than a pause in a save, and their
destination has their size and is up to date. Such a file is examined as often as any other, but has
no entry in listings or the ledger. It gets one when it changes, and all do if the pass has to
decide what to leave out.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import islice

from msgspec import Struct, field

from swarmcache.engine.client.threads import check_cancelled, side_by_side
from swarmcache.writeback.logic.checkpoint_names import Contents
from swarmcache.writeback.source_changes import has_changed, is_fresh
from swarmcache.writeback.tree.entries import Paths
from swarmcache.writeback.updates import is_up_to_date, status_of

Statuses = dict[bytes, os.stat_result]


class SettledFiles(Struct):
    """Those of one directory: their statuses by name, and what the names say about checkpoints."""

    statuses: Statuses = {}
    contents: Contents = field(default_factory=Contents)


Settled = dict[Paths, SettledFiles]  # by directory


def examine_targets(files: Mapping[Paths, Sequence[bytes]]) -> dict[Paths, Statuses]:
    """The status of each existing target of some files, which are given by directory and name."""
    exist = side_by_side(lambda paths: status_of(paths.target + b"/.", follow=False), files)
    present = {paths: files[paths] for paths, status in zip(files, exist, strict=True) if status}
    return _examine(present, lambda paths: paths.target)


def find_settled(targets: Mapping[Paths, Statuses]) -> Settled:
    """The settled files among those that have these targets."""
    settled: Settled = {}
    for paths, sources in _examine(targets, lambda paths: paths.source).items():
        files = SettledFiles()
        for name, status in sources.items():
            there = targets[paths][name]
            is_copied = status.st_size == there.st_size and is_up_to_date(status, there)
            if is_copied and not is_fresh(status):
                files.statuses[name] = status
                files.contents.add_name(name)
        if files.statuses:
            settled[paths] = files
    return settled


def changed_among(files: Mapping[Paths, Statuses]) -> Iterator[tuple[Paths, bytes]]:
    """The directory and name of each source that is gone, or differs from its given status."""
    for paths, present in _examine(files, lambda paths: paths.source).items():
        for name, status in files[paths].items():
            if name not in present or has_changed(status, present[name]):
                yield paths, name


def _examine(
    files: Mapping[Paths, Sequence[bytes] | Statuses], side: Callable[[Paths], bytes]
) -> dict[Paths, Statuses]:
    """The status of each file at one ``side``. One with an error is left out."""
    prefixes = {paths: os.path.join(side(paths), b"") for paths in files}
    paths_of_files = [prefix + name for paths, prefix in prefixes.items() for name in files[paths]]
    statuses = iter(side_by_side(_lstat, paths_of_files))

    return {
        paths: {
            name: status
            for name, status in zip(names, islice(statuses, len(names)), strict=True)
            if status
        }
        for paths, names in files.items()
    }


def _lstat(path: bytes) -> os.stat_result | None:
    check_cancelled()
    try:
        return os.lstat(path)
    except OSError:  # the copy will meet and report it
        return None
