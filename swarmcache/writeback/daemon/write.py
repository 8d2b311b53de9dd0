"""Handles the requests of ``cp``: a write slot, the report of its results, and their replicas.

The client writes by itself, with its user's permissions. The daemon derives the file server from
the directory's descriptor and relays the state machine's grants. The slot ends when the connection
closes, however the client exits.

Only a client that has the file open for writing may offer a replica. A mere reader must not decide
which bytes other users get.

Invariant: the client's file descriptors are closed when its request ends.
"""

from __future__ import annotations

import asyncio
import fcntl
import os
import stat
from collections import defaultdict
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import ExitStack, suppress
from functools import partial
from typing import TypeVar

from msgspec import Struct

from swarmcache.chunks import FileVersion
from swarmcache.engine.daemon.context import Context
from swarmcache.engine.daemon.credentials import ClientFile, Credentials, acting_as
from swarmcache.engine.daemon.local.ipc import LocalConnection
from swarmcache.engine.daemon.local.source_waits import no_response
from swarmcache.engine.daemon.sources.examiner import SourceExaminer
from swarmcache.engine.daemon.transfers.disk_progress import DiskProgress, eviction_progress
from swarmcache.engine.daemon.transfers.files import FileTransfers
from swarmcache.engine.layout.user_tree import User
from swarmcache.engine.logic.node.events import (
    AddReplica,
    AnswerNoSlot,
    AnswerSlot,
    DiskWork,
    RefuseReplica,
    ReplicaDropped,
    ReplicaOffered,
    RequestGone,
    WriterAnswered,
    WriteWanted,
)
from swarmcache.engine.logic.node.fetching import FILE_SERVER_WAIT_S
from swarmcache.engine.logic.node.writes import WRITE_OVERRUN_S
from swarmcache.engine.logic.size_classes import size_class
from swarmcache.engine.wire.local import (
    End,
    NoSlot,
    NoteResults,
    OfferReplica,
    Outdating,
    Slot,
    SlotHeard,
    WriteSlot,
)
from swarmcache.errors import LocalError, NoThread, SourceFailed, SourceUnreadable, SwarmcacheError
from swarmcache.system.clock import now_s
from swarmcache.system.files.disk_calls import SharedFile
from swarmcache.system.files.server_stat import server_stat
from swarmcache.values.ids import Digest
from swarmcache.writeback.daemon.replica_copy import ReplicaCopy, Waits, is_replica

HANG_CHECK_S = 1.0  # how often the reading of a copy is checked for a hang
# The timeout of one read of the copy, which should be on this node. Other requests for the file
# wait meanwhile, and ``get`` allows a disk one minute.
READ_MAX_S = 10.0
EXAMINING = Slot(None, "")  # the keepalive until the directory's file server is known

Result = TypeVar("Result")


class Offer(Struct):
    """A file that a client has written, and a local copy of it whose BLAKE3 is ``digest``."""

    user: User
    version: FileVersion
    file: ClientFile
    copy: ClientFile
    digest: Digest

    @property
    def size_class(self) -> int:
        return size_class(self.version.size_bytes)


