"""Context managers for code that works with raw file descriptors and error numbers."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def closing_fd(fd: int) -> Iterator[int]:
    """``contextlib.closing`` for a file descriptor."""
    try:
        yield fd
    finally:
        os.close(fd)


class Ignoring:
    """``contextlib.suppress`` for error numbers."""

    def __init__(self, *codes: int) -> None:
        self._codes = codes

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: object, error: object, traceback: object) -> bool:
        return isinstance(error, OSError) and error.errno in self._codes
