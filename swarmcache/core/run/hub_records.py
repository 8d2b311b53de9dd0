"""Recognises the *records* that ``huggingface_hub`` rewrites in a repository. Pure logic.

They are ``refs`` in a Hub cache, and ``.cache/huggingface/download`` in a ``local_dir``. If the
library cannot write them, it fails or loads an old commit. But it writes ``refs`` before the files
of a new commit. So they may be writable only where those files can follow, or else ``refs`` would
name a commit that the cache lacks, for all later jobs.
"""

from __future__ import annotations

from collections.abc import Iterable

from swarmcache.base.paths import with_ancestors

_CACHE_PREFIXES = (b"models--", b"datasets--", b"spaces--", b"kernels--")
_IN_CACHE = b"/refs/"
_IN_LOCAL_DIR = b"/.cache/huggingface/download/"


def repository_of(path: bytes) -> bytes:
    """The directory of the repository among whose records a path is; empty for any other path."""
    path += b"/"
    if _IN_LOCAL_DIR in path:
        return path.rpartition(_IN_LOCAL_DIR)[0]

    while _IN_CACHE in path:  # a ref may be named ``refs/pr/1`` itself
        repository = path.rpartition(_IN_CACHE)[0]
        if repository.rpartition(b"/")[2].startswith(_CACHE_PREFIXES):
            return repository
        path = repository + b"/"
    return b""


def closed_among(repositories: Iterable[bytes], wholes: Iterable[bytes]) -> set[bytes]:
    """The repositories of which anything is in one of these wholly mounted directories."""
    wholes = set(wholes)
    around_wholes = {above for whole in wholes for above in with_ancestors(whole)}
    return {
        repository
        for repository in repositories
        if repository in around_wholes or not wholes.isdisjoint(with_ancestors(repository))
    }
