"""The observer's loop, which notes the files that a job opens, for the closing report.

``agent/children.py`` forks it. ``Copies`` counts the opens in the cache, and ``Originals``
those on file servers. The ``Sampler`` finds open files in /proc, the ``Scout`` finds directories of
file servers to watch, and the ``Surveyor`` measures what was opened there. ``Bypass`` notes opens
of mounted files that have missed the mounts.

It sends ``Observing`` once its watches are set, and reads late copies as ``Cached`` from stdin.
After ``Stop`` it sends its result as ``Observed``.
"""

from __future__ import annotations

import os
import select
import socket
import time
from collections.abc import Callable, Sequence

from swarmcache.run.inotify import Inotify, heads_of
from swarmcache.run.logic import observations
from swarmcache.run.logic.observer_limits import Pace
from swarmcache.run.logic.protocol import (
    Cached,
    Fetch,
    Observe,
    Observed,
    Observing,
    Stop,
    decode_report,
    encode,
)
from swarmcache.run.mounts import namespace
from swarmcache.run.observer.bypass import Bypass
from swarmcache.run.observer.copies import Copies
from swarmcache.run.observer.originals import Originals
from swarmcache.run.observer.own_reads import FetchedFiles, is_swarmcache
from swarmcache.run.observer.sampling import Program, Sampler
from swarmcache.run.observer.scout import Scout
from swarmcache.run.observer.surveyor import Surveyor
from swarmcache.run.reports import parts_of, send
from swarmcache.system.service.process_setup import trim_heap

# How long the command waits for the scout's first guesses, and the result for the last tasks.
_GUESSING_MAX_S, _FINISHING_MAX_S = 0.2, 0.5


class Observer:
    """The observer of one node. ``caches``: the cache directories, or the user's in them."""

    def __init__(
        self,
        swarm: str,
        order: Fetch,
        request: Observe,
        copies: Sequence[Cached],
        caches: Sequence[bytes],
    ) -> None:
        self._order, self._request, self._caches = order, request, caches
        explores = socket.gethostname() in request.explorers
        # The trial forks, so it comes before the threads.
        self._can_mount = bool(namespace.find(order.directories)) or not namespace.obstacle()
        self._sampler = Sampler(swarm)
        self._inotify = Inotify()
        self._copies = Copies(order, self._inotify)
        mounts = self._copies.add(copies)
        self._inotify.take_events()  # those of its own listings

        self._scout = Scout(self._inotify, explores=explores)
        self._surveyor = Surveyor(self._scout, order.options.working_directory, explores=explores)
        self._originals = Originals(self._scout, self._surveyor, self._copies.mount_points)
        self._bypass = Bypass(self._inotify, self._scout, order.directories)
        self._bypass.add(mounts)
        self._received = b""

    def run(self) -> None:
        request, options = self._request, self._order.options
        if not is_swarmcache(request.command):
            environ = {"PATH": os.fsdecode(request.search_path)}
            self._scout.follow_program(Program(request.command, options.working_directory, environ))
        self._scout.wait(_GUESSING_MAX_S, for_guesses=True)
        self._take_events()  # the scout's own, with which the job's would be merged
        send(Observing())
        trim_heap()

        self._follow_job()

        self._take_events()
        end_s = time.monotonic() + _FINISHING_MAX_S
        self._scout.wait(_FINISHING_MAX_S, for_guesses=False)
        self._surveyor.wait(end_s - time.monotonic())
        for part in parts_of(observations.encode(self._result())):
            send(Observed(part))

    def _follow_job(self) -> None:
        """Collect events and samples until the job ends, as often as ``Pace`` allows."""
        pace = Pace(time.monotonic())
        while self._read_late_copies(pace.pause_s(time.monotonic())):
            now_s = time.monotonic()
            if pace.may_take_events(now_s):
                pace.note_events(_cpu_time_s(self._take_events))
            if pace.may_sample(now_s):
                pace.note_sample(_cpu_time_s(self._sample), now_s)
            if pace.take_tidying(now_s):
                self._copies.unwatch_finished()

    def _read_late_copies(self, wait_max_s: float) -> bool:
        """Wait for input, and watch the copies that it announces. False once the job has ended."""
        lines: list[bytes] = []
        if select.select([0], [], [], max(0.0, wait_max_s))[0]:
            data = os.read(0, 1 << 16) or b"\n" + encode(Stop())
            *lines, self._received = (self._received + data).split(b"\n")

        reports = map(decode_report, lines)
        late = (report for report in reports if isinstance(report, Cached))
        if mounts := self._copies.add(late):
            self._take_events()  # until now, the job and the daemon had to open these originals
            self._bypass.add(mounts)
        return encode(Stop()).rstrip() not in lines

    def _take_events(self) -> None:
        events = self._inotify.take_events()
        heads = heads_of(events)
        self._copies.note_events(events, heads)
        self._originals.note_events(events, heads)
        self._bypass.note_events(events, heads)

    def _sample(self) -> None:
        for found in self._sampler.sample(time.monotonic()):
            if isinstance(found, Program):
                self._scout.follow_program(found)
            else:
                self._originals.note_sample(found)

    def _result(self) -> observations.Observation:
        fetched = FetchedFiles(self._caches)
        return observations.Observation(
            uses=self._copies.uses(),
            reads=self._originals.result(fetched, self._sampler.read_max_bytes),
            input_paths=self._copies.input_paths,
            can_mount=self._can_mount,
            bypasses_mounts=self._bypass.is_seen and not self._copies.has_opened_mount(),
        )


def _cpu_time_s(work: Callable[[], None]) -> float:
    began_s = time.thread_time()
    work()
    return time.thread_time() - began_s