class WriteHandler:
    """Handles ``WriteSlot``, ``SlotHeard``, ``NoteResults`` and ``OfferReplica``."""

    def __init__(self, context: Context, transfers: FileTransfers) -> None:
        self._context = context
        self._cache = context.cache
        self._submit = context.submit
        self._transfers = transfers
        self._slots: dict[LocalConnection, int] = {}  # request numbers
        # One for each thread of ``threads.copy``: by uid and size class.
        self._waits: defaultdict[tuple[int, int], Waits] = defaultdict(Waits)

    # --- slots ----------------------------------------------------------------------------------

    def request_slot(self, connection: LocalConnection, request: WriteSlot, fds: list[int]) -> None:
        self._context.spawn(self._request_slot(connection, request.scan, *fds))

    def acknowledge_slot(self, connection: LocalConnection, heard: SlotHeard, _: list[int]) -> None:
        """Pass the client's acknowledgement of a grant to the state machine."""
        if connection in self._slots:
            self._submit(WriterAnswered(self._slots[connection], heard.busy_s))

    async def _request_slot(self, connection: LocalConnection, scan: bool, fd: int) -> None:
        """Find the file server of the client's directory, and request one of its slots."""
        find = self._context.examiner.file_server_of_directory
        # A client that took the silence for a hung daemon would write without a slot.
        waits = self._context.source_waits
        waits.watch(connection, FILE_SERVER_WAIT_S, lambda: NoSlot(str(no_response())), EXAMINING)
        try:
            file_server = await self._context.on_source(
                connection.user.uid, fd, find, fd, connection.credentials
            )
        except SwarmcacheError as error:
            connection.finish(NoSlot(str(error)))
        except Exception as error:
            connection.finish(NoSlot(f"internal error: {error}"))
            raise
        else:
            if connection.is_open:
                self._relay_grants(connection, file_server, scan)
        finally:
            waits.forget(connection)
            connection.close_files([fd])

    def _relay_grants(self, connection: LocalConnection, file_server: str, scan: bool) -> None:
        """Request a slot, and pass each grant and renewal to the client until it disconnects."""
        granted_until_s = 0.0

        def end() -> None:
            self._context.pending.remove(self._slots.pop(connection))
            connection.on_closed.pop(self, None)

        def on_reply(reply: AnswerSlot | AnswerNoSlot) -> None:
            nonlocal granted_until_s
            if isinstance(reply, AnswerNoSlot):
                end()
                connection.finish(NoSlot(reply.reason))
                return
            if reply.until_s is not None:
                granted_until_s = reply.until_s
            connection.send(Slot(reply.until_s, file_server if reply.queued else ""))

        def on_closed() -> None:
            end()
            # If the daemon closed the connection, the client writes on until its grant expires.
            wait_s = 0.0 if connection.client_left else granted_until_s + WRITE_OVERRUN_S - now_s()
            if wait_s > 0:
                self._context.loop.call_later(wait_s, self._submit, RequestGone(number))
            else:
                self._submit(RequestGone(number))

        number = self._slots[connection] = self._context.pending.add(on_reply)
        connection.on_closed[self] = on_closed
        self._submit(WriteWanted(number, file_server, connection.user.name, scan))

    # --- results --------------------------------------------------------------------------------

    async def note_results(
        self, connection: LocalConnection, request: NoteResults, _: list[int]
    ) -> list[Outdating | End]:
        note = self._cache.trees.note_results
        outdating = await self._context.on_all_disks(note, connection.user, request.files)
        return [*outdating, End()]

    async def add_replica(
        self, connection: LocalConnection, request: OfferReplica, fds: list[int]
    ) -> None:
        """Cache a file that the client has written. ``fds``: that file, and its local copy."""
        file, copy = map(connection.share, fds)
        try:
            uid, mount = connection.user.uid, self._context.examiner.mount_of(file.fd)
            version = await _keeping_open(
                partial(self._context.threads.examine.submit, uid, mount),
                partial(self._examine, connection.credentials),
                file,
                copy,
            )
            if version.size_bytes:  # an empty file needs no replica
                await self._offer(Offer(connection.user, version, file, copy, request.digest))
        finally:
            file.release()
            copy.release()

    def _examine(self, client: Credentials, file: SharedFile, copy: SharedFile) -> FileVersion:
        return _written_version(self._context.examiner, client, file.fd, copy.fd)

    async def _offer(self, offer: Offer) -> None:
        """Create the replica if the state machine agrees. Raises LocalError."""
        threads, cache = self._context.threads, self._cache
        version_id, uid = offer.version.version_id, offer.user.uid
        in_copy_thread = partial(threads.copy.run, uid, offer.size_class)
        if await threads.examine.run(uid, None, cache.lookup, offer.version, offer.user):
            if await in_copy_thread(is_replica, cache, version_id, offer.digest):
                return
            # The replica is of earlier content that has the same version id.
            self._submit(ReplicaDropped(version_id))
            await in_copy_thread(cache.drop, version_id)

        failure: asyncio.Future[str] = asyncio.Future()  # the reason, or "" on success

        async def make() -> None:
            reason = "internal error"
            try:
                await self._make(offer)
                reason = ""
            except LocalError as error:
                reason = str(error)
                raise
            finally:
                if not failure.done():
                    failure.set_result(reason)

        def on_reply(reply: AddReplica | RefuseReplica) -> None:
            if isinstance(reply, AddReplica):
                self._transfers.add_replica(version_id, make())
            else:
                failure.set_result(reply.reason)

        number = self._context.pending.add(on_reply)
        try:
            self._submit(ReplicaOffered(number, version_id))
            if reason := await failure:
                raise LocalError(reason)
        finally:
            self._context.pending.remove(number)

    async def _make(self, offer: Offer) -> None:
        """Create the replica, or abandon it if the user's file hangs, since others wait for it."""
        version, user = offer.version, offer.user
        version_id = version.version_id
        chunk_size_bytes = self._context.chunk_size_bytes(version.size_bytes)
        waits = self._waits[user.uid, offer.size_class]
        copy = ReplicaCopy(self._cache, version, chunk_size_bytes, offer.digest, [user], waits)

        def make(file: SharedFile, copied: SharedFile) -> None:
            copy.make(file.fd, copied.fd, offer.file.client)

        submit = partial(self._context.threads.copy.submit, user.uid, offer.size_class)
        making = _keeping_open(submit, make, offer.file, offer.copy)
        try:
            with (
                eviction_progress(self._context, version_id),
                DiskProgress(self._context, version_id, DiskWork.COPYING, lambda: waits.done_bytes),
            ):
                while not (await asyncio.wait([making], timeout=HANG_CHECK_S))[0]:
                    hangs = waits.waited_s() > READ_MAX_S
                    if hangs and await asyncio.to_thread(copy.abandon):
                        raise SourceFailed(f"the copy could not be read for {READ_MAX_S:g} s")
            await making
        finally:
            making.cancel()  # if it is still queued


