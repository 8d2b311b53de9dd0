"""What a recursive copy knows of each source after listing it."""

from __future__ import annotations

import os
from typing import NamedTuple

from swarmcache.writeback.captures import Capture


class Paths(NamedTuple):
    """A source and its target, as the user would name them and as real paths."""

    source: bytes
    target: bytes
    real_source: bytes
    real_target: bytes

    def below(self, name: bytes) -> Paths:
        """The paths of an entry of this directory."""
        slashed = b"/" + name  # ``os.path.join`` takes five times as long
        return Paths._make([path + (name if path[-1:] in b"/" else slashed) for path in self])


class Entry(NamedTuple):
    """A listed source. Without a ``parent``, the user has named it.

    ``error``: why it has no ``status``, or why the content of this directory is not listed.
    ``skip_note``: why it needs no copy. It then has no status and no content either.
    """

    paths: Paths
    parent: Paths | None
    is_directory: bool
    suggests_checkpoint: bool = False  # by the names from those that the user gave down to its own
    is_checkpoint: bool = False  # a directory that is a single one, by its name
    may_be_checkpoint: bool = False  # a directory with such a name, which is taken for a run
    status: os.stat_result | None = None
    error: str = ""
    skip_note: str = ""
    is_gone: bool = False
    is_fresh: bool = False
    capture: Capture | None = None
    stored_file: bytes = b""  # for a link that is copied as the cached file that it leads to
    real_top: bytes = b""  # the named source above it

    # For a link that the user has named; see ``named.py``.
    is_named_link: bool = False
    replaces_link: bool = False  # its target is a link too, which must not be written through
    link_text: bytes = b""  # it stays a link, with this text
    link_end: bytes = b""  # the real source whose copy that text leads to
    unedited: frozenset[bytes] = frozenset()  # real paths below it that are not listed

    @property
    def follows_source(self) -> bool:
        return bool(self.stored_file) or (self.parent is None and not self.link_text)

    @property
    def follows_target(self) -> bool:
        return self.parent is None and not self.replaces_link
