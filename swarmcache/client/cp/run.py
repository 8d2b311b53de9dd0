"""What the copies of one ``cp`` share: a deadline, a slot, and the reports to the caller."""

from __future__ import annotations

import math
import os
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from functools import cache

from swarmcache.base.clock import now_s
from swarmcache.client.connection.local_socket import reason_of
from swarmcache.client.connection.slot import Slot
from swarmcache.client.cp.modes import Modes
from swarmcache.client.cp.writeback import Writeback, writeback_for
from swarmcache.client.daemon_client import Client
from swarmcache.errors import (
    CopyFailed,
)


@dataclass(slots=True)
class CopyOutcome:
    """The result for one source. The texts are for the user, and usually empty.

    ``error``: why it was not copied; ``destination`` is then unchanged. ``unsupervised``: why it
    was copied without a slot. ``not_registered``: why it did not become a replica. ``notes``: other
    remarks. ``errno``: that of the system call which has caused ``error``, if one has.
    """

    source: bytes
    destination: bytes
    size_bytes: int = 0
    error: str = ""
    unsupervised: str = ""
    not_registered: str = ""
    notes: list[str] = field(default_factory=list)
    errno: int | None = None

    def note(self, note: str) -> None:
        if note not in self.notes:
            self.notes.append(note)

    def record(self, error: Exception) -> None:
        self.error = str(error)
        self.errno = error.__cause__.errno if isinstance(error.__cause__, OSError) else None


@dataclass(slots=True)
class CopyProgress:
    """The progress of one file.

    ``index``: its position among the sources. ``waiting_for``: the file server whose slots are all
    taken, if any.
    """

    index: int
    source: bytes
    size_bytes: int
    done_bytes: int
    waiting_for: str = ""


def _show_nothing(_: CopyProgress) -> None:
    pass


class Run:
    """The state that consecutive copies share.

    ``end_s``: their deadline. ``fault``: why the daemon is no longer contacted, so that a hung
    daemon costs one timeout in all. ``cleaned``: the directories already cleared of abandoned
    temporary files. ``register``: the copies become replicas. ``abandoned``: gives the remaining
    outcomes if the work in progress is stuck, for a reason. The caller's thread calls it.
    """

    def __init__(
        self, client: Client, sources: list[bytes], timeout_s: float | None, *, register: bool
    ) -> None:
        self.client = client
        self.unfinished = deque(sources)
        self.register = register
        self.abandoned: Callable[[str], list[CopyOutcome]] | None = None
        self.on_progress: Callable[[CopyProgress], None] = _show_nothing
        self.timeout_s = math.inf if timeout_s is None else timeout_s
        self.end_s = now_s() + self.timeout_s
        self.fault = ""
        self.cleaned: set[tuple[int, int]] = set()
        self.modes = Modes()
        self.writeback_for: Callable[[int], Writeback] = cache(writeback_for)  # one per device
        self._slots = ExitStack()
        self._slot: Slot | None = None
        self._device = 0

    def slot(self, directory_fd: int) -> Slot:
        """Return a slot of the directory's file server. Raises CopyFailed.

        Small files share a slot while its turn lasts, so that a thousand of them do not queue a
        thousand times.
        """
        device = os.fstat(directory_fd).st_dev
        if self._slot is None or self._slot.reason or self._device != device:
            self.close()
            with copy_errors("ask for a slot"):
                kept_fd = os.dup(directory_fd)
            self._slots.callback(os.close, kept_fd)
            self._slot = Slot(self.client.connections, kept_fd, self.fault)
            self._slots.callback(self._slot.close)
            self._slot.begin()
            self._device = device
        return self._slot

    def close(self) -> None:
        """Release the slot, if there is one, and all else that the run has open."""
        self._slot = None
        self._slots.close()
        self.modes.close()


@contextmanager
def copy_errors(doing: str) -> Iterator[None]:
    """Turn the block's errors into CopyFailed."""
    try:
        yield
    except (OSError, ValueError) as error:
        raise CopyFailed(f"cannot {doing}: {reason_of(error)}") from error
