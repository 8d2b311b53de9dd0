"""Keeps the symbolic links of other copies working when a request removes their target.

Example: job A has a copy of ``/data``, in which ``latest`` leads to ``runs/1``. The source loses
``runs/1``, and job B updates ``/data/runs``. The source may have retargeted ``latest``, but the
copy of ``/data`` learns that only at its next ``get``. Until then the link leads to the original.
"""

from __future__ import annotations

import os
from collections.abc import Collection, Iterable, Iterator
from weakref import WeakKeyDictionary

from swarmcache.engine.layout.user_tree import User
from swarmcache.engine.wire.snapshot import Entry, Kind
from swarmcache.store.directories.registry import Registry
from swarmcache.store.files.user_files import UserFiles
from swarmcache.store.records.record import CachedDirectory, Listing, Record
from swarmcache.values.locations import LINK_MTIME_NS
from swarmcache.values.paths import is_within

# The cached results of ``_links_of``.
_links: WeakKeyDictionary[Listing, dict[tuple[Kind, bytes], list[bytes]]] = WeakKeyDictionary()


def redirect_links(
    disk: Registry, files: UserFiles, user: User, going: Collection[bytes], done: bytes = b""
) -> None:
    """Point the links that lead to the paths in ``going`` at their own originals instead.

    Call it before those paths are removed. Links at or below ``done`` are current, and stay.

    Raises OSError, LocalError.
    """
    links = _dependents(disk, files, user, going)
    _redirect(disk, files, [link for link in links if not (done and is_within(link, done))])


def redirect_extra_links(disk: Registry, files: UserFiles, path: bytes) -> None:
    """``redirect_links`` for the further hard links of a file that gets a new version.

    Their originals may still be the old one. Raises OSError, LocalError.
    """
    for cached in disk.covering(files.user, path):
        _redirect(disk, files, _links_of(cached).get((Kind.HARD_LINK, path), []))


def _redirect(disk: Registry, files: UserFiles, links: list[bytes]) -> None:
    for link in links:
        with disk.replicas.lock:
            # Paths here are source paths, so a link whose text is its path leads to the original.
            if files.link_text(link) not in (None, link):
                disk.history.note_current(files.user, link)
                with files.new_symlink(link, LINK_MTIME_NS) as scratch:
                    disk.editor.replace(files, link, scratch)


def _dependents(
    disk: Registry, files: UserFiles, user: User, going: Collection[bytes]
) -> Iterator[bytes]:
    """Yield the paths in the user's copies that may be symbolic links to a path in ``going``."""
    replicas = set()
    for path in going:
        for cached in disk.covering(user, path):
            for kind in (Kind.SYMLINK, Kind.HARD_LINK):
                yield from _links_of(cached).get((kind, path), ())
        replicas.add(disk.editor.replica_at(path, files.status(path)))

    # A large file may be a link to a replica at another path.
    for cached, its_disk in disk.holds.holders_of(filter(None, replicas)).items():
        record = cached.record
        if record.user == user and its_disk is disk:
            for name, large in list(record.large_files.items()):
                if large.version_id in replicas:
                    yield record.path_of(name)


def listed_links_to(cached: CachedDirectory, path: bytes) -> set[bytes]:
    """The paths in a copy that may be symbolic links to a path, also through each other."""
    links = _links_of(cached)
    found: set[bytes] = set()
    targets = [path] if links else []
    while targets:
        target = targets.pop()
        further = {link for kind in Kind for link in links.get((kind, target), ())} - found
        found |= further
        targets += further
    return found


def _links_of(cached: CachedDirectory) -> dict[tuple[Kind, bytes], list[bytes]]:
    """The paths of a copy's links, by their kind and the path that each leads to."""
    record, listing = cached.record, cached.listing
    if (links := _links.get(listing)) is None:
        links = note_links(record, listing, listing)
    return links


def note_links(
    record: Record, listing: Listing, entries: Iterable[Entry]
) -> dict[tuple[Kind, bytes], list[bytes]]:
    """Compute ``_links_of`` from entries that include all links, which saves decoding a listing."""
    links: dict[tuple[Kind, bytes], list[bytes]] = {}
    for entry in entries:
        if entry.kind is Kind.SYMLINK:
            directory = os.path.dirname(record.path_of(entry.name))
            target = os.path.normpath(os.path.join(directory, entry.target))
        elif entry.kind is Kind.HARD_LINK:
            target = record.path_of(entry.target)
        elif entry.source and entry.large:
            target = entry.source
        else:
            continue
        links.setdefault((entry.kind, target), []).append(record.path_of(entry.name))
    _links[listing] = links
    return links
