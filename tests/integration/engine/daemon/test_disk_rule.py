"""The rules of the disk, on a real daemon whose cache holds a fraction of what its users want.

Seeded users get files, lists and directories, cancel, time out, pin, hold, remove and copy, while
the daemon restarts and another program fills the disk. Some seeds add long jobs, array tasks and
interactive shells. The model knows only what is protected from eviction:

1. Each path that a call returns exists when the call ends, and has the content of its source.
2. A call does not fall back if its files fit beside the protected copies.
3. Pinned and held copies exist, and ``ls`` shows the pins.
4. Once the node is quiet, the cache is within its limits, or has only protected copies.
   ``max_age`` leaves only those that are pinned or that a running job has got.
5. ``ls`` accounts for the space that the cache takes.
6. A job that is submitted again reads no chunk twice, and checks none unless the daemon restarted.
7. A download that outlives its timeout stays while older copies can make room, whatever the shares.
8. A quiet daemon has no source open.
9. A job keeps each copy that it has got for as long as it has a process, unless ``rm`` removes it.
   An interactive shell is no such process. Without one, the job protects nothing.
10. No copy becomes a link to its original.

``DISK_SEEDS=100:400`` selects other seeds.
"""

import os
import shutil
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack, contextmanager, suppress
from itertools import chain, count
from pathlib import Path
from random import Random

import pytest

from swarmcache import Client
from swarmcache.engine.client import cache_client
from swarmcache.engine.wire.local import FileListed, Ls
from swarmcache.store.room.space import UNCOUNTED_MAX_BYTES
from testbed.box import wait_until
from testbed.fork_server import Forked
from tests.support.job_claims import Claims
from tests.support.lasting_jobs import BatchJob, Script, Shell, new_job_id
from tests.support.local_daemons import PATIENCE_S, LocalDaemons
from tests.support.swarm_helpers import random_bytes
from tests.support.tight_disk import CAPACITY_BYTES, TightDisk
from tests.support.users import ANN, BEN, OWN_NAME

pytestmark = pytest.mark.slow

SEEDS = range(*map(int, os.environ.get("DISK_SEEDS", "0:12").split(":")))
STEPS, STEPS_WITH_JOBS = 8, 4
JOBS_MAX = 3
# All sizes are whole units, and each limit leaves half a unit more for the cache's overhead. A unit
# is too large for a pack, and a quarter of it is not.
UNIT_BYTES = 1280 << 10
SOURCES = {
    "a": 1, "b": 1, "c": 2, "d": 2, "e": 3,
    "model/0": 1, "model/1": 2,
    "data/shard": 1, **{f"data/small/{name}": 0.25 for name in "abcd"},
}  # fmt: skip
MIN_FREE_BYTES = 10 << 20

# The command, with a check of rule 1 as the last step of its call. If the disk has filled up in the
# meantime, rule 4 makes the daemon evict the copies before the test could look at them.
CHECKED_MAIN = """
import sys
from pathlib import Path
from swarmcache.cli import main
from swarmcache.engine.client import route

def resolve_and_check(request, resolve=route._resolve):
    answers = list(resolve(request))
    for answer in answers:
        source = Path(answer.asked)
        for file in filter(Path.is_file, [source, *source.rglob("*")]):
            copy = Path(str(answer), file.relative_to(source))
            assert copy.read_bytes() == file.read_bytes(), copy
    return answers

route._resolve = resolve_and_check
sys.exit(main())
"""
CHECKED_COMMAND = [sys.executable, "-c", CHECKED_MAIN]


@pytest.fixture(scope="module")
def sources():
    """The top of ``SOURCES``, which every user can read."""
    with tempfile.TemporaryDirectory(dir="/var/tmp", prefix="swarmcache-test-") as top:
        os.chmod(top, 0o755)
        for name, units in SOURCES.items():
            path = Path(top, name)
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(random_bytes(int(units * UNIT_BYTES)))
            os.utime(path, (1e9, 1e9))
        yield Path(top)


