"""A seeded job that writes at each step of a ``cp -r``, and the rules that the copy must keep.

Time is virtual, so a seed repeats. With the Python of any release from 0.8.0 on,
``python -P tests/support/writeback/running_job.py FIRST END`` prints what it does with these seeds.
"""

import itertools
import json
import os
import random
import shutil
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import patch

from swarmcache.engine.client.daemon_client import BaseClient
from swarmcache.values.locations import COPY_PREFIX
from swarmcache.writeback import copy, source_changes
from swarmcache.writeback.session import Run

DATA = bytes(source_changes.MARKER_MAX_BYTES + 1)
STEP_S = 0.25
TERMINATED = 143


def content_of(path):
    """The bytes of a file or link, a dict for a directory, or None."""
    if path.is_symlink():
        return os.readlink(bytes(path))
    if path.is_dir():
        return {each.name: content_of(each) for each in path.iterdir()}
    return path.read_bytes() if path.exists() else None


class Job:
    """A job that logs, saves a checkpoint, writes markers, and removes its oldest checkpoint.

    ``saved``: the content of each finished checkpoint. ``logged``: the log's length before it.
    ``marked``: that length before its markers.
    """

    def __init__(self, top, chance, stack):
        self.top = top
        self.now_s = 1e9
        self.saved = {}
        self.logged = {}
        self.marked = {}
        self.begun = []
        self.saves_max = 1000
        self._chance = chance
        self._stack = stack
        self._save = chance.choice([self._save_directory, self._save_directory, self._save_file])
        self._renames_directory = chance.random() < 0.3
        self._renames_files = chance.random() < 0.4
        self._has_state = chance.random() < 0.3
        self._write_latest = chance.choice([self._replace, self._write, self._link])
        self._kept = chance.choice([1, 2, 3, 1000])
        self._row = b"row\n" * chance.choice([1, 2000])
        self._steps = self._work()

    def advance(self, count):
        for _ in range(count):
            self.now_s += STEP_S
            next(self._steps, None)

    def _work(self):
        for number in itertools.count(8):  # the names get longer
            if len(self.begun) >= self.saves_max:
                return
            self._write(self.top / "rows.csv", self._row, "ab")
            yield

            name = yield from self._save(number)
            self.saved[name] = content_of(self.top / name)
            yield

            self._write(self.top / "rows.csv", self._row, "ab")
            self.marked[name] = (self.top / "rows.csv").stat().st_size
            if self._has_state:
                self._replace(self.top / "state.cpt", DATA + name.encode())
            self._write_latest(self.top / "latest", name.encode())
            self._write(self.top / f"DONE-{number}", name.encode())
            yield

            if len(self.begun) > self._kept:
                old = self.top / self.begun[-self._kept - 1]
                (shutil.rmtree if old.is_dir() else os.unlink)(old)
            yield from range(self._chance.choice([1, 6]))

    def _begin(self, name):
        self.begun.append(name)
        self.logged[name] = (self.top / "rows.csv").stat().st_size
        return name

    def _save_file(self, number):
        name = self._begin(f"checkpoints/epoch={number}.ckpt")
        (self.top / "checkpoints").mkdir(exist_ok=True)
        yield from self._write_slowly(self.top / name, self._chance.choice([0, 2, 30]))
        return name

    def _save_directory(self, number):
        name = self._begin(f"step-{number}")
        directory = self.top / (f"tmp-{name}" if self._renames_directory else name)
        directory.mkdir()
        yield

        for shard in range(self._chance.randint(1, 3)):
            yield from self._write_slowly(directory / f"{shard}.pt", self._chance.randint(0, 1))
            yield
        self._write(directory / "state.json", name.encode())
        directory.replace(self.top / name)
        return name

    def _write_slowly(self, path, pauses):
        written = path.with_suffix(".tmp") if self._renames_files else path
        self._write(written, DATA)
        for _ in range(pauses):
            yield
            self._write(written, DATA, "ab")
        written.replace(path)

    def _write(self, path, content, mode="wb"):
        with path.open(mode) as file:
            file.write(content)
        self._stamp(path)

    def _replace(self, path, content):
        self._write(self.top / "new", content)
        (self.top / "new").replace(path)

    def _link(self, path, content):
        path.unlink(missing_ok=True)
        os.symlink(content, path)
        self._stamp(path)

    def _stamp(self, path):
        """Set the virtual time, and keep the inode so that no later file gets its number."""
        os.utime(path, (self.now_s, self.now_s), follow_symlinks=False)
        self._stack.callback(os.close, os.open(path, os.O_PATH | os.O_NOFOLLOW))


