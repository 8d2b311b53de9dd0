"""The FIFO through which an agent tells its server that the command is about to start."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

_NAME = "command"


def open_notices(own_directory: Path) -> int:
    """For the server: a descriptor that gets a byte for each notice. Raises OSError."""
    os.mkfifo(own_directory / _NAME, 0o600)
    return os.open(own_directory / _NAME, os.O_RDWR | os.O_NONBLOCK)  # so it never ends


def send_notice(own_directory: Path) -> None:
    """For the agent. It does nothing if no server listens."""
    with suppress(OSError):
        fd = os.open(own_directory / _NAME, os.O_WRONLY | os.O_NONBLOCK)
        try:
            os.write(fd, b"\n")
        finally:
            os.close(fd)
