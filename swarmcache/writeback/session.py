"""What the copies of one ``cp`` share: a deadline, a slot, and the reports to the caller."""

from __future__ import annotations

import itertools
import math
import os
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import cache

from msgspec import Struct

from swarmcache.engine.client.daemon_client import BaseClient
from swarmcache.engine.client.local_socket import reason_of
from swarmcache.engine.client.slot import HeldSlot
from swarmcache.engine.client.threads import POLL_S, check_cancelled
from swarmcache.errors import CopyFailed
from swarmcache.system.clock import now_s
from swarmcache.system.linux import O_PATH
from swarmcache.system.side_by_side import disregard_wait
from swarmcache.writeback.dirty_pages import SharedWindow, Writeback, writeback_for
from swarmcache.writeback.modes import Modes
from swarmcache.writeback.temp_files import LIST, NewFiles


class CopyOutcome(Struct):
    """The result for one source. The texts are for the user, and usually empty.

    ``error``: why it was not copied; ``destination`` is then unchanged. ``unsupervised``: why it
    was copied without a slot. ``not_registered``: why it did not become a replica. ``notes``: other
    remarks. ``errno``: that of the system call which has caused ``error``, if one has.

    A file that ``--update`` has skipped has no ``error`` either.
    """

    source: bytes
    destination: bytes
    size_bytes: int = 0
    error: str = ""
    unsupervised: str = ""
    not_registered: str = ""
    notes: list[str] = []
    errno: int | None = None

    def note(self, note: str) -> None:
        if note not in self.notes:
            self.notes.append(note)

    def record(self, error: Exception) -> None:
        self.error = str(error)
        self.errno = error.__cause__.errno if isinstance(error.__cause__, OSError) else None


class CopyProgress(Struct):
    """The progress of one file.

    ``index``: its position among the sources. ``waiting_for``: the file server whose slots are all
    taken, if any.
    """

    index: int
    source: bytes
    size_bytes: int
    done_bytes: int
    waiting_for: str = ""


