"""Recognises the *records* that ``huggingface_hub`` rewrites in a repository. Pure logic.

They are ``refs`` in a Hub cache, and ``.cache/huggingface/download`` in a ``local_dir``. If the
library cannot write them, it fails or loads an old commit. But it writes ``refs`` before the files
of a new commit. So they may be writable only where those files can follow, or else ``refs`` would
name a commit that the cache lacks, for all later jobs.
"""

from __future__ import annotations

import re
from collections.abc import Iterable

from swarmcache.base.paths import with_ancestors

_IN_CACHE = re.compile(rb"(.*/(?:models|datasets|spaces)--[^/]+)/refs(?:/|$)", re.DOTALL)
_IN_LOCAL_DIR = re.compile(rb"(.*)/\.cache/huggingface/download(?:/|$)", re.DOTALL)


def repository_of(path: bytes) -> bytes:
    """The directory of the repository among whose records a path is; empty for any other path."""
    if b"/refs" not in path and b"/huggingface/" not in path:  # much faster than the patterns
        return b""

    match = _IN_CACHE.match(path) or _IN_LOCAL_DIR.match(path)
    return match[1] if match else b""


def closed_among(repositories: Iterable[bytes], wholes: Iterable[bytes]) -> set[bytes]:
    """The repositories of which anything is in one of these wholly mounted directories."""
    wholes = set(wholes)
    around_wholes = {above for whole in wholes for above in with_ancestors(whole)}
    return {
        repository
        for repository in repositories
        if repository in around_wholes or not wholes.isdisjoint(with_ancestors(repository))
    }
