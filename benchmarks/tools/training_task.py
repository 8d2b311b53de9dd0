"""One rank of a data-parallel training.

    python training_task.py INPUTS SAMPLES EPOCHS keep|drop MODULE...

With ``drop``, each sample leaves the page cache once it has been read, as it does before the next
epoch if the dataset is far larger than the job's memory.

It runs in the environment of ``training.py``, so it imports nothing from this repository. A sleep
stands for the GPU. Ranks do not wait for each other, so a slow read delays only one of them.
"""

from __future__ import annotations

import importlib
import os
import random
import sys
import sysconfig
import time
import zlib
from collections import deque
from collections.abc import Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from typing import BinaryIO

KEEP, DROP = "keep", "drop"
BATCH_SAMPLES = 32
STEP_S = 0.01
LOADERS = 8
BATCHES_AHEAD = 2 * LOADERS  # as in PyTorch's DataLoader
BLOCK_BYTES = 1 << 20
_CRC_BYTES = 4


def write_checked(file: Path, size_bytes: int) -> None:
    """Write random bytes after a checksum of them and of the file's name."""
    crc = zlib.crc32(file.name.encode())
    with file.open("wb") as stream:
        stream.seek(_CRC_BYTES)
        for offset in range(_CRC_BYTES, size_bytes, BLOCK_BYTES):
            block = os.urandom(min(BLOCK_BYTES, size_bytes - offset))
            crc = zlib.crc32(block, crc)
            stream.write(block)
        stream.seek(0)
        stream.write(crc.to_bytes(_CRC_BYTES))


def read_checked(*files: Path) -> None:
    """Read files of ``write_checked``. Raises ValueError if one is corrupt."""
    for file in files:
        with file.open("rb") as stream:
            _check(file, stream)


def read_and_drop(*files: Path) -> None:
    """Like ``read_checked``, but the files do not stay in the page cache."""
    for file in files:
        with file.open("rb") as stream:
            _check(file, stream)
            os.posix_fadvise(stream.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def _check(file: Path, stream: BinaryIO) -> None:
    crc = zlib.crc32(file.name.encode())
    expected = stream.read(_CRC_BYTES)
    while block := stream.read(BLOCK_BYTES):
        crc = zlib.crc32(block, crc)
    if crc.to_bytes(_CRC_BYTES) != expected:
        raise ValueError(f"{file} is corrupt")


def batches(samples: int, epochs: int, rank: int, ranks: int) -> Iterator[Sequence[int]]:
    """This rank's batches. For each epoch, all ranks shuffle alike and take disjoint shards."""
    for epoch in range(epochs):
        shard = random.Random(epoch).sample(range(samples), samples)[rank::ranks]
        for start in range(0, len(shard), BATCH_SAMPLES):
            yield shard[start : start + BATCH_SAMPLES]


def _load(directory: Path, samples: int, epochs: int, pages: str) -> Iterator[None]:
    """Yield when the next batch has been read."""
    rank, ranks = int(os.environ["SLURM_PROCID"]), int(os.environ["SLURM_NTASKS"])
    read = {KEEP: read_checked, DROP: read_and_drop}[pages]
    ahead: deque[Future[None]] = deque()
    with ThreadPoolExecutor(LOADERS) as loaders:
        for batch in batches(samples, epochs, rank, ranks):
            ahead.append(loaders.submit(read, *(directory / str(each) for each in batch)))
            if len(ahead) > BATCHES_AHEAD:
                yield ahead.popleft().result()
        yield from (each.result() for each in ahead)


def main(inputs: str, samples: str, epochs: str, pages: str, *modules: str) -> None:
    """Import, load the model and train. Prints the time of the first step."""
    sys.path.insert(0, sysconfig.get_path("purelib"))  # it may have copies of standard packages
    for name in modules:
        module = importlib.import_module(name)
        assert str(module.__file__).startswith(inputs), f"{module} is not from {inputs}"
    read_checked(Path(inputs, "model"))
    for step, _ in enumerate(_load(Path(inputs, "samples"), int(samples), int(epochs), pages)):
        if step == 0:
            print(f"clock: step {time.time()}", flush=True)
        time.sleep(STEP_S)


if __name__ == "__main__":
    main(*sys.argv[1:])