class Run:
    """The state that the copies of one call share, in any of its threads.

    ``end_s``: their deadline. ``fault``: why the daemon is no longer contacted, so that a hung
    daemon costs one timeout in all. ``register``: the copies may become replicas.
    ``update``: files whose destination is up to date are skipped.
    ``abandoned(reason)``: returns the remaining outcomes if the work in progress hangs. The
    caller's thread calls it. ``queueing``: held by the one copy that waits for the slot and reports
    so.
    """

    def __init__(
        self, client: BaseClient, timeout_s: float | None, *, register: bool, update: bool = False
    ) -> None:
        self.client = client
        self.register = register
        self.update = update
        self.abandoned: Callable[[str], list[CopyOutcome]] = lambda _: []
        self.on_progress: Callable[[CopyProgress], None] = lambda _: None
        self.timeout_s = math.inf if timeout_s is None else timeout_s
        self.end_s = now_s() + self.timeout_s
        self.fault = ""
        self.file_numbers = itertools.count()  # for the progress of a tree
        self.modes = Modes()
        self.writeback_for: Callable[[int], Writeback] = cache(writeback_for)  # one per device
        self.window = SharedWindow()
        self.queueing = threading.Lock()

        self._showing = threading.Lock()
        self._devices: dict[bytes, int] = {}  # by directory
        self._new_files: dict[bytes, NewFiles] = {}  # by directory
        self._first_names: dict[bytes, str] = {}  # of the temporary files, by directory

        self._slot_lock = threading.RLock()
        self._slot_unused = threading.Condition(self._slot_lock)
        self._slots = ExitStack()
        self._slot: HeldSlot | None = None
        self._slot_users = 0
        self._device = 0

    def show(self, progress: CopyProgress) -> None:
        """Report progress to the caller, which takes one report at a time."""
        with self._showing:
            self.on_progress(progress)

    def timeout_error(self, detail: str = "") -> CopyFailed:
        return CopyFailed(f"not done within {self.timeout_s:g} s{detail}")

    def is_first_in(self, directory: bytes, temporary_name: str) -> bool:
        """Whether a temporary file is this run's first in its directory."""
        return self._first_names.setdefault(directory, temporary_name) == temporary_name

    def device_of(self, directory: bytes) -> int:
        """The device of a destination directory. Raises CopyFailed."""
        if directory not in self._devices:
            with copy_errors("use the destination"):
                self._devices[directory] = os.stat(directory).st_dev
        return self._devices[directory]

    def new_files(self, directory: bytes) -> NewFiles:
        """This run's ``NewFiles`` for a directory. Raises CopyFailed."""
        if directory not in self._new_files:
            self._new_files.setdefault(directory, NewFiles(self.device_of(directory)))
        return self._new_files[directory]

    @contextmanager
    def slot(self, directory: bytes) -> Iterator[HeldSlot]:
        """Use a slot of the directory's file server during the block. Raises CopyFailed.

        Consecutive small files use the same slot for a limited time, so that a thousand of them do
        not queue a thousand times. A run has one slot at most, so a copy to another device waits.
        """
        device = self.device_of(directory)
        with self._slot_lock:
            while self._slot_users and self._device != device:
                check_cancelled()
                self._slot_unused.wait(POLL_S)

            slot = self._slot
            if slot is None or slot.reason or self._device != device:
                with _waiting_for_daemon():
                    slot = self._ask_for_slot(directory)
                self._device = device
            self._slot_users += 1

        try:
            yield slot
        finally:
            with self._slot_lock:
                self._slot_users -= 1
                if not self._slot_users:
                    self._slot_unused.notify_all()

    def wait_for(self, slot: HeldSlot, progress: CopyProgress) -> None:
        """Block until the slot allows the next operation. Raises CopyFailed at the deadline."""
        check_cancelled()
        if now_s() >= self.end_s or not slot.is_valid():
            with _waiting_for_daemon(), self.queueing:
                self._queue_for(slot, progress)
        if slot.silent:
            self.fault = slot.reason

    def _queue_for(self, slot: HeldSlot, progress: CopyProgress) -> None:
        def show() -> None:
            progress.waiting_for = slot.file_server or "the file server"
            self.show(progress)

        check_cancelled()
        while not slot.wait(show, min(self.end_s, now_s() + POLL_S)):
            check_cancelled()
            if now_s() < self.end_s:
                continue
            server = progress.waiting_for
            others = f": all slots of {server} are taken" if server else ""
            raise self.timeout_error(others)
        progress.waiting_for = ""

    def _ask_for_slot(self, directory: bytes) -> HeldSlot:
        if self._slot is not None and self._slot.silent:
            self.fault = self._slot.reason
        self._close_slot()

        with copy_errors("ask for a slot"):
            directory_fd = os.open(directory, LIST | O_PATH)  # needs no round trip
        self._slots.callback(os.close, directory_fd)

        self._slot = HeldSlot(self.client.connections, directory_fd, self.fault)
        self._slots.callback(self._slot.close)
        self._slot.begin()
        return self._slot

    def release_slot(self) -> None:
        """Release the slot, unless a copy is using it."""
        with self._slot_lock:
            if not self._slot_users:
                self._close_slot()

    def _close_slot(self) -> None:
        self._slot = None
        self._slots.close()

    def close(self) -> None:
        """Release the slot and all else that the run has open. No copy may be running."""
        self._close_slot()
        self.modes.close()


@contextmanager
def _waiting_for_daemon() -> Iterator[None]:
    """Wrap a wait that says nothing about the speed of the file server."""
    began_s = time.perf_counter()
    yield
    disregard_wait(time.perf_counter() - began_s)


@contextmanager
def copy_errors(doing: str) -> Iterator[None]:
    """Turn the block's errors into CopyFailed."""
    try:
        yield
    except (OSError, ValueError) as error:
        raise CopyFailed(f"cannot {doing}: {reason_of(error)}") from error
