"""The same amount of random data as one file, as shards or as small files."""

from __future__ import annotations

import os
import subprocess
import time
from dataclasses import dataclass
from pathlib import Path

KIB = 1 << 10
MIB = 1 << 20
SMALL_FILE_BYTES = 110 * KIB  # the mean of ImageNet
ONE_FILE = "one_file"
# The size of a directory's files, by the name of the case.
SHAPES = {ONE_FILE: None, "shards": 4 * MIB, "small_files": SMALL_FILE_BYTES}
AGE_S = 24 * 3600
FILES_PER_DIRECTORY = 100
TOP_DIRECTORIES = 16


def make_files(top: Path, count: int, size_bytes: int) -> Path:
    """Spread the files evenly over the top directories; return one of them."""
    path = top
    for number in range(count):
        place, part = divmod(number, TOP_DIRECTORIES)
        path = top / f"{part:02}" / f"{place // FILES_PER_DIRECTORY:04}" / f"{number:07}"
        if place % FILES_PER_DIRECTORY == 0:
            path.parent.mkdir(parents=True)
        path.write_bytes(os.urandom(size_bytes))
    return path


@dataclass(frozen=True, slots=True)
class Dataset:
    """A file or a directory that nodes are to copy."""

    path: Path
    size_bytes: int

    @classmethod
    def create(cls, path: Path, size_bytes: int, file_bytes: int | None) -> Dataset:
        """Write about ``size_bytes``: a directory of files of ``file_bytes``, or else one file."""
        if file_bytes is None:
            path.write_bytes(os.urandom(size_bytes))
        else:
            count = max(1, size_bytes // file_bytes)
            make_files(path, count, file_bytes)
            size_bytes = count * file_bytes

        # A job's inputs were not written a moment ago.
        modified_s = int(time.time()) - AGE_S
        for entry in [path, *path.rglob("*")]:
            os.utime(entry, (modified_s, modified_s))
        return cls(path, size_bytes)

    def check_copy(self, copy: Path) -> None:
        """Raise an error unless ``copy`` has all the data, and no links to the originals."""
        if copy == self.path:
            raise ChildProcessError(f"{self.path} was not cached")
        subprocess.run(["diff", "-rq", "--no-dereference", self.path, copy], check=True, stdout=2)
