"""Recognises where ``huggingface_hub`` writes in a repository. Pure logic.

In a Hub cache, a new commit adds entries to a repository's *stores*, such as ``blobs``.

The library also rewrites *records*: ``refs`` in a Hub cache, and ``.cache/huggingface/download``
in a ``local_dir``. If it cannot write them, it fails or loads an old commit. But it writes ``refs``
before the files of a new commit. So they may be writable only where those files can follow, or else
``refs`` would name a commit that the cache lacks, for all later jobs.
"""

from __future__ import annotations

from collections.abc import Iterable

from swarmcache.values.paths import parent_of, with_ancestors

_CACHE_PREFIXES = (b"models--", b"datasets--", b"spaces--", b"kernels--")
_STORES = (b"blobs", b"snapshots", b"refs", b"trees", b".no_exist")
_IN_CACHE = b"/refs/"
_IN_LOCAL_DIR = b"/.cache/huggingface/download/"


def is_store(directory: bytes) -> bool:
    """Whether a directory must take new entries for its repository to take a new commit."""
    repository, _, name = directory.rpartition(b"/")
    return name in _STORES and _is_in_cache(repository)


def _is_in_cache(repository: bytes) -> bool:
    return repository.rpartition(b"/")[2].startswith(_CACHE_PREFIXES)


def _is_in_snapshot(path: bytes) -> bool:
    """Whether a path is at or below the directory of one commit."""
    parents = with_ancestors(parent_of(path))
    return any(parent.endswith(b"/snapshots") and is_store(parent) for parent in parents)


def repository_of(path: bytes) -> bytes:
    """The directory of the repository among whose records a path is; empty for any other path."""
    path += b"/"
    if _IN_LOCAL_DIR in path:
        return path.rpartition(_IN_LOCAL_DIR)[0]

    while _IN_CACHE in path:  # a ref may be named ``refs/pr/1`` itself
        repository = path.rpartition(_IN_CACHE)[0]
        if _is_in_cache(repository):
            return repository
        path = repository + b"/"
    return b""


def closed_among(repositories: Iterable[bytes], wholes: Iterable[bytes]) -> set[bytes]:
    """The repositories that take no new commit if these directories are mounted whole."""
    wholes = {whole for whole in wholes if not _is_in_snapshot(whole)}
    around_wholes = {above for whole in wholes for above in with_ancestors(whole)}
    return {
        repository
        for repository in repositories
        if repository in around_wholes or not wholes.isdisjoint(with_ancestors(repository))
    }
