"""Serves the copy tools of a node (``engine/wire/deliveries.py``), and the releases of other nodes.

It runs in the watcher, which is outside the job's namespace and so sees the originals.
``logic/deliveries.py`` decides.
"""

from __future__ import annotations

import filecmp
import os
import socket
import stat
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from itertools import compress
from typing import NamedTuple

import msgspec
from msgspec import Struct, field

from swarmcache.engine.client.threads import side_by_side
from swarmcache.engine.wire.deliveries import Call, Manner, Write
from swarmcache.run.logic import protocol as messages
from swarmcache.run.logic import watch
from swarmcache.run.logic.deliveries import Original, Refusal, WriteFate, judge
from swarmcache.run.logic.protocol import Undelivered
from swarmcache.run.logic.release_rounds import ROUND_MAX_S
from swarmcache.run.mounts.namespace import Namespace
from swarmcache.run.reports import parts_of, send, send_problem
from swarmcache.run.watch.originals import current_status
from swarmcache.run.workspace.added_files import BY_PATH, AddedFile
from swarmcache.system.files.attributes import ACL_NAME, read_acl
from swarmcache.system.job_mounts import add_released
from swarmcache.values.paths import with_ancestors

# A wish may wait for one round to end, and then for its own.
_GRANT_MAX_S = 2 * ROUND_MAX_S + 5.0
_ACL_NAMES = (ACL_NAME, "system.posix_acl_default")
Save = Callable[[list[AddedFile]], None]


class _Refused(NamedTuple):
    """A write that cannot be delivered. ``saved_as``: its path among the saved files."""

    write: Write
    cause: Refusal
    saved_as: bytes


class _SavedNames:
    """Names the saved files. A result replaces an earlier one only if it has the same source.

    Results from other sources may be meant for a directory that the job has failed to create.
    """

    def __init__(self) -> None:
        self._first_names: dict[bytes, bytes] = {}  # of the sources, by destination
        self._numbers: dict[bytes, dict[bytes, int]] = {}  # by saved path, and then by source

    def of(self, write: Write) -> bytes:
        name = os.path.basename(write.source)
        is_like_first = self._first_names.setdefault(write.destination, name) == name
        path = BY_PATH + write.destination + (b"" if is_like_first else b"~" + name)

        numbers = self._numbers.setdefault(path, {})
        number = numbers.setdefault(write.source, len(numbers) + 1)
        return path if number == 1 else path + b".~%d~" % number


def _save_results(refused: Sequence[_Refused], inside: bytes, save: Save) -> None:
    """Save the sources that are results, and fail the job if there is one.

    The tool's script may remove them next. ``inside``: the root directory that the job sees.
    """
    are_results = side_by_side(lambda each: _is_result(each.write, inside), refused)
    files = [
        AddedFile(write.source, "--mount", cause, write.destination, saved_as)
        for write, cause, saved_as in compress(refused, are_results)
    ]
    if files:
        send(Undelivered())
        save(files)


def _is_result(write: Write, inside: bytes) -> bool:
    """Whether a source differs both from what the job sees at its destination and from what is
    there. An input that the job has merely carried to its scratch space and back is no result.
    """
    source = inside + write.source
    if not (os.path.islink(source) or os.path.isfile(source)):  # a pipe cannot be read twice
        return False
    return not any(_is_same(source, top + write.destination) for top in (inside, b""))


def _is_same(source: bytes, destination: bytes) -> bool:
    with suppress(OSError):
        if os.path.islink(source):
            return os.readlink(source) == os.readlink(destination)
        return filecmp.cmp(source, destination, shallow=False)
    return False


