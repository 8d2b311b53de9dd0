"""Permanent daemons under a long seeded load: are all bytes right, and does anything grow?

Five users on three nodes get changing sources through caches that evict all the time. Clients, the
tracker and two of the daemons are killed and suspended, and their workers are killed. The third
daemon is sampled between the rounds. The first half of the run warms it up. The load pauses after
each half, and the daemon's idle memory is compared. Its descriptors are counted in the last pause.
Files that it has opened since its start are named, and a further pause shows which stay open.
The tracker is killed only in the first half, so that its growth shows in the second.

The logs and ``samples.jsonl`` are written as the run goes, into a directory that stays.
"""

from __future__ import annotations

import json
import os
import shutil
import sys
import tempfile
import time
from collections import Counter
from contextlib import ExitStack
from pathlib import Path
from typing import TextIO

from benchmarks.cases.soak import descriptors, memory, users
from benchmarks.cases.soak.datasets import MIB
from benchmarks.cases.soak.rounds import ACTIVITIES, FAULT, UNDISTURBED_NODE, Rounds
from benchmarks.cases.soak.samples import Sample, growth_figures, medians_table, take_sample
from benchmarks.cases.soak.site import Site
from benchmarks.tools.report import Figure, Options, Skipped, Spread

MINUTES = 5.0
CACHE_BYTES = 350 * MIB  # about two minutes of downloads, and room for the largest round
PAUSE_S = 6.0  # after each round, so that all processes together take about 0.3 cores
IDLE_S = 70.0  # by then an idle daemon has closed all that it keeps only for a while
ROUNDS_MIN = len(ACTIVITIES) // 2  # each activity once


def measure(options: Options) -> list[Figure]:
    """Raises Fault at the end if any user got a wrong result, or a server logged a traceback."""
    if os.geteuid() != 0:
        raise Skipped("it needs root, to act as several users")
    duration_s = 60 * (options.minutes or (0 if options.quick else MINUTES))
    pause_s = 0.0 if options.quick else PAUSE_S
    idle_s = 0.0 if options.quick else IDLE_S
    logs = Path(tempfile.mkdtemp(prefix="soak-logs-"))
    print(f"logs and samples: {logs}", file=sys.stderr, flush=True)

    with ExitStack() as stack:
        stack.callback(os.umask, os.umask(0o022))
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="soak-")))
        directory.chmod(0o755)
        site = Site(directory.resolve(), logs, options.command, CACHE_BYTES)
        site.start(stack)
        daemon = site.daemons[UNDISTURBED_NODE].process.pid
        at_start = descriptors.count_by_kind(daemon, site.data_ports)
        files_at_start = descriptors.open_files(daemon)

        events = stack.enter_context((logs / "events.log").open("w", buffering=1))
        rounds = Rounds(site, options.seed, events, quick=options.quick)
        lines = stack.enter_context((logs / "samples.jsonl").open("w", buffering=1))
        load = _Load(site, rounds, pause_s, lines)

        load.play_until(duration_s / 2, may_kill_tracker=True)
        warm_mib = memory.when_idle(daemon, idle_s)
        load.play_until(duration_s, may_kill_tracker=False)
        at_end_mib = memory.when_idle(daemon, idle_s)
        idle = descriptors.count_by_kind(daemon, site.data_ports)
        _name_further_files(daemon, files_at_start, idle_s)

    print(medians_table(load.samples), file=sys.stderr)
    print(descriptors.kinds_table(idle, at_start), file=sys.stderr)
    harm = f"{rounds.disturbances} disturbances, {rounds.killed_workers} killed workers"
    print(f"{harm}; {dict(rounds.outcomes)}", file=sys.stderr)
    tracebacks = sum(server.log.read_bytes().count(b"Traceback") for server in site.servers)
    if rounds.outcomes[FAULT] or tracebacks:
        raise users.Fault(f"{rounds.outcomes[FAULT]} faults and {tracebacks} tracebacks in {logs}")
    if options.quick:
        shutil.rmtree(logs)

    cached = Spread.of([rounds.outcomes[users.CACHED]])
    actions = Spread.of([rounds.outcomes.total()])
    served = Figure("soak: actions served from the cache", cached, "", "all actions", actions)
    return [
        memory.idle_figure(at_end_mib, warm_mib),
        descriptors.idle_figure(idle, at_start),
        *growth_figures(load.samples),
        served,
    ]


def _name_further_files(pid: int, at_start: Counter[str], wait_s: float) -> None:
    """Print the files that an idle daemon has open beyond ``at_start``, if there are any."""
    idle = descriptors.open_files(pid)
    if idle <= at_start:
        return

    time.sleep(wait_s)
    later = descriptors.open_files(pid)
    print(descriptors.files_table(at_start, idle, later), file=sys.stderr)


class _Load:
    """Plays rounds, and takes a sample after each. Its clock runs only while it plays."""

    def __init__(self, site: Site, rounds: Rounds, pause_s: float, lines: TextIO) -> None:
        self.samples: list[Sample] = []
        self._site = site
        self._rounds = rounds
        self._pause_s = pause_s
        self._lines = lines
        self._played_s = 0.0

    def play_until(self, end_s: float, *, may_kill_tracker: bool) -> None:
        while self._played_s < end_s or len(self.samples) < ROUNDS_MIN:
            began_s = time.monotonic()
            self._rounds.play(may_kill_tracker=may_kill_tracker)
            time.sleep(self._pause_s)
            self._played_s += time.monotonic() - began_s

            sample = take_sample(self._site, self._played_s)
            self.samples.append(sample)
            self._lines.write(json.dumps({**sample, **self._rounds.outcomes}) + "\n")
