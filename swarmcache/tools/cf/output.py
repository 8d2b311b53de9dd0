"""The output of ``cf``. Scripts search for CacheManager's wording, so the texts must not change.

Every cache hit imports this module, so keep its imports light (see
``engine/client/local_socket.py``).
"""

from __future__ import annotations

import sys

from swarmcache.errors import ReasonCode
from swarmcache.system.console import print_stderr

TYPE_CHECKING = False  # avoids importing typing
if TYPE_CHECKING:
    from swarmcache.engine.client.answers import Answer, Progress


def log_not_connected(reason: str) -> None:
    """Report an unreachable daemon as CacheManager reported an unreachable server."""
    print_stderr(f"ERROR: {reason}")
    print_stderr("ERROR: cannot connect to server")


def print_result(line: bytes) -> None:
    """Write a line to stdout and flush it. Raises OSError."""
    if sys.stdout is None:
        raise OSError(0, "stdout is closed")
    sys.stdout.buffer.write(line + b"\n")
    sys.stdout.buffer.flush()


class TransferLog:
    """Logs the stages of one file's transfer as they happen."""

    def __init__(self, shown: str) -> None:
        self._shown = shown
        self._started = False
        self._joined = False  # another request had begun the transfer
        self._waited = False

    def update(self, progress: Progress) -> None:
        if not self._started:
            self._started, self._joined = True, progress.joined
            if progress.joined:
                print_stderr("LOG: file transfer in progress. wait")
            else:
                print_stderr(f"LOG: start copying {self._shown}")
        if progress.waiting_for_slot and not self._waited:
            self._waited = True
            print_stderr("LOG: no copy slot available. waiting")

    def end(self, answer: Answer) -> None:
        if answer.cached and (answer.hit or self._joined):
            print_stderr("LOG: using existing file")
        elif answer.cached:
            # CacheManager printed the source host here. A swarm has many sources.
            peers = "" if answer.from_file_server_bytes else "peers:"
            copied_bytes = answer.from_peers_bytes + answer.from_file_server_bytes
            print_stderr(f"LOG: copied {peers if copied_bytes else ''}{self._shown}")
        elif not answer.usable:
            print_stderr(f"ERROR: cannot read '{self._shown}': {answer.reason}")
        elif answer.reason_code == ReasonCode.NO_DAEMON:
            log_not_connected(answer.reason)
        else:
            print_stderr(f"LOG: {answer.reason}")
            print_stderr("LOG: no local cache available")
