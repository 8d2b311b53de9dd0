"""Carries out the daemon's tasks for one directory, each in a thread.

At a job's process limit, the session's thread runs a task itself. Between the operations of that
task it takes the daemon's messages, which renew the leases and expect an answer.

Not imported for a hit with ``--max-stale``, which has no tasks.
"""

from __future__ import annotations

import os
import threading
from collections import Counter
from collections.abc import Callable
from contextlib import closing, suppress
from typing import NamedTuple

from swarmcache.directories.client.packs import PackReading
from swarmcache.directories.client.trees import Tree, Work
from swarmcache.engine.client.answers import Answer, NewCopy, Progress
from swarmcache.engine.client.files.exchanges import Exchanges
from swarmcache.engine.client.local_socket import Connections, reason_of
from swarmcache.engine.client.slot import HeldSlot
from swarmcache.engine.client.workers import Workers
from swarmcache.engine.wire.directories import (
    EntryUnreadable,
    GetFiles,
    Message,
    ReadPack,
    Reply,
    Scan,
    Task,
)
from swarmcache.engine.wire.snapshot import PACKS_IN_FLIGHT, Entry, decode_segment
from swarmcache.errors import LeaseExpired, SourceChanged, SwarmcacheError
from swarmcache.system.clock import now_s
from swarmcache.system.service.buffers import Mapping
from swarmcache.system.service.worker_count import worker_count
from swarmcache.system.workers.pool import Gate, file_workers

POLL_S = 0.25  # how soon a scan that waits for a slot notices the end of its request
FILES_IN_TASKS_MAX = 2048  # of all threads; with longer tasks, most would be idle at the end

Send = Callable[[Message, bytes | memoryview], None]


