"""Runs a real tracker, daemons and commands on the loopback interface.

    with LocalDaemons(directory) as local:
        node = local.start_daemon("a")
        done = node.run("ls", "--json")

The processes inherit no environment variables.
"""

from __future__ import annotations

import json
import os
import socket
import subprocess
import sys
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import swarmcache
from swarmcache.engine.client.daemon_client import BaseClient
from testbed import fork_server
from testbed.box import wait_until
from testbed.fork_server import NO_CERTIFICATES, Forked

PACKAGE_PARENT = Path(swarmcache.__file__).parent.parent
# For a child process, what the fixture ``_no_swarms_of_others`` does for a test's own.
NO_SWARMS = "from swarmcache.engine.client import local_socket; local_socket.SWARMS_DIRS = ()\n"
COMMAND = [
    sys.executable,
    "-c",
    f"import sys; sys.path.insert(0, {str(PACKAGE_PARENT)!r})\n{NO_SWARMS}"
    "from swarmcache.cli import main; sys.exit(main())",
]
# Runs a command as another user, who may be unable to read this checkout or this Python. So it
# imports the commands first, by rendering help texts and discarding them.
COMMAND_AS = [
    sys.executable,
    "-c",
    f"import contextlib, io, os, sys; sys.path.insert(0, {str(PACKAGE_PARENT)!r})\n{NO_SWARMS}"
    "from swarmcache.cli import main\n"
    "from swarmcache.engine.commands.app import run\n"
    "from swarmcache.engine.client import by_mount, directory_options, parallel_parts\n"
    "from swarmcache.inputs import bundle_get\n"
    "from swarmcache.tools.doctor import checks\n"
    "import encodings.idna\n"
    "with contextlib.redirect_stdout(io.StringIO()): run(['--help']); run(['ls', '--help'])\n"
    "uid = int(sys.argv.pop(1))\n"
    "os.setgroups([]); os.setgid(uid); os.setuid(uid); sys.exit(main())",
]
PATIENCE_S = 30.0


class EndedEarly(Exception):
    """A server exited before it was ready. The message is its stderr."""


class Server:
    """A tracker or daemon process and its log. ``held``: a listening socket to pass to it, as in
    systemd's socket activation."""

    def __init__(
        self,
        log: Path,
        *arguments: str | Path,
        command: Sequence[str | Path] = COMMAND,
        held: socket.socket | None = None,
        forked: bool = False,
    ) -> None:
        self._log = log
        fds = () if held is None else (held.fileno(),)
        if held is not None:
            passing = f'export LISTEN_PID=$$ LISTEN_FDS=1; exec "$@" 3<&{held.fileno()}'
            command = ["/bin/bash", "-c", passing, "bash", *command]
        log.write_bytes(b"")
        with open(log, "ab") as stderr:
            if forked or command is COMMAND:
                null = subprocess.DEVNULL
                self.process = Forked(
                    [*command, *arguments], stdin=null, stdout=null, stderr=stderr, env={}
                )
            else:
                self.process = subprocess.Popen(
                    [*command, *arguments], stderr=stderr, env=NO_CERTIFICATES, pass_fds=fds
                )
        try:
            wait_until(
                lambda: "ready on" in self.said() or self.process.poll() is not None,
                PATIENCE_S,
                f"{arguments[0]} to be ready",
            )
        except BaseException:  # the caller cannot kill it yet
            self.kill()
            raise
        if "ready on" not in self.said():
            raise EndedEarly(self.said())
        self.address = self.said().partition("ready on ")[2].splitlines()[0]

    def said(self) -> str:
        return self._log.read_text()

    def end(self) -> None:
        """Shut it down with SIGTERM."""
        self.process.terminate()
        self.process.wait(timeout=PATIENCE_S)

    def kill(self) -> None:
        self.process.kill()
        self.process.wait(timeout=PATIENCE_S)


