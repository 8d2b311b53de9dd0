"""The driver of ``logic/watch.py`` and ``name_watch.py``: repairs mounts and links.

Mounts can vanish in an outage of the file server, and are then made again. If a cache disk fails
or a cache is removed, the job gets the originals back. So it does where a mount keeps a stale name
alive.

The agent writes each ``WatcherOrder`` to stdin, as a line. ``deliveries.py`` serves the copy tools.

The watcher is outside the job's namespace, so its calls reach the file server.
"""

from __future__ import annotations

import errno
import os
import random
import select
import socket
import time
from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress
from functools import partial
from typing import NoReturn

import msgspec

from swarmcache.engine.client.threads import side_by_side
from swarmcache.run.logic import name_watch, watch
from swarmcache.run.logic.name_watch import Compared, Cover, ParentsExamined, Stamp
from swarmcache.run.logic.protocol import CacheRemoved, Fetch, Link, Mount, WatcherOrder
from swarmcache.run.mounts import namespace
from swarmcache.run.mounts.mounter import Mounter, unmount_emptied
from swarmcache.run.originals import can_write
from swarmcache.run.reports import listed, send_problem
from swarmcache.run.watch.deliveries import Deliveries, Save
from swarmcache.run.watch.journal import Journal
from swarmcache.run.watch.originals import State, compare
from swarmcache.run.workspace import links
from swarmcache.run.writes import paths_open_for_writing
from swarmcache.system.files.stale_names import listed_inodes
from swarmcache.system.linux import O_TMPFILE
from swarmcache.system.logic.time_passed import TimePassed
from swarmcache.system.procfs import unescaped
from swarmcache.values.paths import with_ancestors

# The kernel announces changes to the mount table, but not a mount point that has lost its name.
_LISTING_PERIOD_S = 60.0
_DISK_ERRORS = (errno.EIO, errno.ENXIO, errno.ENODEV, errno.ENOTCONN, errno.EUCLEAN)
_LOSSES = {
    watch.Loss.DISK_FAILED: "the disk of the cache {} has failed",
    watch.Loss.REMOVED: "the copies in {} are gone",
}
_GONE = (FileNotFoundError, NotADirectoryError)
_NO_INODE = -1


