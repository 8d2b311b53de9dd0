"""Chooses the ``--mount`` options that would cache what a job has read from file servers.

What the job's next run may write must stay the original too. So a path is named without advice if
it is in the *series* of a written one, which differs only in its numbers, as checkpoints do. So is
a file with the directory and suffix of a written one.

Pure logic. Invariant: no advised path has a written one at or below it, or a home directory.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Sequence
from itertools import groupby, takewhile
from typing import NamedTuple

from swarmcache.base.paths import parent_of, with_ancestors
from swarmcache.core.run.observations import NAMES_MAX, ServerReads

# Smaller files, such as scripts and settings, are not worth an option.
SIZE_MIN_BYTES = 64 << 10
# Up to this many files of a directory are named singly, since its others may be large.
_NAMED_FILES_MAX = 3
# A parent stands for its subdirectories if this many are read, and half of all; or if many are.
_SIBLINGS_MIN, _SIBLINGS_MANY = 4, 16
_WILDCARDS = frozenset(b"*?[")
_DIGITS = frozenset(b"0123456789")


class Finding(NamedTuple):
    """A path or pattern that the job has read, and on how many nodes that was seen."""

    path: bytes
    nodes: int
    is_mountable: bool = True


class Surroundings(NamedTuple):
    """What the coordinator knows of a job. ``logs``: its output files."""

    working_directory: bytes = b""
    logs: Sequence[bytes] = ()


def findings(
    reads: Sequence[ServerReads], surroundings: Surroundings, is_input: Callable[[bytes], bool]
) -> list[Finding]:
    """What the nodes have read outside the inputs, beginning with what matters most."""
    return _Reads(reads, surroundings, is_input).findings()


class _Reads:
    """The reads of all nodes, indexed by path."""

    def __init__(
        self,
        reads: Sequence[ServerReads],
        surroundings: Surroundings,
        is_input: Callable[[bytes], bool],
    ) -> None:
        self._working_directory = surroundings.working_directory
        self._mount_points = {point for node in reads for point in node.mount_points}
        self._subdirectories = dict(item for node in reads for item in node.subdirectories.items())

        written = {path for node in reads for path in node.written}.union(surroundings.logs)
        homes = {node.home for node in reads}
        self._unmountable = {above for path in written | homes for above in with_ancestors(path)}
        self._written_series = set(map(_series_of, written))
        self._written_by_kind: dict[tuple[bytes, bytes], list[bytes]] = defaultdict(list)
        for path in written:
            self._written_by_kind[parent_of(path), _suffix_of(path)].append(path)

        # A mount of a venv covers its base Python, which so needs no advice of its own.
        bases = {prefix for node in reads for prefix in node.base_pythons}
        covered = {prefix + part for prefix in bases for part in (b"/bin", b"/lib")}
        self._environments = {
            root
            for node in reads
            for root in node.environments
            if not (root in bases or _is_in_any(root, covered) or is_input(root))
        }

        self._sizes: dict[bytes, dict[bytes, int]] = defaultdict(dict)  # by directory and name
        self._readers: dict[bytes, set[int]] = defaultdict(set)  # at or below each path
        for number, node in enumerate(reads):
            for root in self._environments.intersection(node.environments):
                self._add_reader(root, number)
            for directory in node.directories:
                for name, size_bytes in directory.sizes.items():
                    path = directory.path + b"/" + name
                    if not (path in written or _is_in_any(path, covered) or is_input(path)):
                        self._add_file(path, size_bytes, number)

    def _add_file(self, path: bytes, size_bytes: int, node: int) -> None:
        self._add_reader(path, node)
        if not _is_in_any(path, self._environments):
            directory, _, name = path.rpartition(b"/")
            sizes = self._sizes[directory]
            sizes[name] = max(size_bytes, sizes.get(name, 0))

    def _add_reader(self, path: bytes, node: int) -> None:
        for above in with_ancestors(path):
            if node in self._readers[above]:
                return
            self._readers[above].add(node)

    def findings(self) -> list[Finding]:
        """Propose environments, directories, patterns and files, and keep the outermost."""
        children: dict[bytes, set[bytes]] = defaultdict(set)  # those with reads at or below them
        for directory in self._sizes:
            for path in with_ancestors(directory):
                children[parent_of(path)].add(path)

        parents = [path for path, read in children.items() if self._stands_for(path, len(read))]
        found = [self._whole(path) for path in (*self._environments, *parents)]
        found += [
            finding
            for directory, sizes in self._sizes.items()
            for finding in self._in_directory(directory, sizes, directory in children)
        ]

        wholes = {finding.path for finding in found if finding.is_mountable}
        outermost = {
            finding.path: finding
            for finding in reversed(found)
            if not _is_in_any(parent_of(finding.path), wholes)
        }
        return sorted(outermost.values(), key=self._rank)

    def _rank(self, finding: Finding) -> tuple[bool, bool, int, bytes]:
        """A sort key: mountable findings first, directories before files, and large files first."""
        directory, _, name = finding.path.rpartition(b"/")
        size_bytes = self._sizes.get(directory, {}).get(name)
        is_file = size_bytes is not None
        return not finding.is_mountable, is_file, -(size_bytes or 0), finding.path

    def _whole(self, path: bytes) -> Finding:
        """The finding for a path with everything below it."""
        is_mountable = path not in self._unmountable and not self._is_in_written_series(path)
        return Finding(path, len(self._readers[path]), is_mountable)

    def _is_in_written_series(self, path: bytes) -> bool:
        return _is_in_any(_series_of(path), self._written_series)

    def _is_broad(self, directory: bytes) -> bool:
        """Whether a directory probably holds much else: a mount point, or the working directory."""
        return directory in self._mount_points or directory == self._working_directory

    def _stands_for(self, parent: bytes, read_children: int) -> bool:
        """Whether to advise a directory in place of its subdirectories."""
        if parent in self._unmountable or not _is_in_any(parent, self._mount_points):
            return False
        if read_children >= _SIBLINGS_MANY:
            return True
        if read_children < _SIBLINGS_MIN or self._is_broad(parent):
            return False
        return parent in self._subdirectories and 2 * read_children >= self._subdirectories[parent]

    def _in_directory(
        self, directory: bytes, sizes: dict[bytes, int], has_read_children: bool
    ) -> list[Finding]:
        """What to advise for a directory's read files: the directory, a pattern or single files.

        The list is empty if little was read.
        """
        if len(sizes) <= _NAMED_FILES_MAX:
            return self._large_files(directory, sizes)

        is_much = len(sizes) >= NAMES_MAX
        if not is_much and sum(sizes.values()) < SIZE_MIN_BYTES:
            return []

        whole = self._whole(directory)
        paths = [directory + b"/" + name for name in sizes]
        if whole.is_mountable and any(map(self._is_in_written_series, paths)):
            return [whole._replace(is_mountable=False)]

        has_unread_children = self._subdirectories.get(directory) and not has_read_children
        if whole.is_mountable and not (has_unread_children or self._is_broad(directory)):
            return [whole]

        pattern = self._pattern(directory, sizes)
        if pattern is not None:
            return [Finding(pattern, whole.nodes)]
        large_files = [] if is_much else self._large_files(directory, sizes)
        if any(finding.is_mountable for finding in large_files):
            return large_files
        return [whole] if is_much or not whole.is_mountable else large_files

    def _large_files(self, directory: bytes, sizes: dict[bytes, int]) -> list[Finding]:
        found = []
        for name, size_bytes in sizes.items():
            if size_bytes < SIZE_MIN_BYTES:
                continue

            finding = self._whole(directory + b"/" + name)
            if (directory, _suffix_of(name)) in self._written_by_kind:
                finding = finding._replace(is_mountable=False)
            found.append(finding)
        return found

    def _pattern(self, directory: bytes, sizes: dict[bytes, int]) -> bytes | None:
        """A glob that matches most of the read files and no written one, if there is one."""
        ((suffix, count),) = Counter(map(_suffix_of, sorted(sizes))).most_common(1)
        if not suffix or count <= max(_NAMED_FILES_MAX, len(sizes) // 2):
            return None

        written = self._written_by_kind.get((directory, suffix), [])
        stem = _common_stem([name for name in sizes if name.endswith(suffix)]) if written else b""
        start = directory + b"/" + stem
        if any(path.startswith(start) for path in written):
            return None
        if self._is_in_written_series(directory) or not _WILDCARDS.isdisjoint(stem + suffix):
            return None
        return start + b"*" + suffix


def _common_stem(names: list[bytes]) -> bytes:
    """What all names begin with, up to the first number: the names may be a sample."""
    stem = bytes(takewhile(lambda byte: byte not in _DIGITS, names[0]))
    while not all(name.startswith(stem) for name in names):
        stem = stem[:-1]
    return stem


def _series_of(path: bytes) -> bytes:
    """What paths have in common that differ only in their numbers."""
    stretches = groupby(path, _DIGITS.__contains__)
    return b"".join(b"0" if is_number else bytes(stretch) for is_number, stretch in stretches)


def _is_in_any(path: bytes, directories: Collection[bytes]) -> bool:
    return any(above in directories for above in with_ancestors(path))


def _suffix_of(path: bytes) -> bytes:
    stem, dot, suffix = path.rpartition(b"/")[2].rpartition(b".")
    return dot + suffix if stem else b""
