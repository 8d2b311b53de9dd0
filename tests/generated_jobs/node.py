"""The machine on which generated jobs run: an installation, a user, and daemons that stay up.

A node keeps everything but a second cache disk in one directory, and names the socket to every
command, so that several nodes can run side by side. Under root, the jobs run as an ordinary user,
because root may write even to read-only files.
"""

import contextlib
import json
import os
import select
import shutil
import signal
import subprocess
import sys
import tempfile
from pathlib import Path

from testbed.box import wait_until
from testbed.fork_server import NO_CERTIFICATES
from tests.generated_jobs import interpreter
from tests.generated_jobs.jobs import DAEMON_WITH_TWO_DISKS, DAEMONS_OF_ROOT
from tests.generated_jobs.trees import PYTHON, TEAM

OWN_PROGRAMS = Path(sys.executable).parent
PATIENCE_S = 110  # below the timeout of a test
# A new daemon with an empty cache costs less than a command that cleans up after each job.
JOBS_PER_DAEMON = 100
# Below the usual limit of 65,536 ids in a container, and above those of accounts.
USER_IDS = range(30_000, 50_000)
SETTINGS = '[cache]\nmin_free = "1MiB"\n[gossip]\nrate_max = "off"\n'
PREFIX = "generated-jobs-"
FIRST_DISK = "/var/tmp"
LINK = "scratch"
# The one other file system on which an ordinary user can usually write.
SECOND_DISK = "/dev/shm"
# Gives two disks of any size the same room, so that the daemon uses them in turn.
LIMIT_OF_TWO_DISKS = {"SWARMCACHE_CACHE__MAX_USAGE": "32MiB"}


class Ended(Exception):
    """A job's command has exited, or does not answer."""


class Process:
    """A program in a session of its own, with its stderr in a file."""

    def __init__(self, words, log, *, uid, variables, **options):
        self._log = log
        identity = {} if uid is None else {"user": uid, "group": uid, "extra_groups": [TEAM]}
        with open(log, "wb") as stderr:
            self._popen = subprocess.Popen(
                words, stderr=stderr, env=variables, start_new_session=True, **identity, **options
            )

    def said(self):
        return self._log.read_text(errors="replace")

    def wait_until_ready(self):
        """Return the address of a server."""
        wait_until(
            lambda: "ready on" in self.said() or self._popen.poll() is not None,
            PATIENCE_S,
            "a server to be ready",
        )
        assert "ready on" in self.said(), self.said()
        return self.said().partition("ready on ")[2].splitlines()[0]

    def call(self, *request):
        """Have the interpreter carry out a step."""
        with contextlib.suppress(BrokenPipeError):
            os.write(self._popen.stdin.fileno(), json.dumps(request).encode() + b"\n")

        readable, _, _ = select.select([self._popen.stdout], [], [], PATIENCE_S)
        if not readable or not (reply := self._popen.stdout.readline()):
            raise Ended(self.said())
        return json.loads(reply)

    def end(self):
        """Close the input, or send SIGTERM to a server. Return the exit code."""
        if self._popen.stdin is None:
            self._popen.terminate()
        else:
            self._popen.stdin.close()
            self._popen.stdout.close()

        try:
            return self._popen.wait(PATIENCE_S)
        except subprocess.TimeoutExpired:
            listing = ["ps", "-o", "pid,stat,wchan:20,args", "--sid", str(self._popen.pid)]
            with open(self._log, "a") as log, contextlib.suppress(FileNotFoundError):
                print(f"killed after {PATIENCE_S} s, with these processes:", file=log, flush=True)
                subprocess.run(listing, stdout=log, check=False)
            os.killpg(self._popen.pid, signal.SIGKILL)
            return self._popen.wait()


