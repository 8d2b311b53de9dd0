"""The syntax of ``hf://`` names, and the files that a name selects."""

from __future__ import annotations

import os
import re
from collections.abc import Collection
from dataclasses import dataclass
from fnmatch import fnmatchcase
from urllib.parse import unquote

from swarmcache.errors import SourceUnreadable

SYNTAX = "hf://[datasets/]ORG/NAME[@REVISION][/PATH][?include=GLOB&exclude=GLOB]"
_KINDS = {"models": "model", "datasets": "dataset", "spaces": "space", "kernels": "kernel"}
_COMMIT = re.compile(r"[0-9a-f]{40}|[0-9a-f]{64}")  # SHA-1 or SHA-256
_WORD = re.compile(r"\w([\w.-]{0,94}\w)?", re.ASCII)
# The Hub's own revisions with slashes. In any other, a slash is written as %2F.
_SPECIAL_REVISION = re.compile(r"refs/(pr/\d+|convert/[\w-]+)(?=/|$)")


@dataclass(frozen=True, slots=True)
class HubName:
    """A parsed ``hf://`` name. ``kind`` is "model", "dataset", "space" or "kernel"."""

    kind: str
    repository: str
    revision: str = "main"
    path: str = ""
    include: tuple[str, ...] = ()
    exclude: tuple[str, ...] = ()

    @property
    def folder(self) -> str:
        """The repository's directory in a Hub cache."""
        return "--".join([f"{self.kind}s", *self.repository.split("/")])

    @property
    def key(self) -> str:
        """Equal for the names that must lead to one commit."""
        return f"{self.folder}@{self.revision}"

    @property
    def has_patterns(self) -> bool:
        return bool(self.include or self.exclude)

    def select(self, files: Collection[str]) -> list[str]:
        """The selected ones among a repository's files, sorted. Patterns apply below ``path``."""
        if self.path in files:
            return [] if self.has_patterns else [self.path]
        top = os.path.join(self.path, "")
        return sorted(f for f in files if f.startswith(top) and self._matches(f[len(top) :]))

    def _matches(self, file: str) -> bool:
        included = not self.include or any(fnmatchcase(file, glob) for glob in self.include)
        return included and not any(fnmatchcase(file, glob) for glob in self.exclude)


def is_commit(text: str) -> bool:
    return _COMMIT.fullmatch(text) is not None


def is_inside(path: str) -> bool:
    """Whether a relative path is in normal form, and stays below its directory."""
    return "\0" not in path and not {"", ".", ".."} & set(path.split("/"))


def parse(name: bytes) -> HubName:
    """Parse a name of the form ``SYNTAX``. Raises SourceUnreadable."""
    location, _, query = os.fsdecode(name).removeprefix("hf:").partition("?")
    first, _, rest = (location := location.strip("/")).partition("/")
    if first == "buckets":
        raise SourceUnreadable("buckets have no commits, so they cannot be cached")
    if first in _KINDS:
        location = rest

    parts = location.split("/")
    count = 1 if "@" in parts[0] else 2  # the oldest repositories have no organization
    repository, at, revision = "/".join(parts[:count]).partition("@")
    path = "/".join(parts[count:])
    if special := _SPECIAL_REVISION.match(whole := f"{revision}/{path}"):
        revision, path = special[0], whole[special.end() + 1 :]
    revision = unquote(revision) if at else "main"

    valid = all(map(_WORD.fullmatch, repository.split("/"))) and "--" not in repository
    if not valid or not is_inside(revision) or (path and not is_inside(path)):
        raise SourceUnreadable(f"expected {SYNTAX}")
    return HubName(_KINDS.get(first, "model"), repository, revision, path, *_patterns(query))


def _patterns(query: str) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """Parse the text after "?" into the globs to include and the globs to exclude."""
    found: dict[str, set[str]] = {"include": set(), "exclude": set()}
    for option in filter(None, query.split("&")):
        key, _, glob = option.partition("=")
        if key not in found or not glob:
            raise SourceUnreadable('expected include=GLOB or exclude=GLOB after "?" and each "&"')
        glob = unquote(glob)
        found[key].add(f"{glob}*" if glob.endswith("/") else glob)
    return tuple(sorted(found["include"])), tuple(sorted(found["exclude"]))
