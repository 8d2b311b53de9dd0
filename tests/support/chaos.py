"""A chaos test: real servers, random jobs and random faults, with every result checked.

    python -m tests.support.chaos SEED SECONDS

The caches are small, so eviction is constant. Sources are replaced, modified, moved, removed and
made unreadable; jobs are killed; servers are killed, stopped or disconnected. One process injects
all faults, so it knows each path's content at every moment. After the last fault everything must
work again, and nothing may have leaked.

The seed fixes the actions but not the scheduling of processes. Prints any violations, then event
counts. After a violation it exits with 1 and keeps its directory.
"""

from __future__ import annotations

import ctypes
import errno
import importlib
import io
import json
import os
import pkgutil
import select
import shutil
import signal
import socket
import stat
import sys
import tempfile
import time
import traceback
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, redirect_stdout, suppress
from dataclasses import dataclass, field
from functools import partial
from ipaddress import ip_address
from itertools import chain
from math import inf
from pathlib import Path
from random import Random
from typing import IO, Any

import swarmcache
from swarmcache.engine.client.daemon_client import BaseClient
from swarmcache.engine.commands.app import build_app, run
from swarmcache.errors import SwarmcacheError
from swarmcache.store.room.space import UNCOUNTED_MAX_BYTES
from testbed.box import libc, open_pidfd
from testbed.fork_server import Forked
from tests.support.cache_checks import missing, strays
from tests.support.changing_sources import Sources, digest_at, digest_of, is_public
from tests.support.descriptors import open_descriptors
from tests.support.disk_helpers import REPOSITORY

NODES = 3
JOBS_MAX = 10
UIDS = [0, 0, 7001, 7002]
CACHE_BYTES = 6 << 20
MIN_AGE_S = 3.0
HELD_S = 1.5 * MIN_AGE_S
TIMEOUT_S = 60.0
SYS_PIDFD_GETFD = 438
COMMAND = [
    sys.executable,
    "-c",
    f"import sys; sys.path.insert(0, {str(REPOSITORY)!r})\n"
    "from swarmcache import cli\n"
    "sys.exit(cli.main())",
]


# --- jobs -----------------------------------------------------------------------------------------


@dataclass(eq=False)
class Job:
    """A user's process that runs a command and immediately reads the printed paths."""

    node: str
    uid: int
    command: list[str]
    on_end: Callable[[Job, int], None]
    asked: Sequence[Path] = ()
    began_s: float = field(default_factory=time.monotonic)
    pid: int = 0
    out: IO[bytes] = field(default_factory=tempfile.TemporaryFile)
    err: IO[bytes] = field(default_factory=tempfile.TemporaryFile)
    found: IO[bytes] = field(default_factory=tempfile.TemporaryFile)

    def __str__(self) -> str:
        return f"uid {self.uid} on {self.node}: {' '.join(self.command)}"

    def start(self) -> None:
        sys.stdout.flush()
        build_app()  # imports the commands, which the job's user may be unable to read
        self.pid = os.fork()
        if not self.pid:
            code = 99
            try:
                code = self._work()
            except BaseException:
                traceback.print_exc()
            finally:
                os._exit(code)

    def stderr(self) -> str:
        return os.pread(self.err.fileno(), 1 << 20, 0).decode(errors="replace")

    def answers(self) -> dict[str, dict[str, str]]:
        """For each printed path, in order: the digests of the files at or below it, by suffix."""
        found: dict[str, dict[str, str]] = json.loads(os.pread(self.found.fileno(), 1 << 20, 0))
        return found

    def _work(self) -> int:
        os.dup2(self.out.fileno(), 1)
        os.dup2(self.err.fileno(), 2)
        if self.uid:
            os.setgroups([])
            os.setgid(self.uid)
            os.setuid(self.uid)
        code = self._hold() if self.command[0] == "hold" else run(self.command)
        sys.stdout.flush()
        sys.stderr.flush()
        paths = os.pread(self.out.fileno(), 1 << 20, 0).split(b"\0")[:-1]
        found = {os.fsdecode(path): _read_all(os.fsdecode(path)) for path in paths}
        self.found.write(json.dumps(found).encode())
        self.found.flush()
        return code

    def _hold(self) -> int:
        """Hold a copy for longer than ``min_age``; it must not be evicted."""
        client = BaseClient(self.command[1].removeprefix("--socket="))
        answer = client.hold(self.command[-1]).answer
        if answer.cached:
            time.sleep(HELD_S)
        if answer.usable:
            sys.stdout.buffer.write(os.fsencode(answer.path) + b"\0")
        return 0 if answer.usable else 1