class PermanentDaemon:
    """A daemon with its tracker. ``uid`` is None for the current user."""

    def __init__(self, node, uid):
        self._node, self._uid = node, uid
        self._directory = node.make_directory(uid)
        self._running = []
        self.socket = self._directory / "run/daemon.sock"
        self.disks = [self._directory / "cache"]
        self.jobs = 0
        self._variables = node.variables(self._directory, self.socket)

    def add_second_disk(self):
        """Call it before ``start``. A daemon with several disks creates none of them."""
        self.disks[0] = self._node.make_directory(self._uid, self._directory)
        self.disks.append(self._node.make_directory(self._uid, SECOND_DISK))
        self._variables |= LIMIT_OF_TWO_DISKS

    def start(self):
        self._tracker = self._start("tracker", f"--state-dir={self._directory}/state")
        self._start_daemon()

    def restart(self):
        self._running.pop().end()
        self._start_daemon()

    def close(self):
        while self._running:
            self._running.pop().end()
        for directory in (*self.disks, self._directory):
            remove_tree(directory)

    def _start_daemon(self):
        caches = [f"--cache-dir={disk}" for disk in self.disks]
        self._start("daemon", f"--tracker={self._tracker}", *caches, f"--socket={self.socket}")

    def _start(self, role, *options):
        server = Process(
            [self._node.swarmcache, role, "--listen=127.0.0.1:0", *options],
            self._directory / f"{role}.log",
            uid=self._uid,
            variables=self._variables,
            cwd="/",
            stdout=subprocess.DEVNULL,
        )
        self._running.append(server)
        return server.wait_until_ready()


class Node:
    """``programs``: the bin directory of the installation to test."""

    def __init__(self, programs=OWN_PROGRAMS):
        self.swarmcache = f"{programs}/swarmcache"
        self.uid = USER_IDS[os.getpid() % len(USER_IDS)] if os.geteuid() == 0 else None
        self._programs = programs
        self._daemons = {}

        self._directory = Path(tempfile.mkdtemp(dir=FIRST_DISK, prefix=PREFIX)).resolve()
        self._directory.chmod(0o755)
        (self._directory / "config.toml").write_text(SETTINGS)
        program = shutil.copy(interpreter.__file__, self._directory)
        self.interpreter = [str(PYTHON), "-IS", program]
        for file in self._directory.iterdir():
            file.chmod(0o644)
        (self._directory / LINK).symlink_to(".")

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.close()

    def close(self):
        while self._daemons:
            self._daemons.popitem()[1].close()
        remove_tree(self._directory)

    def make_directory(self, uid, parent=None):
        prefix = PREFIX if parent else ""
        directory = Path(tempfile.mkdtemp(dir=parent or self._directory, prefix=prefix)).resolve()
        directory.chmod(0o755)
        if uid is not None:
            os.chown(directory, uid, uid)
        return directory

    def through_link(self, path):
        """Spell a path through a link, as a site's ``/scratch`` is. Under root, it is root's."""
        return self._directory / LINK / path.relative_to(self._directory)

    def variables(self, home, socket):
        return NO_CERTIFICATES | {
            "PATH": f"{self._programs}:{os.defpath}",
            "HOME": str(home),
            "SWARMCACHE_CONFIG": f"{self._directory}/config.toml",
            "SWARMCACHE_SOCKET": str(socket),
        }

    def permanent_daemon(self, kind):
        """The daemon for one more job. Without root, the user's own stands in for root's."""
        if kind == DAEMON_WITH_TWO_DISKS:
            return self._daemon_with_two_disks()

        uid = None if kind in DAEMONS_OF_ROOT else self.uid
        if uid in self._daemons and self._daemons[uid].jobs == JOBS_PER_DAEMON:
            self._daemons.pop(uid).close()
        if uid not in self._daemons:
            self._daemons[uid] = PermanentDaemon(self, uid)
            self._daemons[uid].start()

        self._daemons[uid].jobs += 1
        return self._daemons[uid]

    def _daemon_with_two_disks(self):
        """A new one for each job, because earlier copies would decide which disk a file goes to."""
        if DAEMON_WITH_TWO_DISKS in self._daemons:
            self._daemons.pop(DAEMON_WITH_TWO_DISKS).close()

        daemon = self._daemons[DAEMON_WITH_TWO_DISKS] = PermanentDaemon(self, self.uid)
        daemon.add_second_disk()
        daemon.start()
        return daemon

    def has_two_disks(self):
        if not os.access(SECOND_DISK, os.W_OK):
            return False
        return os.stat(SECOND_DISK).st_dev != os.stat(FIRST_DISK).st_dev

    def can_mount(self):
        return self.can_run("unshare", "-Urm", "true")

    def can_run(self, *words):
        """Whether a command succeeds for the user of the jobs."""
        identity = {} if self.uid is None else {"user": self.uid, "group": self.uid}
        try:
            done = subprocess.run(words, capture_output=True, cwd="/", check=False, **identity)
        except OSError:
            return False
        return done.returncode == 0


def remove_tree(directory):
    """Also the read-only directories of a cache."""
    shutil.rmtree(directory, ignore_errors=True)
    if directory.exists():
        subprocess.run(["chmod", "-R", "u+rwX", directory], check=False)
        shutil.rmtree(directory)