class LocalNode(Server):
    """A daemon with its socket and cache directory, and a way to run commands against it."""

    def __init__(
        self,
        directory: Path,
        name: str,
        tracker: str,
        settings: str,
        cache_dir: Path | None,
        command: Sequence[str | Path],
        held: socket.socket | None,
        forked: bool = False,
    ) -> None:
        config = directory / f"config-{name}.toml"
        config.write_text(settings)
        self.cache_dir = cache_dir or directory / f"cache-{name}"
        self.socket = directory / f"run-{name}" / "daemon.sock"
        super().__init__(
            directory / f"daemon-{name}.log",
            "daemon",
            "--config",
            config,
            "--listen",
            "127.0.0.1:0",
            "--tracker",
            tracker,
            "--cache-dir",
            self.cache_dir,
            "--socket",
            self.socket,
            command=command,
            held=held,
            forked=forked,
        )

    def run(
        self, *arguments: str | bytes | Path, uid: int | None = None
    ) -> subprocess.CompletedProcess[bytes]:
        """Run a command as the current user, or as ``uid``, in a job that ends with it."""
        command, *rest = arguments
        # A real ``get`` imports little, and what it needs beyond that on demand.
        run = subprocess.run if command == "get" and uid is None else fork_server.run
        return run(
            [*COMMAND, command, f"--socket={self.socket}", *rest],
            user=uid,
            capture_output=True,
            check=False,
            cwd="/",
            env={},
            start_new_session=True,
            timeout=60,
        )

    def get(self, *files: Path | bytes, uid: int | None = None) -> list[bytes]:
        """Cache these files and return the paths of their copies."""
        done = self.run("get", "--strict", "-0", *files, uid=uid)
        assert done.returncode == 0, done.stderr
        return done.stdout.removesuffix(b"\0").split(b"\0")

    def listed(self, *paths: str | bytes | Path, uid: int | None = None) -> list[dict[str, Any]]:
        """The output of ``ls --json``."""
        done = self.run("ls", "--json", *paths, uid=uid)
        assert done.returncode == 0, done.stderr
        files: list[dict[str, Any]] = json.loads(done.stdout)
        return files

    def status(self, *, measure: bool = False) -> dict[str, Any]:
        with BaseClient(os.fsencode(self.socket)) as client:
            return client.connections.status(measure=measure)

    def wait_for_tracker(self) -> None:
        wait_until(
            lambda: self.status()["node"]["tracker_connected"], PATIENCE_S, "a connected tracker"
        )

    def wait_until_idle(self) -> None:
        """Wait for syncs and uploads, which can outlast a ``get`` and keep its copy from being
        evicted."""

        def idle() -> bool:
            node = self.status()["node"]
            return not node["syncing"] and not node["uploads"]

        wait_until(idle, PATIENCE_S, "durable copies and no uploads")


class LocalDaemons:
    """Starts servers, and kills them all on exit."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._stack = ExitStack()
        self.tracker: Server | None = None

    def __enter__(self) -> LocalDaemons:
        return self

    def __exit__(self, *_: object) -> None:
        self._stack.close()

    def start_tracker(
        self,
        settings: str = "",
        command: Sequence[str | Path] = COMMAND,
        listen: str = "127.0.0.1:0",
        *,
        forked: bool = False,
    ) -> Server:
        """``settings``: in TOML. ``command`` and ``forked``: as in ``start_daemon``."""
        config = self._directory / "config-tracker.toml"
        config.write_text(settings)
        self.tracker = Server(
            self._directory / "tracker.log",
            "tracker",
            "--config",
            config,
            "--listen",
            listen,
            "--state-dir",
            self._directory / "state",
            command=command,
            forked=forked,
        )
        self._stack.callback(self.tracker.kill)
        return self.tracker

    def hold_socket(self, name: str = "a") -> socket.socket:
        """Listen on a daemon's local socket before that daemon starts."""
        path = self._directory / f"run-{name}" / "daemon.sock"
        path.parent.mkdir(mode=0o755)
        held = self._stack.enter_context(socket.socket(socket.AF_UNIX))
        held.bind(bytes(path))
        held.listen()
        return held

    def start_daemon(
        self,
        name: str = "a",
        settings: str = "",
        cache_dir: Path | None = None,
        command: Sequence[str | Path] = COMMAND,
        held: socket.socket | None = None,
        *,
        forked: bool = False,
    ) -> LocalNode:
        """Start a daemon and wait until it is connected to the tracker, if there is one.

        ``settings``: in TOML. ``command``: the program to run in place of ``swarmcache``. ``held``:
        from ``hold_socket``. ``forked``: the fork server can run ``command``.
        """
        # Nothing listens on port 1, so the tracker appears to be down.
        tracker = self.tracker.address if self.tracker is not None else "127.0.0.1:1"
        node = LocalNode(self._directory, name, tracker, settings, cache_dir, command, held, forked)
        self._stack.callback(node.kill)
        if self.tracker is not None:
            node.wait_for_tracker()
        return node
