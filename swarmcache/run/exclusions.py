"""The globs and paths of ``--exclude`` and ``--writable``, as a node applies them."""

from __future__ import annotations

import glob
import os

from msgspec import Struct

from swarmcache.engine.client.names import SELECTION_ADVICE
from swarmcache.engine.client.threads import side_by_side
from swarmcache.run.logic.protocol import Options
from swarmcache.values.globs import Globs, has_wildcard, literal_start
from swarmcache.values.paths import is_below, with_ancestors


class _Argument(Struct):
    """The argument of one option, with the globs that it may mean."""

    option: str
    text: bytes
    spellings: Globs
    has_matched: bool = False


class Exclusions:
    """Matches entries against the two options, and remembers which arguments have matched."""

    def __init__(self, options: Options) -> None:
        def arguments(option: str, texts: list[bytes]) -> list[_Argument]:
            directory = options.working_directory
            return [_Argument(option, text, Globs(_spellings(text, directory))) for text in texts]

        self._writable = arguments("--writable", options.writable)
        self._arguments = arguments("--exclude", options.exclude) + self._writable
        self._all = Globs(text for argument in self._arguments for text in argument.spellings.globs)
        self._logs = set(options.logs)
        self._has_url = any(each.is_url for each in options.inputs)
        self._unscanned = options.recent_work

    @property
    def globs(self) -> list[bytes]:
        return self._all.globs

    def excludes(self, root: bytes, name: bytes, real_path: bytes = b"") -> bool:
        """Whether an entry of a mounted directory stays the original.

        ``real_path`` is given for an entry behind a link out of the directory.
        """
        if self._all.match(root, name):
            for argument in self._arguments:
                argument.has_matched |= argument.spellings.match(root, name)
            return True

        if real_path and self.excludes_path(real_path):
            return True
        return self.is_log(real_path or root + b"/" + name)

    def is_log(self, path: bytes) -> bool:
        """Whether a path is one of the job's output files, which need no option to stay out."""
        return path in self._logs

    def excluded_among(self, root: bytes, paths: list[bytes]) -> set[bytes]:
        """Those of some paths below ``root``, and behind no link, that this ``excludes``."""
        if not self.globs:
            return self._logs.intersection(paths)
        return {path for path in paths if self.excludes(root, path[len(root) + 1 :])}

    def excludes_path(self, path: bytes) -> bool:
        """Whether an argument names this path, or a directory above it."""
        is_excluded = False
        for argument in self._arguments:
            if any(map(argument.spellings.match_path, with_ancestors(path))):
                argument.has_matched = is_excluded = True
        return is_excluded

    def excludes_file(self, path: bytes) -> bool:
        """Whether a file that ``--mount`` names stays the original."""
        path = os.path.normpath(path)
        return self.excludes(b"", path.lstrip(b"/")) or self.excludes_path(path)

    def is_writable_file(self, path: bytes) -> bool:
        """Whether ``--writable`` matches an input that is a file, under either of its names."""
        if not self._writable:
            return False
        names = [os.path.split(path), os.path.split(os.path.realpath(path))]
        return any(each.spellings.match(*name) for each in self._writable for name in names)

    def may_be_writable_in(self, directory: bytes) -> bool:
        """Whether ``--writable`` may match in a directory: by a relative glob, or a path in it."""
        if not all(os.path.isabs(each.text) for each in self._writable):
            return True

        top = os.path.realpath(directory).rstrip(b"/") + b"/"
        starts = (literal_start(it) for each in self._writable for it in each.spellings.globs)
        return any(start.startswith(top) or top.startswith(start) for start in starts)

    def writable_in(self, directories: list[bytes]) -> list[bytes]:
        """The globs of ``--writable`` for the daemon, which matches them relative to a directory.

        So a path below one of ``directories`` is also given without that prefix.
        """
        if not self._writable:
            return []

        globs = [argument.text for argument in self._writable]
        starts = [glob.escape(path) + b"/" for path in side_by_side(os.path.realpath, directories)]
        for argument in self._writable:
            for spelling in argument.spellings.globs:
                names = [spelling.removeprefix(top) for top in starts if spelling.startswith(top)]
                globs += [name for name in names if name not in globs]
        return globs

    def search_copy(self, copy: bytes, source: bytes) -> None:
        """Look for matches of ``--writable`` in the copy of an input that is not mounted."""
        for argument in self._writable:
            if not argument.has_matched:
                argument.has_matched = _has_match(
                    argument.spellings, copy, os.path.realpath(source)
                )

    def unmatched(self) -> list[str]:
        """A warning for each argument that is known to match nothing."""
        unmatched = (argument for argument in self._arguments if not argument.has_matched)
        return [self._warning(each) for each in unmatched if not self._may_match_unscanned(each)]

    def _may_match_unscanned(self, argument: _Argument) -> bool:
        """Whether an argument may match in a project's recent work, as any mere name may."""
        if not argument.text.startswith((b"/", b"./")):
            return bool(self._unscanned)
        starts = [literal_start(spelling) for spelling in argument.spellings.globs]
        return any(
            path.startswith(start) or is_below(start, path.rstrip(b"/"))
            for path in self._unscanned
            for start in starts
        )

    def _warning(self, argument: _Argument) -> str:
        text = os.fsdecode(argument.text)
        warning = f"{argument.option}: {text!r} matches nothing in the job's inputs"
        if argument.option == "--exclude" and self._has_url:
            return f"{warning}; {SELECTION_ADVICE}"
        return warning


def _spellings(text: bytes, working_directory: bytes) -> set[bytes]:
    """An argument as a glob within any input, and as a path from the working directory."""
    text = os.path.expanduser(text).rstrip(b"/")
    if not text:
        return set()

    spellings = {text, glob.escape(text)}
    if has_wildcard(text) and b"/" not in text:
        return spellings

    # Mounts are made at real paths, and the path may lead through links, or be one.
    parent = os.path.dirname(literal_start(text))
    rest = text.removeprefix(parent).lstrip(b"/")
    parent = os.path.join(working_directory, parent)
    for directory in (os.path.normpath(parent), os.path.realpath(parent)):
        spellings.add(os.path.join(glob.escape(directory), rest))

    spellings.add(glob.escape(os.path.realpath(os.path.join(working_directory, text))))
    return spellings


def _has_match(globs: Globs, copy: bytes, source: bytes) -> bool:
    """Whether the globs match an input, or any entry that its copy has."""
    if globs.match(*os.path.split(source)):
        return True

    for directory, subdirectories, files in os.walk(copy):
        parent = directory.removeprefix(copy).lstrip(b"/")
        if any(globs.match(source, os.path.join(parent, name)) for name in subdirectories + files):
            return True
    return False
