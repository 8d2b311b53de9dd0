"""The six invariants of a directory's copy, under random edits, requests, jobs and kills.

``tests/support/directories/directory_model.py`` states them. A run with one fixed seed is the
default. ``INVARIANTS_S=600`` runs fresh seeds for that long, and ``INVARIANTS_SEED`` repeats one of
them.
"""

import os
import random
import shutil
import subprocess
import time
from collections import Counter
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import NamedTuple

import pytest
from hypothesis import HealthCheck, Phase, seed, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, rule, run_state_machine_as_test

from swarmcache import Client
from swarmcache.engine.client import cache_client
from swarmcache.engine.wire.local import Rm
from swarmcache.store.room.space import UNCOUNTED_MAX_BYTES
from tests.support import job_processes as jobs
from tests.support.directories import directory_model as model
from tests.support.directories.directory_model import ADDED, Model, Use, name_in_layer
from tests.support.directories.edited_tree import (
    ARCHIVE,
    DIRECTORIES,
    KINDS,
    LINK_TEXTS,
    SLOTS,
    VENV,
    EditedTree,
    join,
    look,
)
from tests.support.job_processes import Job
from tests.support.local_daemons import LocalDaemons

LONG_S = float(os.environ.get("INVARIANTS_S", "0"))
SEED = int(os.environ.get("INVARIANTS_SEED", "1"))
RUN = settings(
    max_examples=10,
    stateful_step_count=10,
    database=None,
    deadline=None,
    phases=[Phase.generate],  # races do not repeat reliably enough to be shrunk
    suppress_health_check=list(HealthCheck),
    report_multiple_bugs=False,
)
UID = 54321
ROOM_MIB = 20  # only ``evict`` fills it
LIST_PATHS = 1000  # so many paths are cached like a directory
STALE_S = 3600.0
READER_PAUSE_S = 0.001 if LONG_S else 0.01

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(LONG_S + 600),
]


class Request(NamedTuple):
    how: str  # "get", "list", "env" or "extract"
    names: tuple[str, ...]
    stale: bool = False


names = st.sampled_from([f"{directory}/{slot}" for directory in DIRECTORIES for slot in SLOTS])
directories = st.sampled_from([*DIRECTORIES[:3], *DIRECTORIES[:3], VENV, "base/lib"])
puts = st.tuples(st.just("put"), names, st.sampled_from(KINDS), st.sampled_from(LINK_TEXTS))
renames = st.tuples(st.just("rename"), names, names)
edits = st.lists(st.one_of(puts, renames, puts.map(tuple), st.just(("pack",))), max_size=5)
of_directories = st.builds(Request, st.just("get"), st.tuples(directories), st.booleans())
of_files = st.builds(Request, st.just("get"), st.lists(names, min_size=1, max_size=3).map(tuple))
of_lists = st.builds(
    Request, st.just("list"), st.lists(names, min_size=3, max_size=8).map(tuple), st.booleans()
)
of_environment = st.builds(Request, st.just("env"), st.just((VENV,)), st.booleans())
of_archive = st.just(Request("extract", (ARCHIVE,)))
of_trees = st.one_of(of_directories, of_environment, of_archive)
requests = st.sampled_from(
    [*[of_directories] * 10, *[of_files] * 5, *[of_environment, of_archive] * 2, of_lists]
).flatmap(lambda each: each)


class Site:
    """What all examples share: a tracker, and a directory that stands for a file server."""

    def __init__(self, path, daemons, uid):
        self.path, self.daemons, self.uid = path, daemons, uid
        self.server = path / "server"
        self.counts = Counter()
        self.story = []  # of the current example
        self.padding = [self.server / "padding" / str(number) for number in range(LIST_PATHS)]
        self.padding[0].parent.mkdir(parents=True)
        for file in self.padding:
            file.touch()
        self.settings = (
            f'[file_servers.nfs]\npaths = ["{self.server}"]\nslots_max = 64\n'
            "[cache]\nmin_free = 0\nmin_age = 0\n"
            f"max_usage = {UNCOUNTED_MAX_BYTES + (ROOM_MIB << 20)}\n"
        )
        daemons.start_tracker(self.settings)


