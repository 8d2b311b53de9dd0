"""The same amount of random data as one file, as shards or as small files."""

from __future__ import annotations

import os
import subprocess
import time
from dataclasses import dataclass
from pathlib import Path

KIB = 1 << 10
MIB = 1 << 20
AGE_S = 24 * 3600
FILES_PER_DIRECTORY = 100
TOP_DIRECTORIES = 16
# As in ImageNet.
IMAGE_BYTES = 110_000
FILES_PER_CLASS = 1300
SETTLE_S = 2.1  # until new files are older than the coarsest step of timestamps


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


def _backdate(top: Path) -> None:
    """A job's inputs were not written a moment ago."""
    modified_s = int(time.time()) - AGE_S
    os.utime(top, (modified_s, modified_s))
    for directory, folders, files in os.walk(top):
        for name in folders + files:
            os.utime(f"{directory}/{name}", (modified_s, modified_s))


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

        _backdate(path)
        return cls(path, size_bytes)

    @classmethod
    def of_classes(
        cls, path: Path, files: int, file_bytes: int, files_per_class: int = FILES_PER_CLASS
    ) -> Dataset:
        """Write a directory with ImageNet's layout: one folder per class."""
        for number in range(files):
            label = f"n{number // files_per_class:08}"
            if number % files_per_class == 0:
                (path / label).mkdir(parents=True)
            with open(f"{path}/{label}/{label}_{number}.JPEG", "wb") as file:
                file.write(os.urandom(file_bytes))

        _backdate(path)
        return cls(path, files * file_bytes)

    def rewrite(self, every: int) -> None:
        """Give every so many files of a directory new content of the same size."""
        files = sorted(f"{top}/{name}" for top, _, names in os.walk(self.path) for name in names)
        for file in map(Path, files[::every]):
            file.write_bytes(os.urandom(file.stat().st_size))

    def check_copy(self, copy: Path) -> None:
        """Raise an error unless ``copy`` has all the data, and no links to the originals."""
        if copy == self.path:
            raise ChildProcessError(f"{self.path} was not cached")
        subprocess.run(["diff", "-rq", "--no-dereference", self.path, copy], check=True, stdout=2)