def files_of(*paths):
    return [file for path in paths for file in sorted([path, *path.rglob("*")]) if file.is_file()]


def path_of(row):
    return Path(os.fsdecode(row.path))


def is_large(file):
    return file.stat().st_size >= UNIT_BYTES


def stored(user, *paths):
    """What the cache stores for a user's paths. Only large files are surely shared."""
    return {(file, "all" if is_large(file) else user) for file in files_of(*paths)}


def units_of(stored_files):
    return sum(file.stat().st_size for file, _ in stored_files) / UNIT_BYTES


def require_same(copy, source):
    for file in files_of(source):
        found = copy / file.relative_to(source)
        assert found.exists(), f"{found} does not exist"
        is_same = found.read_bytes() == file.read_bytes()
        assert is_same, f"{found} differs from its source"


def require_copy(copy, source):
    """An evicted copy has the same content too, through its links to the originals."""
    require_same(copy, source)
    for file in files_of(source):
        assert not (copy / file.relative_to(source)).samefile(file), f"{copy} was evicted"


def links_into(top, cache_dir):
    paths = (Path(above, name) for above, *names in os.walk(cache_dir) for name in chain(*names))
    return [path for path in paths if path.resolve().is_relative_to(top)]


def open_among(node, files):
    """Those of the files that the daemon has open."""
    opened = set()
    for link in Path(f"/proc/{node.process.pid}/fd").iterdir():
        with suppress(FileNotFoundError):
            opened.add(link.readlink())
    return opened.intersection(files)


def eventually(difference):
    """Wait until ``difference`` returns nothing."""
    end_s = time.monotonic() + PATIENCE_S
    while found := difference():
        assert time.monotonic() < end_s, found
        time.sleep(0.03)


class Get:
    """A running ``swarmcache get``. ``fits``: its files have had room ever since it began.

    It is a job of its own, which ends with it. ``arguments`` replace the paths on the command line.
    """

    def __init__(self, node, user, paths, fits, arguments=None):
        self.user, self.paths, self.fits = user, paths, fits
        command = [*CHECKED_COMMAND, "get", f"--socket={node.socket}", *(arguments or paths)]
        pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
        self.process = Forked(
            command, user=user, cwd="/", env={}, text=True, start_new_session=True, **pipes
        )

    def result(self):
        """The printed paths, and the messages."""
        printed, messages = self.process.communicate(timeout=PATIENCE_S)
        assert self.process.returncode == 0, messages
        return list(map(Path, printed.splitlines())), messages

    def cancel(self):
        with self.process:
            self.process.kill()