class Watcher:
    """The watch of one node. ``listener``: the socket for the copy tools, if it has mounts."""

    def __init__(self, order: Fetch, listener: socket.socket | None, save: Save) -> None:
        self._order = order
        self._watch = watch.Watch(random.Random())
        self._name_watch = name_watch.NameWatch()
        self._covered = _CoveredInodes()
        self._journal = Journal(order.directories)
        self._namespace = namespace.find(order.directories)
        self._writable_disks: set[bytes] = set()

        self._unread = bytearray()
        self._deliveries: Deliveries | None = None
        if self._namespace is not None and listener is not None:
            self._deliveries = Deliveries(
                self._namespace, listener, self._watch, self._handle, save
            )

        self._list_at_s = 0.0
        self._table_changes = select.poll()
        if self._namespace is not None:
            table = os.open(f"/proc/{self._namespace.holder}/mountinfo", os.O_RDONLY)
            self._table_changes.register(table, select.POLLPRI)

    def run(self) -> NoReturn:
        while True:
            self._handle(TimePassed())
            self._handle_names(TimePassed())

            wake_at_s = min(self._watch.wake_at_s(), self._name_watch.wake_at_s())
            self._serve(max(0.0, wake_at_s - time.monotonic()))

    def _serve(self, wait_max_s: float) -> None:
        """Wait for the agent's orders and the copy tools, and handle what has arrived."""
        readers = select.poll()
        for fd in [0, *(self._deliveries.fds if self._deliveries else ())]:
            readers.register(fd, select.POLLIN)

        for fd, _ in readers.poll(wait_max_s * 1000):
            self._handle(watch.Added(self._journal.read_new()))
            if fd == 0:
                self._read_orders()
            elif self._deliveries is not None:
                self._deliveries.serve(fd)
        if self._deliveries is not None:
            self._deliveries.advance()

    def _read_orders(self) -> None:
        *lines, self._unread = (self._unread + os.read(0, 1 << 20)).split(b"\n")
        for line in lines:
            order = msgspec.json.decode(line, type=WatcherOrder)
            if isinstance(order, CacheRemoved):
                self._handle(watch.CacheLost(order.disk, watch.Loss.REMOVED))
            elif self._deliveries is not None:
                self._deliveries.obey(order)

    def _handle(self, event: watch.Event) -> None:
        for effect in self._watch.handle(event, time.monotonic()):
            match effect:
                case watch.Inspect():
                    self._inspect()
                case watch.Remount():
                    self._handle(self._remount(effect.mounts))
                case watch.Uncover():
                    self._uncover(effect.points)
                case watch.Abandon():
                    self._abandon(effect)

    def _handle_names(self, event: name_watch.Event) -> None:
        for effect in self._name_watch.handle(event, time.monotonic()):
            match effect:
                case name_watch.Examine():
                    self._handle_names(_examine_parents(effect.parents))
                case name_watch.Compare():
                    self._handle_names(self._covered.compare(effect.covers))
                case name_watch.Drop():
                    self._drop(effect.points)

    def _inspect(self) -> None:
        """Tell the state machine of new mounts and links, failed disks, and the mount table."""
        self._handle(watch.Added(self._journal.read_new()))

        for disk in filter(self._has_failed, sorted(self._watch.disks)):
            self._handle(watch.CacheLost(disk, watch.Loss.DISK_FAILED))

        is_listing_due = self._table_changes.poll(0) or time.monotonic() >= self._list_at_s
        if self._namespace is not None and is_listing_due:
            self._list_at_s = time.monotonic() + _LISTING_PERIOD_S
            with suppress(OSError):  # the holder was killed
                table = self._namespace.table()
                self._handle(watch.MountsListed({unescaped(mount.point) for mount in table}))

                covers = namespace.covers_in(table)
                self._covered.keep_only(covers)
                self._handle_names(name_watch.CoversListed(covers))

    def _has_failed(self, disk: bytes) -> bool:
        """Probe a disk with a file that has no name. A read could come from the page cache."""
        try:
            os.close(os.open(disk, O_TMPFILE | os.O_WRONLY, 0o600))
        except OSError as error:
            if error.errno == errno.EROFS:  # ext4 turns read-only when its device fails
                return disk in self._writable_disks
            return error.errno in _DISK_ERRORS

        self._writable_disks.add(disk)
        return False

    def _remount(self, mounts: list[Mount]) -> watch.Remounted:
        """Restore the vanished mounts whose originals are unchanged, and report the outcome."""
        groups = compare(mounts)
        restored = self._mount(groups[State.UNCHANGED]) if groups[State.UNCHANGED] else set()
        if restored:
            send_problem(
                "--mount: mounts had vanished, as after an outage of the file server, and are back"
            )

        # A changed file is named at the end of the job.
        lost = [mount.point for mount in groups[State.CHANGED] if mount.is_whole]
        lost += [mount.point for mount in groups[State.UNCHANGED] if mount.point not in restored]
        if lost:
            send_problem(
                f"--mount: using the original of {listed(lost)}: its mount has vanished, and it has"
                " changed or cannot be mounted again",
                kind="vanished",
            )
        return watch.Remounted(restored, {mount.point for mount in groups[State.CHANGED]})

    def _mount(self, mounts: list[Mount]) -> set[bytes]:
        """Mount again what the job has not opened for writing meanwhile. Returns those points."""
        assert self._namespace is not None, "a mount without a namespace"
        written = {parent for path in paths_open_for_writing() for parent in with_ancestors(path)}
        idle = [mount for mount in mounts if mount.point not in written]
        try:
            outcome = Mounter(self._namespace, (), is_written=lambda _: False).mount(idle)
        except OSError:
            return set()
        return {mount.point for mount in outcome.mounted}

    def _uncover(self, points: list[bytes]) -> None:
        assert self._namespace is not None, "a mount without a namespace"
        try:
            self._namespace.unmount(points)
        except OSError as error:
            send_problem(f"--mount: cannot unmount {listed(points)} for a write: {error.strerror}")

    def _drop(self, points: list[bytes]) -> None:
        """Unmount stale names, so that all processes of the node look them up again."""
        assert self._namespace is not None, "a mount without a namespace"
        try:
            self._namespace.unmount(points)
        except OSError as error:
            send_problem(
                f"--mount: cannot unmount {listed(points)}: {error.strerror}; all processes of"
                " this node miss that another node has moved or replaced it",
                kind="stale name",
            )
            return

        unreported = sorted(set(points) - self._watch.dropped)
        self._handle(watch.Dropped(points))
        if unreported:
            send_problem(
                f"--mount: using the original of {listed(unreported)} from now on: another node"
                " has changed its directory, and on Lustre a mount hides that from the whole node",
                kind="dropped",
            )

    def _abandon(self, effect: watch.Abandon) -> None:
        """Give the job the originals in place of its copies in a lost cache."""
        inputs = self._order.options.inputs
        result = "the job uses the originals from now on"

        try:
            self._unmount(effect)
            returning = [link for link in effect.links if self._returns(link, effect.cause)]
            for link in returning:
                self._point_at_original(link, ends_in_link=effect.protects_originals)

            if returning:
                result += ", also for writing"
            if lost := [
                inputs[link.index].option for link in effect.links if link not in returning
            ]:
                result += f", except for {', '.join(lost)}, whose original it could change"
        except OSError as error:
            result = f"the job cannot be given the originals: {error.strerror}"
        else:
            if effect.cause is watch.Loss.REMOVED:  # the agent has reported it
                return

        cache = os.fsdecode(os.path.dirname(effect.disk))
        loss = _LOSSES[effect.cause].format(cache)
        send_problem(f"{loss}; {result}", kind=effect.cause.name)

    def _returns(self, link: Link, cause: watch.Loss) -> bool:
        given = self._order.options.inputs[link.index]
        is_taken_for_copy = cause is watch.Loss.DISK_FAILED and given.promises_copy
        is_endangered = is_taken_for_copy and can_write(given.path)
        return watch.returns_to_original(given, cause, is_endangered=is_endangered)

    def _unmount(self, effect: watch.Abandon) -> None:
        if self._namespace is None:
            return

        mounts = effect.mounts[::-1]
        if effect.protects_originals:
            self._namespace.call_inside(partial(unmount_emptied, mounts))
        else:
            self._namespace.unmount([mount.point for mount in mounts])

    def _point_at_original(self, link: Link, *, ends_in_link: bool) -> None:
        inputs = self._order.options.inputs
        targets = {index: kept.copy for index, kept in self._watch.links.items()}
        targets[link.index] = inputs[link.index].path
        for directory in self._order.directories:
            links.point_at_copy(directory, inputs, targets, link.index, ends_in_link=ends_in_link)


