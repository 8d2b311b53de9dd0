"""The syntax of ``hf://`` names, and the files that a name selects."""

from __future__ import annotations

import os
import re
from collections.abc import Collection
from urllib.parse import unquote

from msgspec import Struct

from swarmcache.errors import SourceUnreadable
from swarmcache.inputs.patterns import Patterns, parse_patterns

SYNTAX = "hf://[datasets/]ORG/NAME[@REVISION][/PATH][?include=GLOB&exclude=GLOB]"
_KINDS = {"models": "model", "datasets": "dataset", "spaces": "space", "kernels": "kernel"}
_COMMIT = re.compile(r"[0-9a-f]{40}|[0-9a-f]{64}")  # SHA-1 or SHA-256
_WORD = re.compile(r"\w([\w.-]{0,94}\w)?", re.ASCII)
# The Hub's own revisions with slashes. In any other, a slash is written as %2F.
_SPECIAL_REVISION = re.compile(r"refs/(pr/\d+|convert/[\w-]+)(?=/|$)")


class HubName(Struct, frozen=True):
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
        patterns = Patterns(self.include, self.exclude)
        return sorted(f for f in files if f.startswith(top) and patterns.match(f[len(top) :]))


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
    return HubName(_KINDS.get(first, "model"), repository, revision, path, *parse_patterns(query))
