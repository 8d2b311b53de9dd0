"""The log of a job's daemon or tracker: a file, whose warnings and errors also go to the job."""

from __future__ import annotations

import logging
import os
import sys
import traceback
from pathlib import Path

from swarmcache.engine.daemon.sources import identity
from swarmcache.engine.daemon.upkeep import shortages
from swarmcache.engine.net import link
from swarmcache.errors import PeerUnavailable
from swarmcache.membership import tracker_session
from swarmcache.run.reports import send_problem
from swarmcache.system.service.logs import ServerLog, formatter_for, one_line


def start_logging(file: Path, *, alone: bool) -> FirstAttempts:
    """Log to ``file``, and forward warnings to the job.

    The caller must ``end`` the returned filter.

    ``alone``: there are no other nodes, so it does not matter which files they could share.
    """
    os.dup2(os.open(file, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600), 2)
    handler, forwarder = ServerLog(sys.stderr), Forwarder()
    handler.setFormatter(formatter_for(sys.stderr))
    forwarder.addFilter(lambda record: not _is_about_a_node_that_left(record))
    # That advice is for the admin of a shared cache. The job is told of each fallback by ``get``.
    forwarder.addFilter(lambda record: record.name != shortages.__name__)
    if alone:
        forwarder.addFilter(lambda record: record.name != identity.__name__)
    logging.basicConfig(handlers=[forwarder, handler], level=logging.WARNING)
    return FirstAttempts(forwarder)


def _is_about_a_node_that_left(record: logging.LogRecord) -> bool:
    """Whether a record reports a lost link to a peer, which the job need not hear of.

    Daemons exit without closing their links. If one crashes, its agent reports that.
    """
    return record.name == link.__name__ and PeerUnavailable in map(type, record.args or ())


class FirstAttempts(logging.Filter):
    """Holds back the warnings about the tracker from ``handler`` until ``end``.

    The tracker starts at the same time as the daemons. On a busy node it can take longer than their
    first attempts to connect, which is no problem if a later attempt succeeds.
    """

    def __init__(self, handler: logging.Handler) -> None:
        super().__init__()
        self._handler = handler
        self._last: logging.LogRecord | None = None
        handler.addFilter(self)

    def filter(self, record: logging.LogRecord) -> bool:
        if record.name != tracker_session.__name__ or record.levelno > logging.WARNING:
            return True
        self._last = record
        return False

    def end(self, *, connected: bool) -> None:
        """Without a connection, pass on the last warning, which has the cause."""
        self._handler.removeFilter(self)
        if self._last is not None and not connected:
            self._handler.handle(self._last)


class Forwarder(logging.Handler):
    """Sends the first record of each logging call in the code to the coordinator."""

    def __init__(self) -> None:
        super().__init__(logging.WARNING)
        self._sent: set[str] = set()

    def emit(self, record: logging.LogRecord) -> None:
        error = record.exc_info[1] if record.exc_info else None
        # One call logs all the exceptions that reach the event loop.
        kind = f"{record.name}:{record.lineno}:{type(error).__name__}"
        if kind in self._sent:
            return
        self._sent.add(kind)
        try:
            text = record.getMessage().partition("\n")[0] if error else record.getMessage()
        except Exception:
            self.handleError(record)
            return
        if error is not None:
            text += f": {traceback.format_exception_only(error)[-1].strip()}"
        send_problem(f"{record.levelname.lower()}: {one_line(text)}", kind=kind)
