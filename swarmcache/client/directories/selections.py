"""Caches a long list of small files like a directory that has only those files.

The list costs one scan for all nodes and travels in packs. Its files are stored as a whole
and, like those of a directory, have no records of their own at the tracker.
"""

from __future__ import annotations

import os
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import closing, suppress
from itertools import islice

from blake3 import blake3

from swarmcache.client.answers import Answer
from swarmcache.client.calls.threads import current_names
from swarmcache.client.directories.root import Root
from swarmcache.client.directories.session import Session
from swarmcache.client.directories.workers import TaskGroup, Workers
from swarmcache.client.directory_options import DirectoryOptions
from swarmcache.client.request import Request
from swarmcache.core.directories.snapshot import Kind, Snapshot, is_safe_name
from swarmcache.errors import BadMessage, DaemonUnavailable, SourceUnreadable
from swarmcache.protocol.directories import Done

RESOLVING_THREADS = 16


def get_selections(request: Request, files_min: int) -> dict[int, Answer]:
    """Return the answers for the small regular files, by index. The caller requests the rest.

    A file system with fewer than ``files_min`` of the paths gets no selection.
    """
    paths, options = request.paths, request.options or DirectoryOptions()
    answers: dict[int, Answer] = {}
    for indexes_by_path in _by_file_system(paths):
        if len(indexes_by_path) < files_min or options.daemon_fault:
            continue

        top = os.path.commonpath({os.path.dirname(path) for path in indexes_by_path})
        start = len(os.path.join(top, b""))
        names = sorted(path[start:] for path in indexes_by_path)
        opening = options.request(request.left_s(), blake3(b"\0".join(names)).digest())
        first = next(iter(indexes_by_path.values()))[0]
        progress = None if request.on_progress is None else (first, top, request.on_progress)
        try:
            root = Root(top)
            done, data = Session(request.connections, root, names).run(opening, progress)
            if not isinstance(done, Done) or not root.is_at(top) or not _is_usable(done):
                continue
            for name, size_bytes in _files(Snapshot(data)):
                for index in indexes_by_path[os.path.join(top, name)]:
                    answers[index] = _answer(paths[index], name, size_bytes, done)
        except (SourceUnreadable, DaemonUnavailable, BadMessage):
            continue  # the requests for single files report the cause
    return answers


def _is_usable(done: Done) -> bool:
    return os.access(done.path, os.X_OK)


def _files(snapshot: Snapshot) -> Iterator[tuple[bytes, int]]:
    """The name and size of each file, hard links included."""
    targets = {link.target: 0 for link in snapshot.entries() if link.kind is Kind.HARD_LINK}
    for entry in snapshot.entries():
        if entry.kind is Kind.FILE:
            if entry.name in targets:
                targets[entry.name] = entry.size_bytes
            yield entry.name, entry.size_bytes
        elif entry.kind is Kind.HARD_LINK:
            yield entry.name, targets[entry.target]


def _answer(asked: bytes, name: bytes, size_bytes: int, done: Done) -> Answer:
    """The answer for one file. It takes its share out of the byte counts in ``done``.

    The daemon counts bytes per pack, so they are attributed to the files in order.
    """
    from_peers_bytes = min(size_bytes, done.from_peers_bytes)
    from_file_server_bytes = min(size_bytes - from_peers_bytes, done.from_file_server_bytes)
    done.from_peers_bytes -= from_peers_bytes
    done.from_file_server_bytes -= from_file_server_bytes
    return Answer(
        asked,
        os.path.join(done.path, name),
        cached=True,
        hit=done.hit,
        size_bytes=size_bytes,
        from_peers_bytes=from_peers_bytes,
        from_file_server_bytes=from_file_server_bytes,
    )


def _by_file_system(paths: Sequence[bytes]) -> list[dict[bytes, list[int]]]:
    """Group the paths by file system.

    Each group maps a path, with its parent directory resolved, to its indexes in ``paths``.
    """
    parents: dict[bytes, tuple[bytes, int]] = {}
    names = current_names()

    def resolve(parent: bytes) -> None:
        names.revalidate(parent)
        with suppress(OSError, ValueError):
            parents[parent] = os.path.realpath(parent), os.stat(parent or b".").st_dev

    with closing(Workers(RESOLVING_THREADS)) as workers, suppress(RuntimeError):
        group = TaskGroup(workers)
        distinct = set(map(os.path.dirname, paths))
        for parent in islice(distinct, 1):  # or each thread revalidates the top directories
            names.revalidate(parent)
        for parent in distinct:
            group.submit(resolve, parent)
        group.wait()

    found: dict[int, dict[bytes, list[int]]] = defaultdict(dict)
    for index, path in enumerate(paths):
        parent, name = os.path.split(path)
        if parent in parents and is_safe_name(name):
            real_parent, device = parents[parent]
            found[device].setdefault(os.path.join(real_parent, name), []).append(index)
    return list(found.values())