def _written_version(
    examiner: SourceExaminer, client: Credentials, file_fd: int, copy_fd: int
) -> FileVersion:
    """The version of an offered file. Raises SourceUnreadable, SourceFailed."""
    # O_APPEND proves too little: the writer of an append-only file cannot change its content.
    if fcntl.fcntl(file_fd, fcntl.F_GETFL) & (os.O_ACCMODE | os.O_APPEND) != os.O_RDWR:
        raise SourceUnreadable("the file is not open for reading and writing")
    with suppress(OSError), acting_as(client):  # which ``examine`` reports
        server_stat(file_fd)  # the rename has changed the ctime on the server
    version = examiner.examine(file_fd, client).version
    with acting_as(client):
        found = os.fstat(copy_fd)
    if not stat.S_ISREG(found.st_mode) or found.st_size != version.size_bytes:
        raise SourceUnreadable("the copy is not a regular file of the same size")
    return version


def _keeping_open(
    submit: Callable[[Callable[[], Result]], Future[Result]],
    function: Callable[..., Result],
    *files: SharedFile,
) -> asyncio.Future[Result]:
    """Run ``function(*files)`` through ``submit``, and keep the files open until it has ended.

    Raises NoThread.
    """
    with ExitStack() as stack:
        for file in files:
            file.retain()
            stack.callback(file.release)
        kept = stack.pop_all()

    def call() -> Result:
        with kept:
            return function(*files)

    try:
        future = submit(call)
    except NoThread:
        kept.close()
        raise
    # A cancelled call never runs.
    future.add_done_callback(lambda ended: kept.close() if ended.cancelled() else None)
    return asyncio.wrap_future(future)
