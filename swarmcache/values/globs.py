"""Matches the entries of a directory against the globs of ``--exclude`` and ``--writable``."""

from __future__ import annotations

import fnmatch
import re
from collections.abc import Iterable

_WILDCARD = re.compile(rb"[*?[]")


class Globs:
    """A set of globs, in which ``*`` also matches a slash.

    An absolute glob matches an entry's path. Any other matches its name below the directory, or the
    last component of that name.
    """

    def __init__(self, globs: Iterable[bytes]) -> None:
        self.globs = sorted(set(globs))
        self._absolute = _Matcher([glob for glob in self.globs if glob.startswith(b"/")])
        self._relative = _Matcher([glob for glob in self.globs if not glob.startswith(b"/")])

    def match(self, directory: bytes, name: bytes) -> bool:
        if not self.globs:
            return False
        return self.match_name(name) or self.match_path(directory + b"/" + name)

    def match_name(self, name: bytes) -> bool:
        """Whether one of the relative globs matches the name or its last component."""
        return self._relative.match(name) or self._relative.match(name.rpartition(b"/")[2])

    def match_path(self, path: bytes) -> bool:
        """Whether one of the absolute globs matches."""
        return self._absolute.match(path)


class _Matcher:
    """Tests a text against many globs at once."""

    def __init__(self, globs: list[bytes]) -> None:
        self._literals = {glob for glob in globs if not has_wildcard(glob)}
        patterns = [
            fnmatch.translate(glob.decode("latin-1")) for glob in filter(has_wildcard, globs)
        ]
        self._pattern = re.compile("|".join(patterns).encode("latin-1")) if patterns else None

    def match(self, text: bytes) -> bool:
        return text in self._literals or bool(self._pattern and self._pattern.match(text))


def has_wildcard(glob: bytes) -> bool:
    return _WILDCARD.search(glob) is not None


def literal_start(glob: bytes) -> bytes:
    """The part of a glob before its first wildcard."""
    return _WILDCARD.split(glob, maxsplit=1)[0]
