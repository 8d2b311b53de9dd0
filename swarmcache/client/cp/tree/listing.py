"""Lists what a recursive copy has not staged yet. It changes nothing."""

from __future__ import annotations

import os
from collections.abc import Iterator
from functools import partial
from itertools import chain
from typing import NamedTuple

from swarmcache.client.calls.threads import check_cancelled
from swarmcache.client.connection.local_socket import reason_of
from swarmcache.client.cp.pipeline import for_each
from swarmcache.client.cp.target import real_place
from swarmcache.client.cp.tree.ledger import Ledger
from swarmcache.client.files.source import is_directory, real_path_of
from swarmcache.client.files.transient import is_transient

INTO_ITSELF = "a directory cannot be copied into itself"


class Paths(NamedTuple):
    """A source and its target, as the user would name them and as real paths."""

    source: bytes
    target: bytes
    real_source: bytes
    real_target: bytes

    def below(self, name: bytes) -> Paths:
        """The paths of an entry of this directory."""
        return Paths(
            os.path.join(self.source, name),
            os.path.join(self.target, name),
            os.path.join(self.real_source, name),
            os.path.join(self.real_target, name),
        )


class Entry(NamedTuple):
    """A listed source. Without a ``parent``, the user has named it.

    ``error``: why the content of this directory is not listed.
    """

    paths: Paths
    parent: Paths | None
    is_directory: bool
    error: str = ""


def list_sources(ledger: Ledger) -> list[Entry]:
    """The entries of all sources, with each directory before its content."""
    pairs = [pair for pair in ledger.pairs if pair not in ledger.done]
    return list(chain.from_iterable(for_each(partial(_list_source, ledger), pairs)))


def _list_source(ledger: Ledger, pair: tuple[bytes, bytes]) -> list[Entry]:
    source, target = pair
    paths = Paths(source, target, real_path_of(source), real_path_of(target))
    if not is_directory(source):
        return [Entry(paths, None, is_directory=False)]

    if os.path.commonpath([paths.real_target, paths.real_source]) == paths.real_source:
        return [Entry(paths, None, is_directory=True, error=INTO_ITSELF)]

    real_target = real_place(target.rstrip(b"/") or target, follow=target == ledger.destination)
    return list(_list_tree(ledger, paths._replace(real_target=real_target)))


def _list_tree(ledger: Ledger, top: Paths) -> Iterator[Entry]:
    """Yield a directory and all below it, depth first and in the order of the names."""
    waiting = [Entry(top, None, is_directory=True)]
    while waiting:
        directory = waiting.pop()
        try:
            names = _sorted_entries(directory.paths.source)
        except OSError as error:
            yield directory._replace(error=reason_of(error))
            continue
        yield directory

        subdirectories = []
        for name, is_subdirectory in names:
            check_cancelled()
            paths = directory.paths.below(name)
            if is_transient(name) or (paths.source, paths.target) in ledger.done:
                continue

            entry = Entry(paths, directory.paths, is_subdirectory)
            if is_subdirectory:
                subdirectories.append(entry)
            else:
                yield entry
        waiting += reversed(subdirectories)


def _sorted_entries(directory: bytes) -> list[tuple[bytes, bool]]:
    """The names in a directory, each with whether it is a real directory. Raises OSError."""
    with os.scandir(directory) as listing:
        return sorted((entry.name, entry.is_dir(follow_symlinks=False)) for entry in listing)
