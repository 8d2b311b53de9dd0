"""A bar on stderr for those who wait at a terminal."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from rich.console import Console
from rich.progress import Progress


@contextmanager
def progress(what: str) -> Iterator[Callable[[float | None, str], None] | None]:
    """Yields what is to be called with the part that is done (0 to 1; None where the end is not
    known) and with words to follow ``what``; or None where there is no terminal."""
    if not sys.stderr.isatty():
        yield None
        return
    with Progress(console=Console(stderr=True), transient=True) as bar:
        task = bar.add_task(what, total=None)

        def show(done: float | None, words: str) -> None:
            total = None if done is None else 1.0
            bar.update(task, total=total, completed=done, description=f"{what} {words}")

        yield show
