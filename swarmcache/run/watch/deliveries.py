"""Serves the copy tools of a node (``engine/wire/deliveries.py``), and the releases of other nodes.

It runs in the watcher, which is outside the job's namespace and so sees the originals.
``logic/deliveries.py`` decides, and ``undelivered.py`` and ``attributes.py`` do what takes long.
"""

from __future__ import annotations

import os
import socket
import stat
import time
from collections.abc import Callable, Collection
from contextlib import suppress
from dataclasses import dataclass, field

import msgspec

from swarmcache.engine.client.calls.threads import side_by_side
from swarmcache.engine.wire.deliveries import Call, Write
from swarmcache.run.logic import protocol as messages
from swarmcache.run.logic import watch
from swarmcache.run.logic.deliveries import Original, Refusal, Verdict, judge
from swarmcache.run.logic.release_rounds import ROUND_MAX_S
from swarmcache.run.mounts.namespace import Namespace
from swarmcache.run.reports import parts_of, send, send_problem
from swarmcache.run.watch.attributes import HiddenAttributes
from swarmcache.run.watch.originals import current_status
from swarmcache.run.watch.undelivered import Refused, Save, SavedNames, save_results
from swarmcache.system.job_mounts import add_released
from swarmcache.values.paths import with_ancestors

# A wish may wait for one round to end, and then for its own.
_GRANT_MAX_S = 2 * ROUND_MAX_S + 5.0


@dataclass
class _Caller:
    """A tool that waits. ``until_s``: when it goes on without the other nodes."""

    connection: socket.socket
    received: bytearray = field(default_factory=bytearray)
    call: Call = field(default_factory=Call)
    refused: list[Refused] = field(default_factory=list)
    until_s: float = 0.0


class Deliveries:
    """Call ``serve`` when one of ``fds`` is readable, and ``advance`` every few seconds.

    ``notify`` gives an event to ``state``.
    """

    def __init__(
        self,
        namespace: Namespace,
        listener: socket.socket,
        state: watch.Watch,
        notify: Callable[[watch.Event], None],
        save: Save,
    ) -> None:
        self._namespace = namespace
        self._listener = listener
        self._state = state
        self._notify = notify
        self._save = save
        self._alone = False  # no other node can be reached
        self._kept: set[bytes] = set()
        self._copies: dict[bytes, bytes] = {}  # by released point
        self._saved_names = SavedNames()
        self._sending: dict[int, _Caller] = {}  # by descriptor
        self._waiting: dict[str, _Caller] = {}  # by the key of their wish
        self._companions: set[int] = set()

    @property
    def fds(self) -> list[int]:
        return [self._listener.fileno(), *self._sending]

    def serve(self, fd: int) -> None:
        if fd == self._listener.fileno():
            connection, _ = self._listener.accept()
            self._sending[connection.fileno()] = _Caller(connection)
            return

        caller = self._sending[fd]
        data = b""
        with suppress(OSError):  # the tool was killed
            data = caller.connection.recv(1 << 20)
        caller.received += data
        if not data:
            self._sending.pop(fd).connection.close()
        elif data.endswith(b"\n"):
            self._on_call(self._sending.pop(fd))

    def obey(self, order: messages.Release | messages.Granted | messages.CutOff) -> None:
        match order:
            case messages.Release():
                self._release(order.points, order.kept)
                send(messages.Released(order.round))
            case messages.Granted():
                self._let_begin(order.keys)
            case messages.CutOff():
                self._alone = True
                self._let_begin(list(self._waiting))

    def advance(self) -> None:
        now_s = time.monotonic()
        if overdue := [key for key, caller in self._waiting.items() if caller.until_s < now_s]:
            send_problem("--mount: other nodes may miss a result that the job has copied back")
            self._let_begin(overdue)
        self._companions -= {pid for pid in self._companions if os.waitpid(pid, os.WNOHANG)[0]}

    def _on_call(self, caller: _Caller) -> None:
        call = caller.call = msgspec.json.decode(caller.received, type=Call)
        newly_kept = set(call.kept) - self._kept
        self._kept |= newly_kept

        points = []
        writes = [write for write in call.writes if write.destination not in self._state.released]
        for write, verdict in zip(writes, side_by_side(self._judge, writes), strict=True):
            if isinstance(verdict, Refusal):
                caller.refused.append(Refused(write, verdict, self._saved_names.of(write)))
            elif verdict is Verdict.RELEASE:
                points.append(write.destination)

        self._release(points, newly_kept)

        if self._alone or not (points or newly_kept):
            self._accompany(caller)
            return
        wish = messages.Wish(os.urandom(8).hex(), points, sorted(newly_kept))
        caller.until_s = time.monotonic() + _GRANT_MAX_S
        self._waiting[wish.key] = caller
        for part in parts_of(msgspec.msgpack.encode(wish)):
            send(messages.ReleaseWanted(part))

    def _judge(self, write: Write) -> Verdict | Refusal:
        path = write.destination
        is_kept = not self._kept.isdisjoint(with_ancestors(path))
        return judge(write.manner, self._state.mounts.get(path), _examine(path), is_kept=is_kept)

    def _release(self, points: Collection[bytes], kept: Collection[bytes]) -> None:
        self._kept.update(kept)
        if new := [point for point in points if point not in self._state.released]:
            with suppress(OSError):  # only the closing reports need it
                add_released(self._namespace.directory, new)
            mounts = self._state.mounts
            self._copies |= {point: mounts[point].copy for point in new if point in mounts}
            self._notify(watch.Released(new))

    def _let_begin(self, keys: Collection[str]) -> None:
        for key in keys:
            if caller := self._waiting.pop(key, None):
                self._accompany(caller)

    def _accompany(self, caller: _Caller) -> None:
        """Leave the rest of a call to a *companion* process, since it may take long.

        The companion outlives the watcher, because the job may end as soon as the tool has.
        """
        send(messages.Accompanying())
        with caller.connection:
            try:
                companion = os.fork()
            except OSError:  # at the limit on processes
                self._see_through(caller)
                return
            if companion:
                self._companions.add(companion)
                return

            try:
                self._listener.close()
                self._see_through(caller)
            except Exception as error:
                send_problem(f"--mount: cannot look after a copy to a mounted path: {error!r}")
            finally:
                os._exit(0)

    def _see_through(self, caller: _Caller) -> None:
        """Save what is refused, let the tool run, and then set what it could not."""
        inside = b"/proc/%d/root" % self._namespace.holder
        save_results(caller.refused, inside, self._save)
        attributes = HiddenAttributes(caller.call, self._copies, inside)
        with suppress(OSError):  # the tool was killed
            caller.connection.sendall(b"\n")
            if attributes:
                caller.connection.recv(1)
        attributes.restore()


def _examine(path: bytes) -> Original:
    """The original at a destination. What cannot be examined counts as missing."""
    directory = next(filter(os.path.isdir, with_ancestors(os.path.dirname(path))), b"/")
    is_replaceable = os.access(directory, os.W_OK)
    try:
        status = current_status(path)
    except OSError:
        return Original(exists=False, is_writable=False, is_replaceable=is_replaceable)

    state = (status.st_size, status.st_mtime_ns) if stat.S_ISREG(status.st_mode) else None
    return Original(True, os.access(path, os.W_OK), is_replaceable, state, status.st_nlink)