class Sync:
    """One copy beside a job.

    A signal or the timeout may cut it short: at any step, or when it first reads a file that the
    job has written after the start. By then, what was finished at the start must have arrived.
    """

    def __init__(self, top, seed, stack, name, update):
        self._chance = chance = random.Random(seed)
        self._source, self._target = top / "local" / name, top / "server" / name
        self._source.mkdir(parents=True)
        self._target.parent.mkdir()
        if chance.random() < 0.6:
            self._target.mkdir()

        self._job = job = Job(self._source, chance, stack)
        steps = chance.randint(8, 45)
        if update:
            self._sync_earlier(steps)
        else:
            job.advance(steps)
        job.saves_max = len(job.begun) + chance.choice([0, 1, 2, 1000])
        self._at_start = set(self._source.rglob("*"))
        self._finished = [name for name in job.saved if (self._source / name).exists()]
        self._under_way = {
            name: content_of(self._source / name) for name in job.begun if name not in job.saved
        }

        self._cut = chance.choice([None, None, self._terminate, self._time_out])
        self._cut_step = chance.choice([None, None, chance.randint(1, 15)])
        self._steps = itertools.count(1)
        self._pace = chance.choice([1, 2, 4])
        self._is_cut = False
        self._outcomes = []
        self._paused = None  # the saves that were unchanged when the copy first published
        self._run = Run(BaseClient(b"/nonexistent/daemon.sock"), None, register=False)
        self._run.update = update

    def _sync_earlier(self, steps):
        """Advance the job, and leave the destination as a sync between two saves would."""
        job = self._job
        while not (self._target / "latest").exists():
            job.advance(1)
            if job.marked:
                shutil.copytree(self._source, self._target, symlinks=True, dirs_exist_ok=True)
        job.advance(steps - 8)

    def copy(self):
        """Run the copy, and return its exit code."""
        job = self._job
        clock = SimpleNamespace(time=lambda: job.now_s, sleep=lambda _: job.advance(4))
        sources, target = [bytes(self._source) + b"/."], bytes(self._target)
        with (
            patch("swarmcache.system.side_by_side.CALLS_MAX", 1),
            patch.object(source_changes, "time", clock),
            patch.object(copy, "Run", lambda *_, **__: self._run),
            patch.multiple(os, fsync=int, fdatasync=int, rename=self._rename),
        ):
            try:
                self._outcomes += copy.copy_files(
                    None, sources, target, recursive=True, on_progress=self._step
                )
            except SystemExit:
                return TERMINATED
        return 4 if any(outcome.error for outcome in self._outcomes) else 0

    def _rename(self, staged, path):
        if self._paused is None and COPY_PREFIX not in os.fsdecode(path):
            saves = self._under_way.items()
            self._paused = [name for name, then in saves if content_of(self._source / name) == then]
        os.replace(staged, path)

    def _step(self, progress):
        source = Path(os.fsdecode(progress.source))
        is_due = next(self._steps) == self._cut_step or source not in self._at_start
        if self._cut and is_due:
            self._is_cut = True
            self._cut()
        self._job.advance(self._chance.randint(0, self._pace))

    def _terminate(self):
        raise SystemExit  # as the command's handler of SIGTERM does

    def _time_out(self):
        self._run.end_s = 0.0

    def broken_rules(self, code):
        yield from self._check_finished_work(code)
        yield from self._check_order(code)
        yield from self._check_checkpoints(code)
        if list(self._target.parent.rglob(f"{COPY_PREFIX}*")):
            yield "temporary files remain"

    def _has_arrived(self, name):
        return content_of(self._target / name) == self._job.saved[name]

    def _is_reported(self, name):
        path = self._target / name
        reports = (each for each in self._outcomes if each.error or each.notes)
        return any(path.is_relative_to(os.fsdecode(each.destination)) for each in reports)

    def _check_finished_work(self, code):
        if self._is_cut and self._cut_step:
            return

        for name in self._finished:
            if self._has_arrived(name):
                continue
            if (self._source / name).exists():
                yield f"finished work is missing: {name}"
            elif code != TERMINATED and not self._is_reported(name):
                yield f"a removal is not reported: {name}"

        if self._finished and not any(map(self._has_arrived, self._job.saved)):
            if not (code or (self._target / "state.cpt").exists()):
                yield "success without any checkpoint"
        elif code and not (self._is_cut or self._under_way):
            yield "finished work ends in an error"

    def _check_order(self, code):
        markers = [self._target / "latest", self._target / "state.cpt", *self._target.glob("DONE*")]
        names = {path.name: content_of(path) for path in markers}
        names = {marker: name.lstrip(b"\0").decode() for marker, name in names.items() if name}
        if "latest" in names and not self._has_arrived(names["latest"]):
            yield f"ahead of its checkpoint: latest, {names['latest']}"

        needed = {marker: self._job.marked[name] for marker, name in names.items()}
        has_failed_file = code == 4 and self._is_cut and self._cut_step
        if not has_failed_file:  # which withholds all logs, but not the older directories
            arrived = filter(self._has_arrived, self._job.saved)
            needed |= {name: self._job.logged[name] for name in arrived}

        logged = len(content_of(self._target / "rows.csv") or b"")
        for entry, size_bytes in needed.items():
            if logged < size_bytes:
                yield f"ahead of its log: {entry}"

    def _check_checkpoints(self, code):
        for name in self._job.begun:
            content = content_of(self._target / name)
            # No copy can know that a save goes on which has paused since the start.
            has_paused = name in (self._paused or [])
            if content not in (None, self._job.saved.get(name)) and not has_paused:
                yield f"a checkpoint is not whole: {name}"

            is_expected = name in self._under_way and self._source / name in self._at_start
            if (
                is_expected
                and content is None
                and code != TERMINATED
                and not self._is_reported(name)
            ):
                yield f"a withheld checkpoint is not reported: {name}"


def sync_beside_job(top, seed, name="out", *, update=False):
    """Return the exit code of a seed's copy, and the rules that it has broken.

    ``name``: that of the run, at the source and at the destination. ``update``: the copy has
    ``--update``, and follows an earlier one.
    """
    with ExitStack() as stack:
        sync = Sync(top, seed, stack, name, update)
        code = sync.copy()
        return code, list(sync.broken_rules(code))


if __name__ == "__main__":
    for each_seed in range(*map(int, sys.argv[1:])):
        with tempfile.TemporaryDirectory() as scratch:
            print(json.dumps([each_seed, *sync_beside_job(Path(scratch), each_seed)]))
