"""Tells apart the file systems that have had one device number."""

from __future__ import annotations

import os
from contextlib import suppress


def device_number(device: int) -> str:
    """An ``st_dev`` as sysfs and mountinfo spell it."""
    return f"{os.major(device)}:{os.minor(device)}"


def generation_of(device: int) -> int:
    """A number that changes when the kernel reuses a device number; 0 if sysfs has none.

    Two reproducible images that are mounted in sequence (loop device, squashfuse) can agree in all
    other attributes.
    """
    number = device_number(device)
    if os.major(device):  # a block device
        with (
            suppress(OSError, ValueError),
            open(f"/sys/dev/block/{number}/diskseq", "rb", 0) as file,
        ):
            return int(file.read())
    with suppress(OSError):
        return os.stat(f"/sys/class/bdi/{number}").st_ino
    return 0
