"""Runs the command, a tracker and daemons on loopback, isolated from the user's settings."""

import os
import re
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack, contextmanager
from pathlib import Path

import swarmcache

PACKAGES = str(Path(swarmcache.__file__).parent.parent)
COMMAND = [
    sys.executable,
    "-I",
    "-c",
    f"import sys; sys.path.insert(0, {PACKAGES!r})\n"
    "from swarmcache.cli import main; sys.exit(main())",
]
TIMEOUT_S = 30


def wait_for(probe, what):
    deadline = time.monotonic() + TIMEOUT_S
    while not (result := probe()):
        assert time.monotonic() < deadline, f"timed out waiting for {what}"
        time.sleep(0.02)
    return result


class Server:
    """A tracker or a daemon. ``settings`` are environment variables without the prefix."""

    def __init__(self, stack, directory, kind, settings):
        directory.mkdir(exist_ok=True)
        self.log = directory / "log"
        self.socket = directory / "socket"
        self.cache = directory / "cache"
        settings = {
            "CONFIG": os.devnull,
            "SOCKET": self.socket,
            "CACHE__DIR": self.cache,
            "CACHE__MIN_FREE": "1MiB",
            "TRACKER__STATE_DIR": directory / "state",
            f"{kind.upper()}__LISTEN": "127.0.0.1:0",
            **settings,
        }
        self.env = {f"SWARMCACHE_{key}": str(value) for key, value in settings.items()}
        self.env |= {"PATH": os.defpath, "HOME": str(directory), "SSL_CERT_FILE": os.devnull}
        with open(self.log, "wb") as log:
            self.process = subprocess.Popen([*COMMAND, kind], stderr=log, env=self.env)
        stack.callback(self.process.wait)
        stack.callback(self.process.kill)

    def logged(self, pattern):
        def search():
            assert self.process.poll() is None, self.log.read_text()
            return re.search(pattern, self.log.read_text())

        return wait_for(search, pattern)[1]

    @property
    def address(self):
        return self.logged(r"ready on (\S+:\d+).*\n")

    def run(self, *arguments, command=COMMAND):
        return subprocess.run(
            [*command, *arguments],
            env=self.env,
            capture_output=True,
            text=True,
            timeout=TIMEOUT_S,
            check=False,
        )


class Cluster:
    def __init__(self, stack, directory):
        self._stack = stack
        self.directory = directory
        self.files = directory / "files"
        self.files.mkdir()
        settings = {"TRACKER__METRICS": "127.0.0.1:0"}
        self.tracker = Server(stack, directory / "tracker", "tracker", settings)

    def daemon(self, name, **settings):
        settings = {
            "CLUSTER__TRACKER": self.tracker.address,
            "FILE_SERVERS__nfs__PATHS": self.files,
            **settings,
        }
        return Server(self._stack, self.directory / name, "daemon", settings)

    def source(self, name, size_bytes):
        path = self.files / name
        path.parent.mkdir(exist_ok=True)
        path.write_bytes(os.urandom(size_bytes))
        os.utime(path, (1_700_000_000, 1_700_000_000))
        return path


@contextmanager
def cluster():
    with ExitStack() as stack:
        directory = stack.enter_context(tempfile.TemporaryDirectory(dir="/var/tmp"))
        yield Cluster(stack, Path(directory).resolve())
