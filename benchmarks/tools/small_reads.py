"""Another user of the file server, who times small reads: ``small_reads.py DIRECTORY``.

Until stdin closes, it opens and reads one of the directory's files in each interval, whether or not
earlier reads have ended. So slow and fast periods get equally many reads. Each line of the output
has a read's start, in seconds since the epoch, and its duration; the earliest start comes first.

It runs on other hosts, so it imports nothing from this repository.
"""

from __future__ import annotations

import os
import select
import sys
import time
from collections import deque
from concurrent.futures import Future, ThreadPoolExecutor
from itertools import cycle
from pathlib import Path

INTERVAL_S = 0.1


def main(directory: str) -> None:
    """Read the files in turn."""
    files = sorted(Path(directory).iterdir())
    pending: deque[Future[str]] = deque()
    with ThreadPoolExecutor(len(files)) as readers:
        for file in cycle(files):
            pending.append(readers.submit(_timed_read, file, time.time()))
            if select.select([sys.stdin], [], [], INTERVAL_S)[0]:
                return

            while pending and pending[0].done():
                print(pending.popleft().result(), flush=True)


def _timed_read(file: Path, began_s: float) -> str:
    with file.open("rb") as stream:
        stream.read()
        duration_s = time.time() - began_s
        # The next read of this file must reach the server too.
        os.posix_fadvise(stream.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
    return f"{began_s} {duration_s}"


if __name__ == "__main__":
    main(*sys.argv[1:])