class Agent:
    """Scans a directory, reads its packs and gets its large files, as the daemon asks.

    ``steps`` counts its operations, from which the daemon sees that it makes progress.
    ``new_elsewhere``: the new copies of large files outside the directory, to which its links lead.
    ``listen`` handles the daemon's messages that have arrived; with True it waits for one.
    """

    def __init__(
        self,
        connections: Connections,
        tree: Tree,
        send: Send,
        listen: Callable[[bool], None],
        threads: int,
    ) -> None:
        self.steps = 0
        self.new_elsewhere: list[Answer] = []
        self.large_progress = LargeProgress()
        self._connections = connections
        self._tree = tree
        self._send = send
        self._listen = listen
        self._session_thread = threading.get_ident()
        self._unstarted: list[tuple[Scan | ReadPack | GetFiles, bytes]] = []
        self._threads = max(threads, worker_count(), 1)
        self._workers = Workers(self._threads)
        self._wide_workers: Workers | None = None  # for the packs that have further threads
        self._working: set[int] = set()  # the running tasks that may use file workers
        self._changed = threading.Condition()
        self._leases: dict[int, float] = {}  # the deadline of each ``ReadPack``
        # By segment: the packs whose lease ended early. The next lease continues them.
        self._unfinished: dict[bytes, PackReading] = {}
        self._exchanges: set[Exchanges] = set()  # of the running ``GetFiles``
        self._inbox: memoryview | None = None
        self._closed = False

    def use_inbox(self, fd: int, size_bytes: int) -> None:
        """Read packs into the daemon's shared memory, if it can be mapped. Takes over ``fd``."""
        with suppress(OSError, ValueError):
            self._inbox = Mapping.shared(fd, size_bytes).view()

    def begin(self, task: Scan | ReadPack | GetFiles, payload: bytes) -> None:
        """Start a task in a new thread, or else leave it to ``run_unstarted``."""
        if isinstance(task, ReadPack):
            with self._changed:
                self._leases[task.task] = task.until_s
        try:
            threading.Thread(target=self._run, args=(task, payload), daemon=True).start()
        except RuntimeError:
            self._unstarted.append((task, payload))

    def run_unstarted(self, kind: type[Task] = Task) -> None:
        """In the session's thread, run the tasks of a kind that have got no thread."""
        while found := next((each for each in self._unstarted if isinstance(each[0], kind)), None):
            self._unstarted.remove(found)
            self._run(*found)

    def renew(self, leases: dict[int, float | None]) -> None:
        """Set the deadlines of the pack reads, by task. None ends a task's lease."""
        with self._changed:
            for task, until_s in leases.items():
                if until_s is None:
                    self._leases.pop(task, None)
                elif task in self._leases:
                    self._leases[task] = until_s
            self._changed.notify_all()

    def detach(self) -> None:
        """Let the downloads of large files continue after ``close``."""
        for exchanges in list(self._exchanges):
            exchanges.in_flight.detach()

    def close(self) -> None:
        """Make all tasks end before their next operation."""
        with self._changed:
            self._closed = True
            self._leases.clear()
            self._changed.notify_all()

        self._workers.close()
        if self._wide_workers is not None:
            self._wide_workers.close()
        if self._working:  # the daemon is about to give their slots to others
            file_workers().interrupt()

    def _run(self, task: Scan | ReadPack | GetFiles, payload: bytes) -> None:
        """Carry out a task, and send the daemon its result or error."""
        reply = Reply(task.task)
        result: bytes | memoryview = b""
        if not isinstance(task, GetFiles):
            self._working.add(task.task)
        try:
            if isinstance(task, Scan):
                result = self._scan(task)
            elif isinstance(task, ReadPack):
                place = self._place_for(task)
                pack = self._read_pack(task.task, payload, place, self._workers_for(task))
                reply.in_inbox = place is not None
                result = b"" if reply.in_inbox else pack
            else:
                self._get_files(decode_segment(payload), reply)
        except Exception as error:
            known = isinstance(error, SwarmcacheError | RuntimeError)
            text = str(error) if known else f"internal error: {error!r}"
            reply.error = reason_of(error) if isinstance(error, OSError) else text
            if isinstance(error, SwarmcacheError):
                reply.reason_code = error.reason_code
            reply.changed = isinstance(error, SourceChanged)
            reply.unreadable = isinstance(error, EntryUnreadable)

        self._working.discard(task.task)
        with suppress(OSError):  # the session has ended
            self._send(reply, result)

    def _is_in_session_thread(self) -> bool:
        return threading.get_ident() == self._session_thread

    def _workers_for(self, task: ReadPack) -> Workers:
        further_threads = min(task.further_threads, self._tree.further_threads_max)
        with self._changed:
            if not further_threads or self._closed:
                return self._workers

            self._wide_workers = self._wide_workers or Workers(self._threads + further_threads)
            return self._wide_workers

    def _work(self, gate: Gate, workers: Workers) -> Work:
        """The means of the current task.

        The session's thread must not wait for other threads, since it would stop listening.
        """
        workers = Workers(0) if self._is_in_session_thread() else workers
        return Work(workers, gate, self._step, self._require_open)

    def _require_open(self) -> None:
        if self._is_in_session_thread():
            self._listen(False)
        if self._closed:
            raise LeaseExpired("the request has ended")

    def _step(self) -> None:
        self._require_open()
        self.steps += 1

    def _place_for(self, task: ReadPack) -> memoryview | None:
        """The inbox from the place of a task on; None if its pack must be sent."""
        if self._inbox is None or task.inbox_offset is None:
            return None
        return self._inbox[task.inbox_offset :]

    def _scan(self, task: Scan) -> bytes:
        """Scan the source, each operation only while the slot is valid. Returns the snapshot."""
        no_slot = "" if task.use_slot else "no tracker"
        with closing(HeldSlot(self._connections, self._tree.fd, no_slot, scan=True)) as slot:
            slot.begin()

            def gate() -> float:
                self._step()
                while not (slot.is_valid() or slot.wait(self._step, now_s() + POLL_S)):
                    self._require_open()
                return slot.valid_until_s

            return self._tree.scan(task, self._work(gate, self._workers))

    def _read_pack(
        self, task: int, segment: bytes, place: memoryview | None, workers: Workers
    ) -> memoryview:
        """Read the pack of an encoded segment, pausing whenever its deadline has passed."""

        def gate() -> float:
            while now_s() >= (until_s := self._leases.get(task, 0.0)):
                with self._changed:
                    if task not in self._leases:
                        raise LeaseExpired("the lease ended before the pack was read")
                    if self._is_in_session_thread():
                        self._listen(True)
                    elif now_s() >= self._leases[task]:
                        self._changed.wait()
            return until_s

        with self._changed:
            pack = self._unfinished.pop(segment, None)
        if pack is None:
            pack = PackReading(decode_segment(segment), place)
        else:
            pack.move_to(place)

        per_task = self._files_per_task(len(pack.unread))
        try:
            return self._tree.read_pack(pack, per_task, self._work(gate, workers))
        except LeaseExpired:
            pack.move_to(None)  # the reply frees its place
            with self._changed:
                self._unfinished[segment] = pack
                if len(self._unfinished) > PACKS_IN_FLIGHT:  # the oldest has come from a peer
                    del self._unfinished[next(iter(self._unfinished))]
            raise
        finally:
            self.renew({task: None})

    def _files_per_task(self, files: int) -> int:
        """Divide a pack so that all those in flight make two tasks for each thread."""
        tasks = max(2 * self._threads // max(len(self._leases), 1), 1)
        share = max(-(-files // tasks), 1)
        return min(share, FILES_IN_TASKS_MAX // self._threads)

    def _get_files(self, entries: list[Entry], reply: Reply) -> None:
        """Cache large files, counting bytes in ``reply``. Raises SourceChanged, SourceFailed."""
        paths = list(map(self._tree.name_of, entries))

        def on_progress(progress: Progress) -> None:
            self._require_open()
            self.large_progress.note(entries[progress.index].name, progress)
            if self._is_in_session_thread():  # the file may be waiting for the slot of a pack
                self.run_unstarted(ReadPack)

        trees = dict.fromkeys(paths, self._tree.path)
        exchanges = Exchanges(self._connections, paths, None, on_progress, trees)
        exchanges.use_full_batches()
        self._exchanges.add(exchanges)
        try:
            for entry, path, answer in zip(entries, paths, exchanges.run(), strict=True):
                if not answer.cached:
                    exchanges.in_flight.detach()
                    kind = self._tree.cause_of_failure(entry, path)
                    reason = f"{os.fsdecode(entry.name)!r} in it: {answer.reason}"
                    raise kind(reason, reason_code=answer.reason_code)
                reply.from_peers_bytes += answer.from_peers_bytes
                reply.from_file_server_bytes += answer.from_file_server_bytes
                self.large_progress.note_done(entry.name)
                if isinstance(answer, NewCopy) and entry.source:
                    self.new_elsewhere.append(answer)
        finally:
            self._exchanges.remove(exchanges)
            exchanges.close()


class _Counts(NamedTuple):
    """What a file has last reported. Its ``Progress`` cannot be kept, because that changes."""

    from_peers_bytes: int = 0
    from_file_server_bytes: int = 0
    recovered_bytes: int = 0
    peers: int = 0


class LargeProgress:
    """The progress of the large files of one directory, which are known by name. Thread-safe.

    Each is a request of its own. The sums are corrected whenever a file reports, so reading them
    visits no finished file.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._last: dict[bytes, _Counts] = {}
        self._from_peers_bytes = self._from_file_server_bytes = self._recovered_bytes = 0
        self._files_by_peers: Counter[int] = Counter()
        # The files that wait for the cache disk: its work so far, and the text that describes it.
        self._disk_work: dict[bytes, tuple[int, str]] = {}
        self._done: set[bytes] = set()

    def note(self, name: bytes, progress: Progress) -> None:
        """Count a file's report in place of its previous one."""
        new = _Counts(
            progress.from_peers_bytes,
            progress.from_file_server_bytes,
            progress.recovered_bytes,
            progress.peers,
        )
        with self._lock:
            if name in self._last:
                self._count(self._last[name], sign=-1)
            self._count(new, sign=1)
            self._last[name] = new

            if progress.disk_work_done:
                self._disk_work[name] = (progress.disk_work_done, progress.waiting_for)
            else:
                self._disk_work.pop(name, None)

    def _count(self, counts: _Counts, sign: int) -> None:
        self._from_peers_bytes += sign * counts.from_peers_bytes
        self._from_file_server_bytes += sign * counts.from_file_server_bytes
        self._recovered_bytes += sign * counts.recovered_bytes
        self._files_by_peers[counts.peers] += sign

    def note_done(self, name: bytes) -> None:
        """Count a file as complete. A further attempt of the request does not count it again."""
        with self._lock:
            self._done.add(name)

    def add_to(self, total: Progress) -> int:
        """Add the sums to a directory's progress, and return how many files are complete."""
        with self._lock:
            total.from_peers_bytes += self._from_peers_bytes
            total.from_file_server_bytes += self._from_file_server_bytes
            total.recovered_bytes += self._recovered_bytes

            peers = [count for count, files in self._files_by_peers.items() if files]
            total.peers = max([total.peers, *peers])

            for done, waiting_for in self._disk_work.values():
                total.disk_work_done += done
                total.waiting_for = total.waiting_for or waiting_for
            return len(self._done)