class _Caller(Struct):
    """A tool that waits. ``until_s``: when it goes on without the other nodes."""

    connection: socket.socket
    received: bytearray = field(default_factory=bytearray)
    call: Call = field(default_factory=Call)
    refused: list[_Refused] = field(default_factory=list)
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
        self._saved_names = _SavedNames()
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
        writes = list(filter(self._is_hindered, call.writes))
        for write, verdict in zip(writes, side_by_side(self._judge, writes), strict=True):
            if isinstance(verdict, Refusal):
                caller.refused.append(_Refused(write, verdict, self._saved_names.of(write)))
            elif verdict is WriteFate.RELEASE:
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

    def _is_hindered(self, write: Write) -> bool:
        """A released file is writable, but the other mounts still keep its directory in place."""
        is_released = write.destination in self._state.released
        return not is_released or write.manner is Manner.WITH_DIRECTORY

    def _judge(self, write: Write) -> WriteFate | Refusal:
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
            self._notify(watch.AboutToWrite(new))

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
        _save_results(caller.refused, inside, self._save)
        attributes = _HiddenAttributes(caller.call, self._copies, inside)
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


class _Before(NamedTuple):
    """An original before a tool has run. ``shown_mode``: the one that the job has seen."""

    path: bytes
    group: int
    mode: int = 0
    shown_mode: int = 0
    acls: tuple[tuple[str, bytes], ...] = ()


class _HiddenAttributes:
    """The attributes of one call's destinations that the job could not see or set.

    In its user namespace, a job can give a file only its primary group, and no ACL. And a mounted
    copy may have fewer rights than its original, which ``cp -a`` to the scratch space and back
    passes on. It is false if there are none.
    """

    def __init__(self, call: Call, copies: Mapping[bytes, bytes], inside: bytes) -> None:
        """Call it before the tool runs. ``inside``: the root directory that the job sees.

        ``copies``: what the job has seen at each released point.
        """
        paths = [*call.hiding, *(it.destination for it in call.writes if it.destination in copies)]
        kept = side_by_side(lambda path: _hidden_of(path, copies.get(path, path)), paths)
        taken = side_by_side(lambda pair: _group_of(inside + pair[0], pair[1]), call.taking_groups)
        self._originals = list({each.path: each for each in (*taken, *kept) if each}.values())

    def __bool__(self) -> bool:
        return bool(self._originals)

    def restore(self) -> None:
        side_by_side(_restore, self._originals)


def _group_of(source: bytes, destination: bytes) -> _Before | None:
    with suppress(OSError):
        if (group := os.lstat(source).st_gid) in (os.getegid(), *os.getgroups()):
            return _Before(destination, group)
    return None


def _hidden_of(path: bytes, shown: bytes) -> _Before | None:
    with suppress(OSError):
        status = os.lstat(path)
        mode, shown_mode = stat.S_IMODE(status.st_mode), stat.S_IMODE(os.lstat(shown).st_mode)
        acls = () if stat.S_ISLNK(status.st_mode) else _acls_of(path)
        if status.st_gid != os.getegid() or shown_mode != mode or acls:
            return _Before(path, status.st_gid, mode, shown_mode, acls)
    return None


def _acls_of(path: bytes) -> tuple[tuple[str, bytes], ...]:
    """Raises OSError."""
    return tuple((name, acl) for name in _ACL_NAMES if (acl := read_acl(path, name)) is not None)


def _restore(before: _Before) -> None:
    """The group comes first, so that the primary group never has the original's rights."""
    with suppress(OSError):
        status = os.lstat(before.path)
        # Only root's job can choose another group than its primary one.
        is_chosen = os.geteuid() == 0 and status.st_gid != os.getegid()
        if status.st_gid != before.group and not is_chosen:
            os.chown(before.path, -1, before.group, follow_symlinks=False)

        if stat.S_ISLNK(status.st_mode) or stat.S_IMODE(status.st_mode) != before.shown_mode:
            return  # the job has chosen a mode
        if before.acls:  # they include the mode, whose group bits are only their mask
            for name, acl in set(before.acls).difference(_acls_of(before.path)):
                os.setxattr(before.path, name, acl)
        elif before.shown_mode != before.mode:
            os.chmod(before.path, before.mode)