class History:
    """A node and its users. The public methods below ``step`` are the possible steps."""

    MIN_AGE_CHANCE = 0.4

    def __init__(self, stack, directory, sources, users, seed):
        self.stack, self.users, self.rng, self.numbers = stack, users, Random(seed), count()
        self.paths = sorted(sources.iterdir())
        self.results = directory / "results"
        self.results.mkdir()
        self.results.chmod(0o777)

        self.usage_max_units = self.rng.randint(4, 7)
        self.has_min_age = self.rng.random() < self.MIN_AGE_CHANCE
        self.pins = {}  # the copy, by user and source
        self.holds = {}  # the hold, by source
        self.claims = Claims()
        self.maybe_given = set()  # the user and source of each path that a job may have got
        self.is_overfull = False  # the disk has filled up during a call of this step
        self.running = []  # the calls that have not ended
        self.disk = TightDisk(directory)
        self._leave_free(self.usage_max_units + 2)

        self.file_servers = f'[file_servers.nfs]\npaths = ["{sources}", "{self.results}"]\n'
        self.directory = directory
        self._start_daemon()
        print(f"max_usage: {self.usage_max_units} units; min_age: {self.has_min_age}")

    def _leave_free(self, units):
        """Fill the disk so that ``min_free`` leaves the cache so many units."""
        self.free_units = units
        self.disk.fill(CAPACITY_BYTES - MIN_FREE_BYTES - self._limit_bytes(units))

    def _limit_bytes(self, units):
        return UNCOUNTED_MAX_BYTES + units * UNIT_BYTES + UNIT_BYTES // 2

    def _start_daemon(self, *, expiring=False):
        settings = (
            f"{self.file_servers}[cache]\nscrub_rate = 'never'\nmin_free = {MIN_FREE_BYTES}\n"
            f"max_usage = {self._limit_bytes(self.usage_max_units)}\n"
            f"min_age = {3600 if self.has_min_age and not expiring else 0}\n"
            f"max_age = {0.2 if expiring else 0}\n"
        )
        # The daemon gets another port. A tracker that knew it would wait for the former node.
        shutil.rmtree(self.directory / "state", ignore_errors=True)
        self.daemons = self.stack.enter_context(LocalDaemons(self.directory))
        self.daemons.start_tracker(self.file_servers)

        cache_dir, command = self.disk.cache_dir, self.disk.command
        self.node = self.daemons.start_daemon("a", settings, cache_dir, command, forked=True)
        self.client = self.stack.enter_context(Client(self.node.socket))
        # The daemon cannot know which of these it had handed out just before it stopped.
        self.maybe_given |= self._directories()

    def _stop_daemon(self, *, kill):
        print("  the daemon is", "killed" if kill else "stopped")
        self.node.kill() if kill else self.node.end()
        self.daemons.tracker.kill()
        self.holds.clear()  # they end with the daemon
        assert "Traceback" not in self.node.said(), self.node.said()

    # --- the model ------------------------------------------------------------------------------

    def _room_units(self):
        return min(self.usage_max_units, self.free_units)

    def _pinned(self):
        return {each for user, path in self.pins for each in stored(user, path)}

    def _claimed(self):
        return {each for user, path in self.claims.possible() for each in stored(user, path)}

    def _protected(self):
        """What may not be evicted. Unfinished downloads are in it only while a call waits."""
        protected = self._pinned() | self._claimed() | stored(None, *self.holds)
        for call in self.running:
            protected |= stored(call.user, *call.paths)
        if self.has_min_age:
            protected |= self._young()
        return protected

    def _young(self):
        """All copies. A directory counts once a job may have been given it."""
        listed = set(map(path_of, self._copies()))
        young = stored(None, *filter(is_large, listed))
        for user, path in self._directories() & self.maybe_given:
            young |= stored(user, path)
        return young

    def _directories(self):
        """The user and the source of each directory in the cache, complete or not."""
        users = {str(user): user for user in self.users}
        found = set()
        for row in self._copies(directories=True):
            if row.files is not None:
                name = Path(os.fsdecode(row.copies[0])).relative_to(self.disk.cache_dir).parts[0]
                found.add((users.get(name), path_of(row)))
        return found

    def _fits(self, user, paths):
        return units_of(self._protected() | stored(user, *paths)) <= self._room_units()

    def _ls(self, **options):
        """The lines of ``ls``, for copies and for unfinished downloads."""
        return list(cache_client.ask(self.client.connections, Ls(**options)))

    def _copies(self, **options):
        return [row for row in self._ls(**options) if isinstance(row, FileListed)]

    def settle(self):
        """Wait until the node is quiet, and check rules 3 to 5 and 8 to 10."""
        self.node.wait_until_idle()
        eventually(self._difference)
        eventually(lambda: open_among(self.node, files_of(*self.paths)))

        for (_, path), copy in self.pins.items():
            require_copy(copy, path)
        for path, hold in self.holds.items():
            require_copy(Path(hold.answer), path)
        for path, copy in self.claims.certain():
            require_copy(copy, path)
        assert not (links := links_into(self.paths[0].parent, self.disk.cache_dir)), links
        assert "Traceback" not in self.node.said(), self.node.said()

    def _difference(self):
        rows = [*self._copies(), *self._copies(directories=True)]
        pinned = {path for _, path in self.pins}
        pinned.update(filter(is_large, files_of(*pinned)))
        if missing := pinned - {path_of(row) for row in rows if row.pinned_by}:
            return f"ls shows no pinned copy of {missing}"

        taken_units = self.disk.cached_bytes() / UNIT_BYTES
        allowed_units = max(self._room_units(), units_of(self._protected()))
        if taken_units > allowed_units + 0.5:
            return f"the cache takes {taken_units:.2f} units instead of {allowed_units}"

        # A small file has a line for each user, and their copies may be links to one file.
        # The line of an unfinished directory has an upper bound.
        sizes = [(path_of(row), row.size_bytes / UNIT_BYTES) for row in self._ls()]
        least_units = sum(units for path, units in dict(sizes).items() if path.is_file())
        most_units = sum(units for _, units in sizes)
        if not least_units - 0.5 <= taken_units <= most_units + 0.5:
            return f"the cache takes {taken_units:.2f} units, but ls shows {sizes}"
        return ""

    def run(self, steps):
        for _ in range(steps):
            self.step()
            self.settle()
        if self.rng.random() < 0.3:
            self.expire()

    def expire(self):
        """End with a ``max_age`` so short that only pinned and claimed copies survive."""
        self._stop_daemon(kill=False)
        self._start_daemon(expiring=True)

        allowed_bytes = (units_of(self._pinned() | self._claimed()) + 0.5) * UNIT_BYTES
        eventually(lambda: self.disk.cached_bytes() > allowed_bytes and "max_age leaves files")
        self.settle()

    def _check_answers(self, user, paths, answers, messages, *, fitted):
        """Check rules 1 and 2, and return the copies by source."""
        if not self.is_overfull:  # see ``CHECKED_MAIN``
            for path, answer in zip(paths, answers, strict=True):
                require_same(answer, path)

        copies = {path: each for path, each in zip(paths, answers, strict=True) if each != path}
        self.maybe_given.update((user, path) for path in copies)
        if len(copies) < len(paths):
            assert not (fitted and self._fits(user, paths)), f"it fits, but: {messages}"
        return copies

    # --- calls ----------------------------------------------------------------------------------

    def _begin(self, user, paths, arguments=None):
        print(f"  user {user} gets", *(path.name for path in paths))
        call = Get(self.node, user, paths, self._fits(user, paths), arguments)
        self.stack.callback(call.cancel)
        self.running.append(call)
        self._note_room()
        return call

    def _start_job(self, kind, *arguments):
        job = kind(self.node.socket, self.disk.show_session, *arguments)
        self.stack.callback(job.end)
        return job

    def _note_room(self):
        for call in self.running:
            call.fits &= self._fits(call.user, call.paths)

    def _finish(self, call):
        copies = self._check_answers(call.user, call.paths, *call.result(), fitted=call.fits)
        self.running.remove(call)
        return copies

    def _cancel(self, call):
        print("  the job is cancelled")
        call.cancel()
        self.running.remove(call)
        # Its other directories may have been complete.
        self.maybe_given |= {
            (call.user, path_of(row)) for row in self._copies(directories=True) if row.verified
        }

    def _get(self, user, paths):
        return self._finish(self._begin(user, paths))

    def _some_paths(self):
        """One to four paths that no running call has asked for."""
        free = [path for path in self.paths if all(path not in c.paths for c in self.running)]
        return self.rng.sample(free, min(len(free), self.rng.choice([1, 1, 1, 2, 2, 3, 4])))

    def _take_room(self, user, *, without):
        """Get as many single files as fit, which evicts most of what is not protected."""
        files = [path for path in self.paths if path.is_file() and path not in without]
        chosen = []
        for file in self.rng.sample(files, len(files)):
            if self._fits(user, [*chosen, file]):
                chosen.append(file)
        if chosen:
            self._get(user, chosen)

    @contextmanager
    def _stopped(self, user, paths, file, arguments=None):
        """Begin a call, and stop the daemon in the middle of ``file``, if it reads that."""
        with self.disk.gate(file) as is_reached:
            call = self._begin(user, paths, arguments)
            wait_until(
                lambda: is_reached() or call.process.poll() is not None, PATIENCE_S, "a read"
            )
            print("  it has ended" if call.process.poll() is not None else f"  stopped in {file}")
            yield call

    def _reaches(self, call, file):
        """Whether a call comes to download ``file``. If it ends first, its answers are checked."""

        def has_begun():
            return any(it["path"] == str(file) and it["done_bytes"] for it in self._downloads())

        wait_until(lambda: call.process.poll() is not None or has_begun(), PATIENCE_S, "a chunk")
        if call.process.poll() is None:
            return True
        self._finish(call)
        return False

    @contextmanager
    def _unfinished(self, user, times):
        """Cancel the call for a directory so many times. Yields it, and a file that is stopped."""
        path = self.rng.choice(list(filter(Path.is_dir, self.paths)))
        *_, file = filter(is_large, files_of(path))
        with self.disk.gate(file):
            for _ in range(times):
                call = self._begin(user, [path])
                if self._reaches(call, file):
                    self._cancel(call)
                    wait_until(lambda: not self._downloads(), PATIENCE_S, "the cancellation")
            yield path, file

    def _interrupt(self, user, paths, file):
        """Stop a call in ``file``, and end it in some way, with pressure before and after."""
        meanwhile = self.rng.choice([None, None, self.get, self.fill])
        ending = self.rng.choice(["cancel", "cancel", "cancel", "resubmit", "crash", "finish"])
        afterwards = self.rng.choice([None, self.get, self.get, self.fill, self.fill])
        with self._stopped(user, paths, file) as call:
            if call.process.poll() is not None:
                self._finish(call)
                return
            if meanwhile:
                meanwhile(self.rng.choice(self.users))
            if ending != "finish":
                self._cancel(call)
            if ending == "resubmit":
                self._begin(user, paths)
            if ending == "crash":
                self._stop_daemon(kill=True)

        if ending == "crash":
            self._start_daemon()
        if self.running:
            self._finish(*self.running)
        elif afterwards:
            afterwards(self.rng.choice(self.users))

    # --- steps ----------------------------------------------------------------------------------

    def step(self):
        steps = [self.get, self.get_many, self.pin, self.hold, self.rm, self.cp, self.stream]
        steps += [self.fill, self.restart, self.resume, self.interrupt_check]
        steps += [self.get, *3 * [self.interrupt_download]]
        steps += [self.cancel_repeatedly, self.get_unfinished_copy, self.time_out, self.get_nested]

        step = self.rng.choice(steps)
        print(step.__name__)
        step(self.rng.choice(self.users))
        self.is_overfull = False

    def get(self, user):
        self._get(user, self._some_paths())

    def get_many(self, _):
        paths = self._some_paths()
        print("  of", *(path.name for path in paths))
        fitted = self._fits(None, paths)
        script = self._start_job(Script, None)
        self._check_answers(None, paths, *script.get(paths), fitted=fitted)
        script.end()

    def stream(self, _):
        """Read more files than fit, with room for the current and the next one."""
        files = list(filter(Path.is_file, self.paths))
        self.rng.shuffle(files)
        spare_units = self._room_units() - units_of(self._protected())
        files = [file for file in files if 2 * units_of(stored(None, file)) <= spare_units]
        with self.client.iter_files(files, 1, PATIENCE_S, strict=True) as copies:
            for file, copy in zip(files, copies, strict=True):
                require_same(Path(copy), file)

    def pin(self, user):
        path = self.rng.choice(self.paths)
        copies = self._get(user, [path])
        if copies and self.node.run("pin", path, uid=user).returncode == 0:
            print("  it is pinned")
            self.pins[user, path] = copies[path]

    def hold(self, _):
        for hold in self.holds.values():
            hold.release()
        self.holds.clear()

        path = self.rng.choice(self.paths)
        fitted = self._fits(None, [path])
        hold = self.client.hold(path, PATIENCE_S)
        if self._check_answers(
            None, [path], [Path(hold.answer)], hold.answer.reason, fitted=fitted
        ):
            print(f"  {path.name} is held")
            self.holds[path] = hold

    def rm(self, user):
        """Remove some paths, with their pins and claims; the daemon's user those of all users."""
        paths = [path for path in self._some_paths() if path not in self.holds]
        if paths:
            print(f"  user {user} removes", *(path.name for path in paths))
            self.node.run("rm", "--force", *paths, uid=user)
        for owner, path in list(self.pins):
            if path in paths and user in (None, owner):
                del self.pins[owner, path]
        self.claims.remove(user, paths)

    def cp(self, user):
        source = self.rng.choice(list(filter(Path.is_file, self.paths)))
        result = self.results / f"result-{next(self.numbers)}"
        done = self.node.run("cp", source, result, uid=user)
        assert done.returncode == 0, done.stderr
        require_same(result, source)

    def fill(self, _):
        self._leave_free(self.rng.randint(0, self.usage_max_units + 2))
        print(f"  min_free leaves {self.free_units} units")
        self._note_room()
        self.is_overfull = not self.has_min_age and any(not call.fits for call in self.running)

    def restart(self, _):
        self._stop_daemon(kill=self.rng.random() < 0.5)
        self._start_daemon()

    def interrupt_download(self, user):
        paths = self._some_paths()
        self._interrupt(user, paths, self.rng.choice(list(filter(is_large, files_of(*paths)))))

    def interrupt_check(self, user):
        """Change the ctime of a copy, preferably a protected one, so that ``get`` checks it."""
        held = {(None, path): Path(hold.answer) for path, hold in self.holds.items()}
        if not (self.pins or held):
            self.pin(user)
        if not (protected := self.pins | held):
            return

        (user, path), copy = self.rng.choice(list(protected.items()))
        file = self.rng.choice(list(filter(is_large, files_of(copy))))
        file.chmod(file.stat().st_mode)
        self._interrupt(user, [path], file)

    def resume(self, user):
        """Cancel a job and submit it again, perhaps after a restart of the daemon (rule 6)."""
        path = self.rng.choice(self.paths)
        file = self.rng.choice(list(filter(is_large, files_of(path))))
        restarts, waits_behind = self.rng.random() < 0.3, self.rng.random() < 0.5
        earlier = self.disk.first_reads()
        with self._stopped(user, [path], file) as first:
            before = self.disk.first_reads()
            if first.process.poll() is not None or not first.fits or before[file] == earlier[file]:
                self._cancel(first)
                return

            wait_until(lambda: self._download_of(file)["done_bytes"], PATIENCE_S, "a chunk")
            version_id = self._download_of(file)["version_id"]
            second = self._begin(user, [path]) if waits_behind and not restarts else None
            self._cancel(first)
            if restarts:
                self._stop_daemon(kill=True)

        if restarts:
            self._start_daemon()
        self._finish(second or self._begin(user, [path]))

        read = self.disk.first_reads() - before
        assert file not in read, "a chunk was read from the file server again"
        was_checked = any(each.name == version_id for each in read)
        assert restarts or not was_checked, "the chunks were checked again"

    def cancel_repeatedly(self, user):
        with self._unfinished(user, self.rng.randint(2, 3)):
            self._take_room(self.rng.choice(self.users), without=[])

    def get_unfinished_copy(self, user):
        """Ask for a directory by the path of its copy, as a script that has kept that does."""
        with self._unfinished(user, 1) as (path, file):
            copy = self.disk.cache_dir / str(user or OWN_NAME) / path.relative_to("/")
            if (user, path) in self._directories() and self._fits(user, [path]):
                self._reaches(self._begin(user, [path], [copy]), file)

        if self.running:
            self._finish(*self.running)

    def time_out(self, user):
        """Let a large download go on in a full cache, while another user gets a file (rule 7)."""
        small, *_, large = filter(Path.is_file, self.paths)
        other = self.users[self.users.index(user) - 1]
        self._take_room(None, without=[small, large])
        self.node.wait_until_idle()

        earlier = self.disk.first_reads()
        with self._stopped(user, [large], large, ["--timeout=0.3", large]) as call:
            call.fits = False  # it may fall back
            self._finish(call)
            before = self.disk.first_reads()
            must_stay = before[large] > earlier[large] and self._fits(user, [small, large])
            self._get(other, [small])

        self._get(user, [large])
        if must_stay:
            assert self.disk.first_reads()[large] == before[large], "the download was discarded"

    def get_nested(self, user):
        """Get a file with its directory, which takes all the room and whose shard is replaced."""
        units = int(self._room_units() - units_of(self._protected()))
        if units < 2 or self.has_min_age:
            return

        directory = self.results / f"model-{next(self.numbers)}"
        directory.mkdir()
        config = directory / "config"
        config.write_text("{}")
        for shard in (directory / "old", directory / "new"):
            (directory / "old").unlink(missing_ok=True)
            shard.write_bytes(random_bytes(units * UNIT_BYTES - config.stat().st_size))
            self._get(user, [config, directory] if shard.name == "new" else [directory])
            self.settle()

    def _downloads(self):
        return self.node.status()["node"]["downloads"]

    def _download_of(self, file):
        return next(each for each in self._downloads() if each["path"] == str(file))


