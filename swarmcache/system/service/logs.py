"""Server logging, with a rate limit on repeated messages.

A remote host, such as one with a wrong secret, can trigger the same message many times a second for
weeks. So each text is written at most ``REPEATS_MAX`` times per ``PERIOD_S``. The number of
suppressed repeats is logged with the first message after the period, or at exit.
"""

from __future__ import annotations

import logging
import os
import sys
import time
from collections.abc import Callable
from typing import NamedTuple, TextIO

from msgspec import Struct

# The second line shows that the message repeats; the third is followed by a notice of suppression.
REPEATS_MAX = 3
PERIOD_S = 600.0
# Distinct texts tracked: one for each node of a large cluster.
TEXTS_MAX = 10_000
# Control characters are escaped, or a newline in a file name could forge a log line.
_CONTROL = {code: f"\\x{code:02x}" for code in (*range(32), *range(127, 160))}


# syslog(3) priorities.
_PRIORITIES = {
    logging.DEBUG: 7,
    logging.INFO: 6,
    logging.WARNING: 4,
    logging.ERROR: 3,
    logging.CRITICAL: 2,
}
_LINE = "%(levelname)s %(name)s: %(message)s"
_DATED_LINE = f"%(asctime)s {_LINE}"


def formatter_for(stream: TextIO) -> logging.Formatter:
    """The formatter for a stream. The systemd journal adds timestamps itself and takes a priority
    prefix."""
    return _JournalFormatter(_LINE) if _is_journal(stream) else logging.Formatter(_DATED_LINE)


def one_line(text: str) -> str:
    """Escape the control characters of a message."""
    return text.translate(_CONTROL)


def announce(text: str) -> None:
    """Print a line on stderr, regardless of the log level.

    In the journal it has the priority "info". The shipped units treat lines without a priority as
    errors, because a server's fatal error is printed that way.
    """
    priority = "<6>" if _is_journal(sys.stderr) else ""
    print(f"{priority}swarmcache {text}", file=sys.stderr, flush=True)


def _is_journal(stream: TextIO) -> bool:
    status = os.fstat(stream.fileno())
    return os.environ.get("JOURNAL_STREAM") == f"{status.st_dev}:{status.st_ino}"


class _JournalFormatter(logging.Formatter):
    """Prefixes each line with its priority, as in sd-daemon(3)."""

    def format(self, record: logging.LogRecord) -> str:
        priority = _PRIORITIES[record.levelno]
        return "\n".join(f"<{priority}>{line}" for line in super().format(record).splitlines())


class _Text(NamedTuple):
    """The parts of a log record that must be equal for it to count as a repeat."""

    level: int
    logger: str
    message: str
    error: str


class _Repeats(Struct):
    """How often a text has occurred since ``since_s``."""

    since_s: float
    count: int = 0


class ServerLog(logging.StreamHandler[TextIO]):
    """A stream handler that suppresses repeats. ``clock`` is monotonic, in seconds."""

    def __init__(self, stream: TextIO, clock: Callable[[], float] = time.monotonic) -> None:
        super().__init__(stream)
        self._clock = clock
        self._repeats: dict[_Text, _Repeats] = {}  # oldest first

    def emit(self, record: logging.LogRecord) -> None:
        """Write a record, unless its text has been repeated too often.

        ``logging`` serialises calls of this method, which must not raise.
        """
        try:
            error = repr(record.exc_info[1]) if record.exc_info else ""
            record.msg, record.args = one_line(record.getMessage()), None
            text = _Text(record.levelno, record.name, record.msg, error)
        except Exception:
            self.handleError(record)
            return
        now_s = self._clock()
        self._end_periods(now_s - PERIOD_S, TEXTS_MAX)
        repeats = self._repeats.setdefault(text, _Repeats(now_s))
        repeats.count += 1
        if repeats.count <= REPEATS_MAX:
            super().emit(record)
        if repeats.count == REPEATS_MAX:
            self._add(text, f"suppressing repeats of this message for {PERIOD_S / 60:g} minutes")

    def close(self) -> None:
        """Log the pending counts. ``logging`` calls this at exit."""
        self._end_periods(self._clock(), 0)
        super().close()

    def _end_periods(self, since_s: float, texts_max: int) -> None:
        """Forget texts first seen by ``since_s``, and the oldest beyond ``texts_max``.

        The number of their suppressed repeats is logged.
        """
        while self._repeats:
            text, repeats = next(iter(self._repeats.items()))
            if repeats.since_s > since_s and len(self._repeats) <= texts_max:
                return
            del self._repeats[text]
            if repeats.count > REPEATS_MAX:
                self._add(
                    text, f"repeated {repeats.count - REPEATS_MAX} more times: {text.message}"
                )

    def _add(self, text: _Text, message: str) -> None:
        """Write a notice about a text, at its level and without rate limiting."""
        super().emit(logging.LogRecord(text.logger, text.level, "", 0, message, None, None))
