"""Pre-faults memory, so that a benchmark does not measure the hypervisor.

A virtual machine gets a page from its host on first use, which takes longer than filling it.
Measured: ``cp`` of 256 MiB takes 0.07 s into recently freed memory and 0.68 s otherwise.
"""

from __future__ import annotations

from pathlib import Path

MIB = 1 << 20


def leave_memory(directory: Path, size_bytes: int) -> None:
    """Write and delete a file in ``directory``; the next allocations reuse its pages."""
    scratch = directory / "scratch"
    with scratch.open("wb") as file:
        for _ in range(0, size_bytes, MIB):
            file.write(bytes(MIB))
    scratch.unlink()