class HistoryWithJobs(History):
    """Before each step of ``History``, jobs that outlive their calls act, and room is needed."""

    MIN_AGE_CHANCE = 0.15  # young copies stay anyway

    def _job_gets(self, job, paths):
        print(f"  {type(job).__name__} of user {job.user} gets", *(path.name for path in paths))
        with self.claims.calling(job):
            fitted = self._fits(job.user, paths)
            copies = self._check_answers(job.user, paths, *job.get(paths), fitted=fitted)
        self.claims.add(job, copies)

    def _some_that_fit(self, user):
        """One or two paths that fit, if there are such."""
        paths = [path for path in self.paths if self._fits(user, [path])] or self.paths
        return self.rng.sample(paths, min(len(paths), self.rng.randint(1, 2)))

    def _new_job(self, kind, *arguments):
        """The jobs get room, so that they have something to lose."""
        self._leave_free(self.usage_max_units + 2)
        while len(self.claims.jobs) >= JOBS_MAX:
            self._end(self.claims.jobs[0])
        job = self._start_job(kind, *arguments)
        self._job_gets(job, self._some_that_fit(job.user))
        return job

    def _end(self, job):
        print(f"  {type(job).__name__} of user {job.user} ends")
        job.end()
        self.claims.end(job)

    def _pause(self, job):
        print(f"  {type(job).__name__} of user {job.user} has no process")
        job.pause()
        self.claims.rest(job, may_be_forgotten=isinstance(job, BatchJob))

    def _resume(self, job):
        print(f"  {type(job).__name__} of user {job.user} has a process again")
        job.resume()
        self.claims.wake(job)

    def _press(self):
        """Make the daemon remove whatever it may, perhaps just after its start."""
        if self.rng.random() < 0.3:
            self.restart(None)

        way = self.rng.choice(["get", "get", "fill", "forget"])
        print("  pressure by", way)
        if way == "get":
            user = self.rng.choice(self.users)
            self._take_room(user, without=[path for _, path in self.claims.possible()])
            for path in self.rng.sample(self.paths, 3):
                self._get(user, [path])
        elif way == "fill":
            self._leave_free(0)
            self.settle()
            self._leave_free(self.usage_max_units + 2)
        else:
            done = self.node.run("forget", "--unused-for=0", self.paths[0].parent)
            assert done.returncode in (0, 1) and b"Traceback" not in done.stderr, done.stderr
        self.settle()

    # --- steps ----------------------------------------------------------------------------------

    def step(self):
        step = self.rng.choice(
            [self.long_job, self.long_job, self.array, self.idle_shell, self.training_in_shell]
            + 3 * [self.go_on] * bool(self.claims.jobs)
        )
        print(step.__name__)
        step(self.rng.choice(self.users))
        self._press()
        super().step()

    def long_job(self, user):
        """A script, a batch job, or one whose only process has overwritten its variables."""
        variables = {"SLURM_JOB_ID": new_job_id()}
        kind, *arguments = self.rng.choice([(Script,), (BatchJob,), (Script, variables)])
        self._new_job(kind, user, *arguments)

    def array(self, user):
        """Short tasks come and go beside a long one, whose input they share."""
        variables = {"SLURM_ARRAY_JOB_ID": new_job_id()}
        first = self._new_job(BatchJob, user, variables | {"SLURM_ARRAY_TASK_ID": "0"})
        common = self.claims.paths_of(first)[:1]
        for number in "123":
            task = self._start_job(BatchJob, user, variables | {"SLURM_ARRAY_TASK_ID": number})
            own = self.rng.choice([path for path in self.paths if path not in common])
            self._job_gets(task, [*common, own])
            self.settle()
            self._end(task)

    def idle_shell(self, _):
        return self._new_job(Shell, self.directory / f"shell-{next(self.numbers)}")

    def training_in_shell(self, user):
        """It reads what was got at the prompt, and the prompt gets more beside it."""
        shell = self.idle_shell(user)
        self.settle()
        self._resume(shell)
        if self.rng.random() < 0.5:
            self._job_gets(shell, self._some_paths())

    def go_on(self, _):
        """An earlier job gets more, ends, loses its last process, or has one again."""
        job = self.rng.choice(self.claims.jobs)
        way = self.rng.choice(["get", "end", "pause", "pause"])
        if not job.is_running:
            self._resume(job)
        elif way == "get":
            self._job_gets(job, self._some_paths())
        elif way == "end" or isinstance(job, Script):
            self._end(job)
        else:
            self._pause(job)


