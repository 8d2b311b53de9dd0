"""Runs an installation's ``swarmcache``, and counts the events of a daemon's state machine.

    PYTHON -I event_counter.py DIRECTORY daemon ...

Each process keeps its counts in a file of ``DIRECTORY``, named by its process id. This module
imports nothing else from the benchmarks, since any installation's Python must be able to run it.
"""

from __future__ import annotations

import mmap
import os
import struct
import sys
from collections import Counter
from pathlib import Path

# What is counted, by the class of the event.
KINDS = {
    "ChunkArrived": "spans",
    "PeerBusy": "refused requests",
    "PeerMessage": "messages",
    "TrackerMessage": "messages",
}
_COUNTS = struct.Struct(f"{len(KINDS)}q")


def counts_of(directory: Path, pid: int) -> Counter[str]:
    """What a process has counted so far, by kind."""
    counts: Counter[str] = Counter()
    numbers = _COUNTS.unpack((directory / str(pid)).read_bytes())
    for kind, number in zip(KINDS.values(), numbers, strict=True):
        counts[kind] += number
    return counts


def _main() -> None:
    from swarmcache import cli  # noqa: PLC0415 - that of the installation under test
    from swarmcache.engine.logic.node.state import NodeState  # noqa: PLC0415

    with Path(sys.argv.pop(1), str(os.getpid())).open("w+b") as file:
        file.truncate(_COUNTS.size)
        counts = memoryview(mmap.mmap(file.fileno(), _COUNTS.size)).cast("q")
    places = {name: place for place, name in enumerate(KINDS)}
    handle = NodeState.handle

    def count_and_handle(state: NodeState, event: object, now_s: float) -> object:
        if (place := places.get(type(event).__name__)) is not None:
            counts[place] += 1
        return handle(state, event, now_s)  # type: ignore[arg-type]

    NodeState.handle = count_and_handle  # type: ignore[assignment,method-assign]
    cli.run()


if __name__ == "__main__":
    _main()