def _read_all(path: str) -> dict[str, str]:
    names = [path]
    if os.path.isdir(path):
        names = [os.path.join(above, name) for above, _, some in os.walk(path) for name in some]
    found = {}
    for name in names:
        try:
            found[name.removeprefix(path)] = digest_of(Path(name).read_bytes())
        except OSError as error:
            found[name.removeprefix(path)] = f"unreadable: {error.strerror}"
    return found


# --- servers --------------------------------------------------------------------------------------


class Server:
    """A tracker or daemon, across restarts."""

    def __init__(self, log: Path, *arguments: str) -> None:
        self.log = log
        self._arguments = arguments
        self.faulty = False  # killed or stopped, and not yet back
        self.start()

    def start(self) -> None:
        with self.log.open("ab") as stderr:
            command = [*COMMAND, *self._arguments]
            # A new session: when ours ends, the kernel sends SIGHUP to its stopped processes.
            self.process = Forked(command, stderr=stderr, env={}, start_new_session=True)
        self.began_s = time.monotonic()
        self.faulty = False

    def kill(self) -> None:
        self.faulty = True
        self.process.kill()
        self.process.wait()

    def stop(self) -> None:
        self.faulty = True
        self.process.send_signal(signal.SIGSTOP)

    def resume(self) -> None:
        self.process.send_signal(signal.SIGCONT)
        self.faulty = False

    def cut_connections(self, rng: Random) -> None:
        """Shut down about half of its TCP connections, as a network fault would."""
        pidfd = open_pidfd(self.process.pid)
        for number, target in sorted(open_descriptors(self.process.pid).items()):
            if target.startswith("socket:") and rng.random() < 0.5:
                _cut_connection(pidfd, number)
        os.close(pidfd)


def _cut_connection(pidfd: int, number: int) -> None:
    """Shut down a process' file descriptor if it is a TCP connection.

    The process may have closed or reused the descriptor since it was listed.
    """
    fd = libc().syscall(SYS_PIDFD_GETFD, pidfd, number, 0)
    if fd < 0:
        if ctypes.get_errno() != errno.EBADF:
            raise OSError(ctypes.get_errno(), f"cannot get descriptor {number} of a server")
    elif not stat.S_ISSOCK(os.fstat(fd).st_mode):
        os.close(fd)
    else:
        with socket.socket(fileno=fd) as theirs:
            if (theirs.family, theirs.type) == (socket.AF_INET, socket.SOCK_STREAM):
                with suppress(OSError):  # a listening socket
                    theirs.getpeername()
                    theirs.shutdown(socket.SHUT_RDWR)


# --- the run --------------------------------------------------------------------------------------