def _examine_parents(parents: Iterable[bytes]) -> ParentsExamined:
    """Get the stamp of each directory.

    The calls need not overlap: the kernel usually has the answers, and no job waits for them.
    """
    stamps: dict[bytes, Stamp] = {}
    for parent in parents:
        try:
            status = os.stat(parent or b"/")
            stamps[parent] = (status.st_ino, status.st_mtime_ns, status.st_ctime_ns)
        except _GONE:
            stamps[parent] = (_NO_INODE, 0, 0)
        except OSError:
            continue
    return ParentsExamined(stamps)


class _CoveredInodes:
    """The inode below each mount. It is looked up once, since the mount keeps it in place."""

    def __init__(self) -> None:
        self._inodes: dict[Cover, int] = {}

    def keep_only(self, covers: Iterable[Cover]) -> None:
        """Forget the other mounts, whose ids the kernel uses again."""
        self._inodes = {cover: self._inodes[cover] for cover in covers if cover in self._inodes}

    def compare(self, covers: Mapping[bytes, Collection[Cover]]) -> Compared:
        """Find the covers whose parents list another inode for their names."""
        stale: dict[bytes, list[Cover]] = {}
        denied: list[bytes] = []

        def compare_in(parent: bytes) -> None:
            try:
                stale[parent] = self._stale_in(parent, covers[parent])
            except _GONE:
                stale[parent] = list(covers[parent])
            except PermissionError:
                denied.append(parent)
            except OSError:
                return  # the next round tries again

        side_by_side(compare_in, covers)
        return Compared(stale, denied)

    def _stale_in(self, parent: bytes, covers: Collection[Cover]) -> list[Cover]:
        listed = listed_inodes(parent or b"/")
        return [cover for cover in covers if listed.get(cover.name) != self._inode_of(cover)]

    def _inode_of(self, cover: Cover) -> int:
        if cover not in self._inodes:
            try:
                self._inodes[cover] = os.lstat(cover.point).st_ino
            except _GONE:
                return _NO_INODE
        return self._inodes[cover]