class Node(RuleBasedStateMachine):
    """A daemon with an empty cache, a new source, and the jobs of one user."""

    def __init__(self, site):
        super().__init__()
        site.counts["examples"] += 1
        site.story.clear()
        self.tell = lambda *words: site.story.append(" ".join(map(str, words)))
        self.site, self.name = site, str(site.counts["examples"])
        self.source = EditedTree(site.server / self.name)
        self.daemon = site.daemons.start_daemon(self.name, site.settings)
        self.jobs = [self._job() for _ in range(3)]
        self.reader = self._job()
        self.uses = []
        self.printed = []  # the directories that requests have returned
        self.asked = 0  # requests since the last eviction
        self.entries = {}  # of the copy, after the last step
        self.failed = False
        probe = self.source.path / VENV / "pyvenv.cfg"
        ((copy, reason),) = self.reader.call(jobs.request, "get", [probe], None)
        assert copy, reason
        self.model = Model(self.source, copy.removesuffix(f"/{VENV}/pyvenv.cfg"))

    def _job(self):
        return Job(self.daemon.socket, self.site.uid)

    def teardown(self):
        with ExitStack() as stack:
            stack.callback(shutil.rmtree, self.daemon.cache_dir, ignore_errors=True)
            stack.callback(self.daemon.kill)
            for end in [use.end for use in self.uses] + [j.kill for j in (*self.jobs, self.reader)]:
                end()
            if not self.failed:
                self._check_owners()

    def _remove(self, path):
        """As ``swarmcache rm`` by the daemon's user."""
        with Client(self.daemon.socket) as client:
            list(cache_client.ask(client.connections, Rm([bytes(path)])))

    def _check_owners(self):
        self.daemon.wait_until_idle()
        self._remove(self.site.server)
        model.check_nothing_is_stored(self.model.copy, "rm")
        self.daemon.run("forget", "--unused-for", "0", "/")
        model.check_nothing_is_stored(self.daemon.cache_dir, "rm and forget")

    # --- steps ----------------------------------------------------------------------------------

    @contextmanager
    def _step(self, changes=(), *, read=True):
        """Edit the source, and check what a reader and the running jobs see meanwhile."""
        self.failed = True
        self.site.counts["steps"] += 1
        for method, *arguments in changes:
            getattr(self.source, method)(*arguments)
            self.tell(f"tick {self.source.tick}:", method, *map(repr, arguments))
        lasting = self.model.lasting(self.entries)
        uses = list(self.uses)
        relied_on = [path for use in uses for path in self.model.relied_on(use)]
        watch = (jobs.read_throughout, [self.model.copy], lasting + relied_on, READER_PAUSE_S)
        if read:  # an open file is a use, so the reader would hide a wrong eviction
            self.reader.start(*watch)
        yield
        if not read:
            self.reader.start(*watch)
        reads = self.reader.interrupt()
        for use in uses:
            self.model.check_use(use, reads)
        self.model.check_reads(reads, set(lasting) if read else ())
        self.entries = self.reader.call(jobs.read, self.model.copy)
        self.model.lasting(self.entries)
        self.failed = False

    def _start(self, job, request):
        paths = [self.source.path / name for name in request.names]
        self.asked += 1
        self.tell(f"job {self.jobs.index(job)}:", request)
        if request.how == "list":
            paths += self.site.padding
        job.start(jobs.request, request.how, paths, STALE_S if request.stale else None)

    def _check(self, request, answers, *, alone=True, killed=False):
        """Returns the path of the first answer, if it is cached."""
        exact = not request.stale
        for name, (path, reason) in zip(request.names, answers, strict=False):
            if self.source.at(name).content is not None and not killed:
                self.site.counts["answers" if path else f"fallback: {reason}"] += 1
            if path is None:
                continue
            entries = self.jobs[0].call(jobs.read, path, request.how == "env")
            if request.how == "extract":
                self.model.check_extraction(path, entries)
            elif request.how == "env":
                cached = os.path.realpath(f"{path}/bin/python").startswith(self.model.copy)
                self.model.check_layer(path, entries, exact=exact, with_base=cached or not killed)
            else:
                single = alone and len(request.names) == 1 and entries[""].content == "directory"
                self.model.check_answer(name, path, entries, exact=exact, alone=single)
            if entries[""].content == "directory" and path not in self.printed:
                self.printed.append(path)
        return answers[0][0]

    def _ask(self, request):
        self._start(self.jobs[0], request)
        return self._check(request, self.jobs[0].result())

    @rule(changes=edits, several=st.lists(requests, min_size=1, max_size=4))
    def ask_in_turn(self, changes, several):
        for request in several:
            with self._step(changes):
                self._ask(request)
            changes = ()

    @rule(changes=edits, outer=directories, inner=requests, later=edits)
    def ask_around(self, changes, outer, inner, later):
        """A directory is asked for again after another request may have changed its files."""
        with self._step():
            self._ask(Request("get", (outer,)))
        with self._step(changes):
            self._ask(inner)
        with self._step(later):
            self._ask(Request("get", (outer,), stale=True))
        with self._step():
            self._ask(Request("get", (outer,)))

    @rule(changes=edits, several=st.lists(requests, min_size=2, max_size=3))
    def ask_at_once(self, changes, several):
        with self._step(changes):
            for job, request in zip(self.jobs, several, strict=False):
                self._start(job, request)
            results = [job.result() for job in self.jobs[: len(several)]]
            self._check_together(several, results)

    def _check_together(self, several, results, *, killed=False):
        for request, answers in zip(several, results, strict=True):
            self._check(request, answers, alone=False, killed=killed)

    @rule(changes=edits, request=requests, after_ms=st.integers(0, 40))
    def kill_client(self, changes, request, after_ms):
        with self._step(changes):
            self._start(self.jobs[1], request)
            time.sleep(after_ms / 1000)
            self.tell(f"kill job 1 after {after_ms} ms")
            self.jobs[1].kill()
            self.jobs[1] = self._job()
            self._ask(request)

    @rule(changes=edits, request=requests, after_ms=st.integers(0, 60))
    def kill_daemon(self, changes, request, after_ms):
        for use in [use for use in self.uses if use.how == "hold"]:  # it ends with the daemon
            self._end(use)
        with self._step(changes):
            self._start(self.jobs[1], request)
            time.sleep(after_ms / 1000)
            self.tell(f"kill the daemon after {after_ms} ms")
            self.daemon.kill()
            self.daemon = self.site.daemons.start_daemon(self.name, self.site.settings)
            self._check_together([request], [self.jobs[1].result()], killed=True)
            self._ask(request)

    @rule(
        request=of_trees,
        how=st.sampled_from(["environment", "cwd", "open", "hold"]),
        pressure=st.booleans(),
    )
    def start_job(self, request, how, pressure):
        if len(self.uses) == 2:
            self._end(self.uses[0])
        with self._step():
            if (path := self._ask(request)) is None:
                return
            how = "environment" if how == "hold" and request.how == "extract" else how
            self.uses.append(use := Use(path, how, self._use(how, path, request.names[0])))
            name_of = {
                "get": lambda below: join(request.names[0], below),
                "env": name_in_layer,
                "extract": lambda _: None,
            }[request.how]
            entries = self.jobs[0].call(jobs.read, path, request.how == "env")
            own = {k: v for k, v in entries.items() if request.how == "env" or model.LAYER not in k}
            self.model.begin_use(use, own, name_of)
        if pressure:
            self._evict()

    def _use(self, how, path, name):
        """Start a process that uses a path, and return the function that ends it."""
        self.tell(f"use {path!r} by {how}")
        if how == "hold":
            job = self._job()
            assert job.call(jobs.hold, self.source.path / name)
            return job.kill
        with ExitStack() as stack:
            fds = [os.open(path, os.O_RDONLY)] if how == "open" else []
            for fd in fds:
                stack.callback(os.close, fd)
            process = subprocess.Popen(
                [shutil.which("sleep"), "3600"],
                cwd=path if how == "cwd" else "/",
                env={"DATA": path} if how == "environment" else {},
                pass_fds=fds,
                user=self.site.uid,
            )
        return lambda: (process.kill(), process.wait())

    def _end(self, use):
        self.tell(f"end the use of {use.path!r}")
        self.uses.remove(use)
        use.end()

    @rule(
        request=of_trees,
        number=st.integers(0, 30),
        how=st.sampled_from(["append", "overwrite", "replace", "delete", "chmod", "add"]),
        stale=st.booleans(),
    )
    def edit_copy(self, request, number, how, stale):
        with self._step():
            path = self._ask(request)
        if path is None:
            return
        entries = self.reader.call(jobs.read, path)
        files = sorted(name for name, seen in entries.items() if seen.is_file and not seen.link)
        files = [name for name in files if ADDED not in name and model.LAYER not in name]
        if files:
            file = join(path, files[number % len(files)])
            file = join(os.path.dirname(file), f"{ADDED}-{number}") if how == "add" else file
            if how == "add" and request.how == "env":
                return  # a layer has only what it derives from the copy
            self.tell(f"a job tries to {how} {file!r}:", self.reader.call(jobs.edit, file, how))
            self.model.touched.add(file)
            self.entries = self.reader.call(jobs.read, self.model.copy)
        with self._step():
            self._ask(request._replace(stale=stale and request.how != "extract"))

    @rule()
    def evict(self):
        if self.asked:
            self._evict()

    def _evict(self):
        """Ask for the largest file that the cache accepts, and remove it again."""
        self.tell("evict")
        filler = self.site.server / "filler"
        with self._step(read=False):
            self.daemon.wait_until_idle()
            for size_mib in range(ROOM_MIB, 0, -1):
                filler.unlink(missing_ok=True)
                with open(filler, "wb") as file:
                    os.posix_fallocate(file.fileno(), 0, size_mib << 20)
                if self.jobs[0].call(jobs.request, "get", [filler], None)[0][0]:
                    break
            self._remove(filler)
            self.model.evicted([use.path for use in self.uses])
            self.site.counts["evicted"] += sum(not look(path).content for path in self.printed)
            self.printed.clear()
            self.asked = 0


@pytest.mark.parametrize(
    "uid",
    [pytest.param(None, id="own"), pytest.param(UID, id="root", marks=pytest.mark.as_root)],
)
def test_copies_keep_the_invariants(root: Path, uid):
    end_s = time.monotonic() + LONG_S
    with LocalDaemons(root.parent) as daemons:
        site = Site(root.parent, daemons, uid)
        number = random.getrandbits(32) if LONG_S else SEED
        while True:
            print(f"INVARIANTS_SEED={number}")
            try:
                run_state_machine_as_test(seed(number)(lambda: Node(site)), settings=RUN)
            except model.Violation as error:
                print(*site.story, sep="\n")
                raise AssertionError(str(error)) from None
            if time.monotonic() >= end_s:
                break
            number = random.getrandbits(32)

    print(dict(site.counts))
    # A daemon that caches nothing keeps all invariants.
    fallbacks = sum(count for key, count in site.counts.items() if key.startswith("fallback"))
    assert fallbacks <= site.counts["answers"] / 20, site.counts
