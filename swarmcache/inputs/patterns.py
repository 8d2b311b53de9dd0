"""The part ``?include=GLOB&exclude=GLOB`` of an ``hf://`` name or an ``s3://`` URL."""

from __future__ import annotations

import os
from collections.abc import Iterable
from fnmatch import fnmatchcase
from typing import NamedTuple
from urllib.parse import unquote

from swarmcache.errors import SourceUnreadable
from swarmcache.values.globs import literal_start
from swarmcache.values.paths import common_start

# Compiling a glob can take the square of its length. S3's keys have at most 1,024 bytes too.
GLOB_MAX_CHARACTERS = 1024
QUERY_MAX_CHARACTERS = 32768  # about a thousand names


class Patterns(NamedTuple):
    """Sorted globs that select files. Without any, all files are selected.

    A glob matches the whole name below the directory, and its ``*`` also matches a slash.
    """

    include: tuple[str, ...] = ()
    exclude: tuple[str, ...] = ()

    def match(self, name: str) -> bool:
        included = not self.include or any(fnmatchcase(name, glob) for glob in self.include)
        return included and not any(fnmatchcase(name, glob) for glob in self.exclude)

    def unused_includes(self, names: Iterable[str]) -> list[str]:
        """The globs of ``include`` that match none of these names. It stops when all have."""
        unused = list(self.include)
        for name in names:
            unused = [glob for glob in unused if not fnmatchcase(name, glob)]
            if not unused:
                break
        return unused

    def common_start(self) -> str:
        """A text with which each selected name begins."""
        starts = [os.fsdecode(literal_start(os.fsencode(glob))) for glob in self.include]
        return common_start(starts) if starts else ""


def parse_patterns(query: str) -> Patterns:
    """Parse the text after "?". Raises SourceUnreadable."""
    if len(query) > QUERY_MAX_CHARACTERS:
        raise SourceUnreadable(f"its patterns have more than {QUERY_MAX_CHARACTERS} characters")

    found: dict[str, set[str]] = {"include": set(), "exclude": set()}
    for option in filter(None, query.split("&")):
        key, _, glob = option.partition("=")
        if key not in found or not glob:
            raise SourceUnreadable('expected include=GLOB or exclude=GLOB after "?" and each "&"')
        glob = unquote(glob)
        if len(glob) > GLOB_MAX_CHARACTERS:
            raise SourceUnreadable(f"a pattern has more than {GLOB_MAX_CHARACTERS} characters")
        found[key].add(f"{glob}*" if glob.endswith("/") else glob)
    return Patterns(tuple(sorted(found["include"])), tuple(sorted(found["exclude"])))
