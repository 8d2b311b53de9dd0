"""Finds the *namesakes* of a copy: ``s1.bam.bai``, ``s1.bai`` and any other ``s1.*`` of ``s1.bam``.

Programs open an index by such a name, so it has to be as current as its file.
"""

from __future__ import annotations

import os
from bisect import bisect_left
from collections import Counter
from collections.abc import Callable

# Each costs an open at the file server. A file has a few indexes; more are shards of a dataset.
NAMESAKES_MAX = 128
# A directory of this size has about 2,000 names, which take as long to list as a question takes.
BYTES_PER_QUESTION = 64 << 10
# The index of a whole genome's reads has about 9 MB.
INDEX_MAX_BYTES = 16 << 20
_COMPRESSIONS = (b".gz", b".bgz", b".bz2", b".xz", b".zst")


def prefix_of(name: bytes) -> bytes:
    """What the names of a file's namesakes begin with: its own, without the suffix of its type.

    Earlier suffixes stay, or ``train.001.tar`` would bring all of ``train.*``. So does a number.
    """
    stem, suffix = os.path.splitext(name)
    if suffix in _COMPRESSIONS:
        name = stem
        stem, suffix = os.path.splitext(name)
    return (name if suffix[1:].isdigit() else stem) + b"."


def may_be_index(namesake: bytes, size_bytes: int, file: bytes, file_bytes: int) -> bool:
    """Whether a file's request waits for a namesake, as ``s1.json`` must not for ``s1.bam``.

    One that begins with the whole name can have any size, like the indexes of ``ref.fa``.
    """
    return namesake.startswith(file + b".") or size_bytes <= max(file_bytes, INDEX_MAX_BYTES)


class Namesakes:
    """The namesakes of the new copies of one request.

    A listing for each file would make it quadratic to fetch a large directory file by file. So the
    daemon is asked instead, until the questions have cost as much as the listing.
    """

    def __init__(self) -> None:
        self._listings: dict[bytes, list[bytes]] = {}
        self._questions: Counter[bytes] = Counter()  # by directory

    def of(self, copy: bytes, ask: Callable[[bytes], list[bytes]] | None = None) -> list[bytes]:
        """Their names. Those that begin with the whole name come first. Raises OSError.

        ``ask`` returns the paths of the copies that begin with a prefix.
        """
        directory, name = os.path.split(copy)
        if ask is not None and self._is_cheaper_to_ask(directory):
            self._questions[directory] += 1
            names = list(map(os.path.basename, ask(os.path.join(directory, prefix_of(name)))))
        else:
            names = self._starting_with(directory, prefix_of(name))

        names.sort(key=lambda each: not each.startswith(name + b"."))
        return [each for each in names if each != name][:NAMESAKES_MAX]

    def _is_cheaper_to_ask(self, directory: bytes) -> bool:
        if directory in self._listings:
            return False
        return os.stat(directory).st_size > BYTES_PER_QUESTION * (self._questions[directory] + 1)

    def _starting_with(self, directory: bytes, prefix: bytes) -> list[bytes]:
        if directory not in self._listings:
            self._listings[directory] = sorted(os.listdir(directory))
        names = self._listings[directory]
        after_prefix = prefix[:-1] + b"/"  # "/" follows "."
        return names[bisect_left(names, prefix) : bisect_left(names, after_prefix)]
