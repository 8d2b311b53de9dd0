"""How the processes on a node send their reports to the coordinator."""

from __future__ import annotations

import os
import select
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial

from swarmcache.run.logic.lifetime import ALIVE_S
from swarmcache.run.logic.protocol import (
    Alive,
    Leaving,
    Problem,
    Report,
    Serving,
    Unfit,
    Unsaved,
    Unusable,
    encode,
)

# srun splits lines of more than 1,024 bytes.
_LINE_MAX_BYTES = 1000
_TEXT_MAX_BYTES = 700
_NAMED_MAX = 4
_KIND_MAX_BYTES = 150  # fits on a line even if each byte needs an escape of six
_PART_MAX_BYTES = 700  # base64 makes it a third longer


def send(report: Report) -> None:
    """Send a report to the coordinator, if it is still there."""
    if isinstance(report, Problem | Unusable | Unfit | Unsaved):
        _shorten(report)
    with suppress(OSError):
        os.write(1, encode(report))


class Pulse:
    """Sends signs of life, at most one in ``ALIVE_S``. The first is due after that time."""

    def __init__(self) -> None:
        self._sent_s = time.monotonic()

    def send(self, report: Alive | Leaving | Serving) -> None:
        # A suspended coordinator reads nothing, and a full pipe must not block the clean-up.
        if time.monotonic() >= self._sent_s + ALIVE_S and select.select([], [1], [], 0)[1]:
            self._sent_s = time.monotonic()
            send(report)


def start_up_pulse() -> Callable[[], None]:
    """Return a function to call while a node's start advances, which keeps the job waiting."""
    return partial(Pulse().send, Serving())


def clean_up_pulse() -> Callable[[], None]:
    """Return a function to call while a clean-up advances, which keeps the coordinator waiting."""
    return partial(Pulse().send, Leaving())


def parts_of(data: bytes) -> list[bytes]:
    """Parts that each fit on a line, and an empty one that ends them."""
    starts = range(0, len(data), _PART_MAX_BYTES)
    return [*(data[start : start + _PART_MAX_BYTES] for start in starts), b""]


def send_problem(
    text: str, *, fatal: bool = False, kind: str = "", locates_files: bool = False
) -> None:
    send(Problem(text, fatal, _cut(kind, _KIND_MAX_BYTES), locates_files))


def first_that_fit(paths: Sequence[bytes], named_max: int = _NAMED_MAX) -> list[bytes]:
    """The first paths, as many as a problem's text has room for."""
    named = list(paths[:named_max])
    while len(named) > 1 and sum(map(len, named)) > _TEXT_MAX_BYTES // 2:  # room for the cause
        named.pop()
    return named


def listed(paths: Sequence[bytes], named_max: int = _NAMED_MAX) -> str:
    """The first paths and the number of the others, for a problem's text."""
    named = first_that_fit(paths, named_max)
    text = ", ".join(map(os.fsdecode, named))
    others = len(paths) - len(named)
    return f"{text} and {others:,} more" if others else text


def _shorten(report: Problem | Unusable | Unfit | Unsaved) -> None:
    """Cut the text so that the report fits on one line of srun."""
    report.text = _cut(report.text, _TEXT_MAX_BYTES)
    while len(encode(report)) > _LINE_MAX_BYTES:  # escapes have made it longer
        report.text = report.text[: len(report.text) // 2]


def _cut(text: str, max_bytes: int) -> str:
    """The start of a text, as valid UTF-8."""
    return text.encode(errors="replace")[:max_bytes].decode(errors="ignore")