def with_users(seed):
    """Every third seed has two ordinary users, and the others have only the daemon's."""
    if seed % 3 == 2:
        return pytest.param(seed, [ANN, BEN], id=str(seed), marks=pytest.mark.as_root)
    return pytest.param(seed, [None], id=str(seed))


@pytest.mark.parametrize(("seed", "users"), list(map(with_users, SEEDS)))
def test_limits_and_pins_hold_and_what_fits_is_cached(root, sources, seed, users):
    with ExitStack() as stack:
        History(stack, root.parent, sources, users, seed).run(STEPS)


@pytest.mark.parametrize(("seed", "users"), list(map(with_users, SEEDS)))
def test_no_running_job_loses_a_path_and_the_limits_hold(root, sources, seed, users):
    with ExitStack() as stack:
        HistoryWithJobs(stack, root.parent, sources, users, seed).run(STEPS_WITH_JOBS)


def test_a_cancelled_download_closes_its_source_and_goes_on_with_the_next(root):
    """Rule 8 for a file of several leases. One lease completes a file of ``SOURCES``."""
    source, disk = root.parent / "source", TightDisk(root.parent)
    source.write_bytes(random_bytes(1 << 20) * 40)
    disk.fill(0)
    with LocalDaemons(root.parent) as daemons:
        daemons.start_tracker()
        node = daemons.start_daemon("a", "", disk.cache_dir, disk.command, forked=True)
        with disk.gate(source) as is_reached:
            call = Get(node, None, [source], fits=True)
            wait_until(is_reached, PATIENCE_S, "a read")
            call.cancel()
            eventually(lambda: node.status()["node"]["downloads"])

        eventually(lambda: open_among(node, [source]))

        (copy,), messages = Get(node, None, [source], fits=True).result()
        assert copy != source, messages
        require_same(copy, source)
