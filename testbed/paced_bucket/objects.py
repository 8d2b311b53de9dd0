"""Generated objects, and the check of their copies.

Each object repeats one random pattern, from a position that its key decides. The pattern's length
is a prime, so a chunk or part that a client writes to the wrong place does not match there.
"""

from __future__ import annotations

import functools
import random
import zlib
from dataclasses import dataclass
from pathlib import Path

BUCKET = "data"
PIECE_MAX_BYTES = 1_048_573  # the pattern's length


def content(key: str, offset_bytes: int, size_bytes: int) -> memoryview:
    """A piece of an object."""
    assert size_bytes <= PIECE_MAX_BYTES, size_bytes
    start = (zlib.crc32(key.encode()) + offset_bytes) % PIECE_MAX_BYTES
    return _pattern_twice()[start : start + size_bytes]


@functools.cache
def _pattern_twice() -> memoryview:
    return memoryview(2 * random.Random(0).randbytes(PIECE_MAX_BYTES))


@dataclass(frozen=True, slots=True)
class Objects:
    """Objects of one size below the prefix ``name``. A single one has ``name`` as its key."""

    name: str
    count: int
    object_bytes: int

    @property
    def is_prefix(self) -> bool:
        return self.count > 1

    @property
    def url(self) -> str:
        return f"s3://{BUCKET}/{self.name}" + ("/" if self.is_prefix else "")

    @property
    def size_bytes(self) -> int:
        return self.count * self.object_bytes

    def list_keys(self) -> list[str]:
        if not self.is_prefix:
            return [self.name]
        return [f"{self.name}/{number:07}.bin" for number in range(self.count)]

    def check_copy(self, copy: Path) -> None:
        """Raise ChildProcessError unless ``copy`` has every byte, and no further file."""
        keys = {copy / Path(key).relative_to(self.name): key for key in self.list_keys()}
        files = set(copy.iterdir()) if self.is_prefix else {copy}
        if differing := files ^ keys.keys():
            raise ChildProcessError(f"{min(differing)} is only in the bucket or only in the copy")

        for file, key in keys.items():
            if not self._is_copy(file, key):
                raise ChildProcessError(f"{file} differs from the object {key}")

    def _is_copy(self, file: Path, key: str) -> bool:
        offset_bytes = 0
        with file.open("rb") as opened:
            while piece := opened.read(PIECE_MAX_BYTES):
                if piece != bytes(content(key, offset_bytes, len(piece))):
                    return False
                offset_bytes += len(piece)
        return offset_bytes == self.object_bytes
