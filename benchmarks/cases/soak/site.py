"""A site on loopback: a tracker and root's daemons, which can be killed and started again."""

from __future__ import annotations

import json
import random
import secrets
import signal
import socket
import subprocess
import time
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from pathlib import Path

NODES = 3
# A copy must outlast the check of its bytes.
MIN_AGE_S = 20
# Only a hang takes this long, even on a machine that other work overloads.
HANG_S = 600.0
POLL_S = 0.1
# Below the ephemeral ports, so that a server finds its own free when it starts again.
PORTS = range(20000, 30000)


class Server:
    """A tracker or a daemon. All its processes append to one log."""

    def __init__(self, words: Sequence[str | Path], log: Path, environment: dict[str, str]) -> None:
        self.log = log
        self._words = words
        self._environment = environment
        self._starts = 0
        self.start()

    def start(self) -> None:
        with self.log.open("ab") as log:
            self.process = subprocess.Popen(
                self._words, stdin=subprocess.DEVNULL, stdout=log, stderr=log, env=self._environment
            )
        self._starts += 1

    def wait_until_ready(self) -> None:
        """Raises ChildProcessError or TimeoutError."""
        deadline_s = time.monotonic() + HANG_S
        while self.log.read_bytes().count(b" ready on ") < self._starts:
            self.require_running()
            if time.monotonic() > deadline_s:
                raise TimeoutError(f"a server did not start; see {self.log}")
            time.sleep(POLL_S)

    def require_running(self) -> None:
        """Raises ChildProcessError."""
        if self.process.poll() is not None:
            tail = self.log.read_text(errors="replace")[-2000:]
            raise ChildProcessError(
                f"{self.log.stem} exited with {self.process.returncode}: {tail}"
            )

    def kill(self) -> None:
        self.process.send_signal(signal.SIGKILL)
        self.process.wait()


class Site:
    """Lives in ``directory``, which all users can enter. ``sources`` is its file server."""

    def __init__(self, directory: Path, logs: Path, command: Path, cache_bytes: int) -> None:
        self.command = command
        self.directory = directory
        self.sources = directory / "sources"
        self.scratch = directory / "scratch"
        self._logs = logs
        self._cache_bytes = cache_bytes
        self._environment = {
            "PATH": "/usr/bin:/bin",
            "HOME": str(self.scratch),
            "TMPDIR": str(self.scratch),
            "LANG": "C.UTF-8",
            "SWARMCACHE_CONFIG": str(directory / "config.toml"),
        }

    def start(self, stack: ExitStack) -> None:
        """Start all servers. ``stack`` kills them."""
        self.sources.mkdir()
        self.scratch.mkdir()
        self.scratch.chmod(0o1777)
        tracker_port, *daemon_ports = _free_port_pairs(1 + NODES)
        self.data_ports = [port + 1 for port in daemon_ports]
        self._write_settings(tracker_port)

        state = ["--state-dir", str(self.directory / "tracker")]
        self.tracker = self._serve(stack, "tracker", ["tracker", *state], tracker_port)
        self.tracker.wait_until_ready()

        self.daemons = []
        for node, port in enumerate(daemon_ports):
            places = ["--cache-dir", str(self.cache(node)), "--socket", str(self._socket(node))]
            self.daemons.append(self._serve(stack, f"daemon{node}", ["daemon", *places], port))
        for daemon in self.daemons:
            daemon.wait_until_ready()

    @property
    def servers(self) -> list[Server]:
        return [self.tracker, *self.daemons]

    def cache(self, node: int) -> Path:
        return self.directory / f"cache{node}"

    def client_environment(self, node: int) -> dict[str, str]:
        return {**self._environment, "SWARMCACHE_SOCKET": str(self._socket(node))}

    def _socket(self, node: int) -> Path:
        return self.directory / f"run{node}" / "daemon.sock"

    def _write_settings(self, tracker_port: int) -> None:
        secret = self.directory / "secret"
        secret.touch(mode=0o600)
        secret.write_text(secrets.token_hex(32))
        settings = {
            "cluster.secret_file": str(secret),
            "cluster.tracker": f"127.0.0.1:{tracker_port}",
            "file_servers.sources.paths": [str(self.sources)],
            "cache.min_free": "0%",
            "cache.max_usage": self._cache_bytes,
            "cache.min_age": f"{MIN_AGE_S}s",
            "run.cache_dir": str(self.scratch),
        }
        lines = [f"{name} = {json.dumps(value)}\n" for name, value in settings.items()]
        (self.directory / "config.toml").write_text("".join(lines))

    def _serve(self, stack: ExitStack, name: str, words: list[str], port: int) -> Server:
        log = self._logs / f"{name}.log"
        log.write_bytes(b"")
        listen = ["--listen", f"127.0.0.1:{port}"]
        server = Server([self.command, *words, *listen], log, self._environment)
        stack.callback(server.kill)
        return server


def _free_port_pairs(count: int) -> list[int]:
    """Free ports whose successors are free too."""
    ports: list[int] = []
    with ExitStack() as bound:
        while len(ports) < count:
            port = random.choice(PORTS)
            with suppress(OSError):
                for needed in (port, port + 1):
                    bound.enter_context(socket.socket()).bind(("127.0.0.1", needed))
                ports.append(port)
    return ports
