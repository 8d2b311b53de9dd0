"""Sources that change, and the digests of what was written into them."""

from __future__ import annotations

import hashlib
import math
import os
import random
import shutil
import tarfile
from dataclasses import dataclass
from pathlib import Path

KIB = 1 << 10
MIB = 1 << 20
FILES_PER_DIRECTORY = 50
CHANGED_SHARE = 0.1
OLDEST_MTIME_S = 1_600_000_000

Digests = dict[str, str]  # by relative path


@dataclass(frozen=True, slots=True)
class Shape:
    """The files of a dataset: small ones of up to 64 KiB, and large ones of many sizes."""

    small_files: int
    large_files: int
    large_max_bytes: int

    def scaled(self, factor: float) -> Shape:
        small_files = math.ceil(self.small_files * factor)
        return Shape(small_files, self.large_files, int(self.large_max_bytes * factor))


class Dataset:
    """A directory that all users can read. ``digests`` describes its present state."""

    def __init__(self, path: Path, shape: Shape, rng: random.Random) -> None:
        self.path = path
        self.digests: Digests = {}
        self._shape = shape
        self._rng = rng
        self._writes = 0
        for _ in range(shape.small_files):
            self._write(self._new_name("small"))
        for _ in range(shape.large_files):
            self._write(self._new_name("large"))

    @property
    def archive(self) -> Path:
        return self.path.with_suffix(".tar")

    def change(self) -> None:
        """Rewrite some files in place, and replace others by files with new names."""
        count = math.ceil(len(self.digests) * CHANGED_SHARE)
        for name in self._rng.sample(sorted(self.digests), count):
            if self._rng.random() < 0.5:
                self._write(name)
            else:
                (self.path / name).unlink()
                del self.digests[name]
                self._write(self._new_name(Path(name).suffix[1:]))
        self.archive.unlink(missing_ok=True)

    def pack(self) -> None:
        """Create ``archive``, unless it is up to date."""
        if not self.archive.exists():
            with tarfile.open(self.archive, "w", format=tarfile.GNU_FORMAT) as archive:
                archive.add(self.path, ".")
            self._stamp(self.archive)

    def remove(self) -> None:
        shutil.rmtree(self.path)
        self.archive.unlink(missing_ok=True)

    def _new_name(self, kind: str) -> str:
        directories = 1 + self._shape.small_files // FILES_PER_DIRECTORY
        return f"part{self._rng.randrange(directories)}/{self._writes}.{kind}"

    def _write(self, name: str) -> None:
        if name.endswith("large"):
            size_bytes = int(self._shape.large_max_bytes * 2 ** self._rng.uniform(-6, 0))
        else:
            size_bytes = int(64 * KIB * 2 ** self._rng.uniform(-12, 0))
        data = self._rng.randbytes(size_bytes)

        file = self.path / name
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_bytes(data)
        self._stamp(file)
        self.digests[name] = hashlib.sha256(data).hexdigest()

    def _stamp(self, file: Path) -> None:
        """Give each write its own mtime, long ago: ``run`` does not mount work in progress."""
        self._writes += 1
        mtime_s = OLDEST_MTIME_S + self._writes
        os.utime(file, (mtime_s, mtime_s))


def file_digest(file: Path) -> str:
    return hashlib.sha256(file.read_bytes()).hexdigest()


def tree_digests(root: Path) -> Digests:
    """The digests of all files below ``root``. Raises OSError."""
    return {
        os.path.relpath(f"{directory}/{name}", root): file_digest(Path(directory, name))
        for directory, _, names in os.walk(root)
        for name in names
    }