class Chaos:
    """One run. ``wrong`` collects the violations."""

    def __init__(self, directory: Path, other_disk: Path, seed: int) -> None:
        self.wrong: list[str] = []
        self.happened: Counter[str] = Counter()
        self._rng = Random(seed)
        self._directory = directory
        self._sources = Sources(directory / "server", self._rng)
        self._jobs: dict[int, Job] = {}  # by pidfd
        self._ends = select.poll()
        self._removed_s = -inf  # when the last ``rm`` job ended
        self._timers: list[tuple[float, Callable[[], object]]] = []
        self._caches = {f"node{number}": [directory / f"cache{number}"] for number in range(NODES)}
        self._caches["node0"].append(other_disk / "cache")
        for cache in self._caches["node0"]:
            cache.mkdir(mode=0o755)
        # Addresses unique to this process, so that a restarted server can bind its own again.
        first = int(ip_address("127.64.0.0")) + (NODES + 1) * os.getpid()
        addresses = [f"{ip_address(first + number)}:7381" for number in range(NODES + 1)]
        config = directory / "config.toml"
        config.write_text(
            f'[cluster]\ntracker = "{addresses[-1]}"\n[cache]\nmin_free = 0\n'
            f'max_usage = {UNCOUNTED_MAX_BYTES + CACHE_BYTES}\nmin_age = "{MIN_AGE_S}s"\n'
            f'[file_servers.sources]\nslots_max = 2\npaths = ["{self._sources.root}"]\n'
        )
        options = [f"--config={config}", f"--listen={addresses[-1]}"]
        tracker = Server(
            directory / "tracker.log", "tracker", *options, f"--state-dir={directory / 'state'}"
        )
        self._servers = {"tracker": tracker}
        for (node, caches), address in zip(self._caches.items(), addresses, strict=False):
            options = [
                f"--config={config}",
                f"--listen={address}",
                f"--socket={self._socket(node)}",
            ]
            options += [f"--cache-dir={cache}" for cache in caches]
            self._servers[node] = Server(directory / f"{node}.log", "daemon", *options)

    def close(self) -> None:
        for job in self._jobs.values():
            os.kill(job.pid, signal.SIGKILL)
        for server in self._servers.values():
            server.kill()

    def run(self, seconds: float) -> None:
        """Run random jobs and faults for ``seconds``, then check recovery."""
        self._wait_until_ready()
        end_s = time.monotonic() + seconds
        for function, rate in [
            (self._start_job, 10.0),
            (self._kill_job, 1.0),
            (self._change_source, self._rng.choice([0.5, 3.0, 10.0])),
            (self._begin_fault, self._rng.choice([0.1, 0.7, 1.5])),
        ]:
            self._repeat(function, rate, end_s)
        while self._timers:
            self._wait(inf)
        self._check_recovery()

    def _report(self, what: str, job: Job | None = None) -> None:
        took = "" if job is None else f" after {time.monotonic() - job.began_s:.1f} s"
        self.wrong.append(what if job is None else f"{what}{took}; {job}\n{job.stderr()}")
        print(self.wrong[-1], flush=True)

    def _socket(self, node: str) -> Path:
        return self._directory / f"run-{node}" / "daemon.sock"

    # --- scheduling -------------------------------------------------------------------------------

    def _later(self, delay_s: float, function: Callable[[], object]) -> None:
        self._timers.append((time.monotonic() + delay_s, function))

    def _repeat(self, function: Callable[[], object], rate: float, end_s: float) -> None:
        if time.monotonic() < end_s:
            function()
            self._later(self._rng.expovariate(rate), lambda: self._repeat(function, rate, end_s))

    def _wait(self, wait_s: float) -> None:
        """Wait until a job exits or a timer is due."""
        wake_at_s = min([time.monotonic() + wait_s, *(at_s for at_s, _ in self._timers)])
        for fd, _ in self._ends.poll(max(0.0, 1000 * (wake_at_s - time.monotonic()))):
            self._end_job(fd)
        due = [timer for timer in self._timers if timer[0] <= time.monotonic()]
        for timer in due:
            self._timers.remove(timer)
            timer[1]()

    def _change_source(self) -> None:
        self.happened[f"source: {self._sources.change()}"] += 1

    def _begin_fault(self) -> None:
        name = self._rng.choice(sorted(self._servers))
        server = self._servers[name]
        if server.faulty:
            return
        if server.process.poll() is not None:
            self._report(f"{name} has ended by itself")
            server.start()
            return
        kind = self._rng.choice(["kill", "stop", "cut", "cut"])
        self.happened[f"fault: {kind}"] += 1
        if kind == "kill":
            server.kill()
            self._later(self._rng.choice([0.0, 0.5, 4.0]), server.start)
        elif kind == "stop":
            server.stop()
            self._later(self._rng.choice([0.1, 1.0, 4.0, 9.0]), server.resume)
        else:
            server.cut_connections(self._rng)

    # --- jobs -----------------------------------------------------------------------------------

    def _start_job(self) -> None:
        if len(self._jobs) >= JOBS_MAX:
            return
        kinds = {self._get: 8, self._get_directory: 2, self._copy: 3, self._other: 3}
        kind = self._rng.choices([*kinds], [*kinds.values()])[0]
        self._start(kind(self._rng.choice(sorted(self._caches)), self._rng.choice(UIDS)))

    def _start(self, job: Job) -> None:
        job.start()
        fd = open_pidfd(job.pid)
        self._jobs[fd] = job
        self._ends.register(fd, select.POLLIN)
        self.happened[job.command[0]] += 1

    def _kill_job(self) -> None:
        if self._jobs:
            os.kill(self._rng.choice([*self._jobs.values()]).pid, signal.SIGKILL)

    def _end_job(self, fd: int) -> None:
        job = self._jobs.pop(fd)
        self._ends.unregister(fd)
        os.close(fd)
        code = os.waitstatus_to_exitcode(os.waitpid(job.pid, 0)[1])
        if "Traceback" in job.stderr() or code == 99:
            self._report("a traceback", job)
        else:
            job.on_end(job, code)

    def _job(self, node: str, uid: int, name: str, *arguments: object, **more: Any) -> Job:
        command = [name, f"--socket={self._socket(node)}", *map(str, arguments)]
        return Job(node, uid, command, **{"on_end": lambda job, code: None, **more})

    def _get(self, node: str, uid: int) -> Job:
        paths = self._rng.sample(self._sources.paths, self._rng.choice([1, 1, 2]))
        name, *options = self._rng.choice(
            [["get"], ["get", "--strict"], ["get", "--timeout=0.3"], ["hold"]]
        )
        if name == "hold":
            paths = paths[:1]
        return self._job(
            node, uid, name, "-0", *options, *paths, asked=paths, on_end=self._check_files
        )

    def _get_directory(self, node: str, uid: int) -> Job:
        asked = [self._rng.choice(self._sources.paths).parent]
        return self._job(node, uid, "get", "-0", *asked, asked=asked, on_end=self._check_directory)

    def _other(self, node: str, uid: int) -> Job:
        path = self._rng.choice(self._sources.paths)
        commands = ["rm", "pin", "unpin", "unpin", "ls", "status", "locate", "path", "verify"]
        name, *options = self._rng.choice([*map(str.split, commands), ["prefetch", "--nodes=2"]])

        def note(job: Job, code: int) -> None:
            if name == "rm":
                self._removed_s = time.monotonic()

        paths = [] if name == "status" else [path]
        return self._job(node, uid, name, *options, *paths, on_end=note)

    def _copy(self, node: str, uid: int) -> Job:
        """A ``cp`` over one of the sources, which must always have its old or its new content."""
        target = self._rng.choice(self._sources.paths)
        if target in self._sources.being_written:
            return self._get(node, uid)
        data, before = self._sources.some_bytes(), digest_at(target)
        with tempfile.NamedTemporaryFile(dir=self._directory, delete=False) as result:
            result.write(data)
        os.chmod(result.name, 0o644)
        self._sources.being_written.add(target)
        # A file that ``cp`` replaces keeps its mode.
        self._sources.begin(target, digest_of(data), public=is_public(target))

        def check(job: Job, code: int) -> None:
            os.unlink(result.name)
            self._sources.being_written.remove(target)
            self._sources.settle(target)
            if code != -9 and digest_at(target) != {0: digest_of(data), 4: before}.get(code):
                self._report(f"exit code {code}, but DST has other content", job)

        return self._job(node, uid, "cp", result.name, target, on_end=check)

    # --- results ----------------------------------------------------------------------------------

    def _is_cached(self, job: Job, path: str) -> bool:
        return any(Path(path).is_relative_to(cache) for cache in self._caches[job.node])

    def _may_be_gone(self, job: Job) -> bool:
        """Whether an ``rm`` overlapped the job, or a restart of its daemon dropped its hold."""
        if job.command[0] == "hold" and self._servers[job.node].began_s >= job.began_s:
            return True
        removing = any(each.command[0] == "rm" for each in self._jobs.values())
        return removing or self._removed_s >= job.began_s

    def _check_bytes(self, job: Job, source: Path, path: str, found: str) -> None:
        seen = self._sources.seen(source, job.uid, job.began_s)
        gone = found.startswith("unreadable")
        if found in seen or (gone and None in seen):
            return
        if not (gone and self._is_cached(job, path) and self._may_be_gone(job)):
            self._report(f"{source} is {found} at {path}, and can only have been {seen}", job)

    def _check_files(self, job: Job, code: int) -> None:
        if code == -9:
            return
        answers = job.answers()
        expected = 0
        for source in job.asked:
            seen = self._sources.seen(source, job.uid, job.began_s)
            path = next((path for path in answers if path.endswith(str(source))), None)
            if path is None:
                expected = 1
                if None not in seen:
                    self._report(f"no path for {source}, which could be read", job)
                continue
            self._check_bytes(job, source, path, answers[path][""])
            if seen == {None}:
                self._report(f"a path for {source}, which could not be read", job)
            cached = self._is_cached(job, path)
            self.happened["cached" if cached else "original"] += 1
            if not cached and "--strict" in job.command:
                expected = expected or 3
        if code != expected:
            self._report(f"exit code {code} instead of {expected}", job)

    def _check_directory(self, job: Job, code: int) -> None:
        if code == -9:
            return
        [(path, found)] = job.answers().items()
        self.happened["cached" if self._is_cached(job, path) else "original"] += 1
        for source in self._sources.paths:
            if source.parent not in job.asked:
                continue
            digest = found.pop(f"/{source.name}", "unreadable: not there")
            self._check_bytes(job, source, path, digest)
        others = [name for name in found if not name.startswith("/.swarmcache-cp-")]
        if others:
            self._report(f"{path} has files of its own: {others}", job)

    # --- recovery ---------------------------------------------------------------------------------

    def _status(self, node: str) -> dict[str, Any] | None:
        try:
            with BaseClient(bytes(self._socket(node))) as client:
                return client.status()
        except SwarmcacheError:
            return None

    def _wait_until(self, condition: Callable[[], object], what: str) -> None:
        """Raises TimeoutError, because the later checks would be meaningless."""
        deadline_s = time.monotonic() + TIMEOUT_S
        while not condition():
            if time.monotonic() > deadline_s:
                raise TimeoutError(f"timed out waiting for {what}")
            self._wait(0.1)

    def _wait_until_ready(self) -> None:
        def ready() -> bool:
            found = [self._status(node) for node in self._caches]
            return all(each and each["node"]["tracker_connected"] for each in found)

        self._wait_until(ready, "all daemons and the tracker")

    def _check_recovery(self) -> None:
        """After the last fault: all jobs finish, all files can be cached, and nothing has
        leaked."""
        self._wait_until(lambda: not self._jobs, "the end of all jobs")
        self._wait_until_ready()
        for node in self._caches:
            self._start(self._job(node, 0, "unpin", "--all-users", self._sources.root))
        self._start(self._job("node0", 0, "doctor", "--clean", self._sources.root))
        self._wait_until(lambda: not self._jobs, "unpinned files")
        for left in self._sources.root.glob("*/.*"):
            self._report(f"{left} is left over")
        for path in self._sources.paths:
            self._sources.replace(path)
            for node in self._caches:
                self._wait_until(partial(self._has_copy, node, path), f"{path} on {node}")
        for node in self._caches:
            self._wait_until(partial(self._is_idle, node), f"nothing to do on {node}")
        for name, server in self._servers.items():
            server.process.terminate()
            if server.process.wait(TIMEOUT_S) != 0:
                self._report(f"{name} did not exit with 0")
            for line in server.log.read_text().splitlines():
                if "Traceback" in line or " ERROR " in line:
                    self._report(f"{name} stderr: {line}")
        for cache in chain.from_iterable(self._caches.values()):
            for stray in strays(cache) + missing(cache):
                self._report(f"the index and the disk do not agree on {stray}")

    def _has_copy(self, node: str, source: Path) -> bool:
        with BaseClient(bytes(self._socket(node))) as client:
            client.connections.claims = False  # the files do not fit all at once
            answer = client.get(source)  # fails until other copies are old enough to evict
            return answer.cached and digest_at(Path(answer.path)) == digest_at(source)

    def _is_idle(self, node: str) -> bool:
        """Whether this node and the tracker are idle, and no source is open."""
        status = self._status(node)
        if status is None or status["cluster"] is None:
            return False
        servers = status["cluster"]["file_servers"]
        target = open_descriptors(self._servers[node].process.pid).values()
        return not (
            status["node"]["downloads"]
            or status["cluster"]["swarms"]
            or any(each["slots_used"] or each["waiting"] or each["writes"] for each in servers)
            or any(each.startswith(str(self._sources.root)) for each in target)
            or any(each.endswith(" (deleted)") for each in target)
        )


@contextmanager
def directory_on(disk: str) -> Iterator[Path]:
    """A temporary directory that all users can reach. It is kept after a failure."""
    directory = Path(tempfile.mkdtemp(dir=disk, prefix="swarmcache-chaos-"))
    directory.chmod(0o755)
    yield directory
    shutil.rmtree(directory)


def import_everything() -> None:
    """Import all modules now: jobs of other users may be unable to read them."""
    for module in pkgutil.walk_packages(swarmcache.__path__, "swarmcache."):
        if module.name != "swarmcache.__main__":
            importlib.import_module(module.name)
    with redirect_stdout(io.StringIO()):
        run(["ls", "--help"])


def main() -> None:
    seed, seconds = int(sys.argv[1]), float(sys.argv[2])
    os.umask(0o022)
    import_everything()
    with directory_on("/var/tmp") as directory, directory_on("/dev/shm") as other_disk:
        chaos = Chaos(directory, other_disk, seed)
        try:
            chaos.run(seconds)
        finally:
            chaos.close()
        print(json.dumps(dict(sorted(chaos.happened.items()))))
        if chaos.wrong:
            sys.exit(f"{len(chaos.wrong)} things were wrong: see {directory}")


if __name__ == "__main__":
    main()
