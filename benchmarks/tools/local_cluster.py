"""A context manager that runs a tracker and daemons on loopback, as real processes.

with LocalCluster(directory, nodes=2) as cluster:
    copy, elapsed_s = cluster.nodes[0].get(file)
"""

from __future__ import annotations

import json
import os
import secrets
import signal
import subprocess
import sys
import time
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from types import TracebackType
from typing import Any

from swarmcache.tools.demo.processes import OWN_COMMAND, Program
from testbed import no_cloud

REPOSITORY = Path(__file__).resolve().parents[2]
CONNECT_MAX_S = 10.0
STATUS_PAUSE_S = 0.02
STARTING_MAX = 8  # with more daemons starting on two cores, none may be ready in time
_PRINT_STATUS = "import json, swarmcache; print(json.dumps(swarmcache.Client().status()))"


def clean_environment() -> None:
    """Remove the variables that would distort results from this process and its children.

    These are the user's settings, also for S3, and the one that disables the bytecode cache.
    """
    no_cloud.isolate()
    for name in list(os.environ):
        if name.startswith("SWARMCACHE_"):
            del os.environ[name]
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
    os.environ["PYTHONPATH"] = str(REPOSITORY)


def console_script(directory: Path) -> Path:
    """The installed ``swarmcache``, or one like it in ``directory`` where none is installed."""
    installed = Path(sys.executable).with_name("swarmcache")
    if installed.exists():
        return installed
    script = directory / "swarmcache"
    script.write_text(
        f"#!{sys.executable}\nimport sys\nfrom swarmcache.cli import run\n"
        'if __name__ == "__main__":\n    sys.exit(run())\n'
    )
    script.chmod(0o755)
    return script


def run_timed(command: Sequence[str | Path], socket: Path | None = None) -> tuple[str, float]:
    """Run a program; return its stdout and elapsed seconds. Raises CalledProcessError."""
    environment = {**os.environ, **({"SWARMCACHE_SOCKET": str(socket)} if socket else {})}
    began_s = time.perf_counter()
    # No timeout: with one, Popen.wait polls at intervals of up to 50 ms.
    done = subprocess.run(
        command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, env=environment, check=True
    )
    elapsed_s = time.perf_counter() - began_s
    return os.fsdecode(done.stdout), elapsed_s


def run_job_as(uid: int, command: Sequence[str | Path], socket: Path | None) -> float:
    """The seconds that a user's job takes. Raises ChildProcessError, also for a fallback."""
    began_s = time.monotonic()
    job = subprocess.run(
        command,
        env={"PATH": os.defpath, **({"SWARMCACHE_SOCKET": str(socket)} if socket else {})},
        cwd="/",
        user=uid,
        group=uid,
        extra_groups=[],
        capture_output=True,
        text=True,
        check=False,
    )
    if job.returncode != 0 or "using the original" in job.stderr:
        raise ChildProcessError(job.stderr[-2000:])
    return time.monotonic() - began_s


class Node:
    """A running daemon and its client command."""

    def __init__(self, program: Program, socket: Path, script: Path) -> None:
        self.program = program
        self.pid = program.process.pid
        self.socket = socket
        self._script = script

    def get(self, file: Path, *options: str) -> tuple[Path, float]:
        """``swarmcache get`` as a whole process: the copy, and the seconds that it took.

        Raises ChildProcessError if it printed the original path.
        """
        output, elapsed_s = run_timed([self._script, "get", *options, file], self.socket)
        copy = Path(output.removesuffix("\n"))
        if copy == file.resolve():
            raise ChildProcessError(f"{file} was not cached; the reason is above")
        return copy, elapsed_s

    def remove(self, source: Path) -> None:
        """``swarmcache rm``."""
        run_timed([self._script, "rm", source], self.socket)

    def status(self) -> Any:
        """The status document, from the node's own client, which may be of another release."""
        python = self._script.with_name("python")
        # PYTHONPATH leads to this checkout, which only an installation must ignore.
        program = [str(python), "-I"] if python.exists() else [sys.executable]
        return json.loads(run_timed([*program, "-c", _PRINT_STATUS], self.socket)[0])

    def read_bytes(self) -> int:
        """What the node has read from file servers since it started."""
        return int(self.status()["node"]["read_bytes"])

    def uploaded_bytes(self) -> int:
        """What the node has sent to peers since it started."""
        return int(self.status()["node"]["uploaded_bytes"])

    def wait_until_connected(self) -> None:
        """Poll until the daemon is connected to the tracker. Raises TimeoutError."""
        deadline_s = time.monotonic() + CONNECT_MAX_S
        while not self.status()["node"]["tracker_connected"]:
            if time.monotonic() > deadline_s:
                raise TimeoutError(f"no connection to the tracker: {self.program.stderr_tail()}")
            time.sleep(STATUS_PAUSE_S)

    def reset_peak_rss(self) -> None:
        """Restart the measurement of ``peak_rss_bytes``."""
        Path(f"/proc/{self.pid}/clear_refs").write_text("5")  # proc(5): resets VmHWM

    def peak_rss_bytes(self) -> int:
        """The daemon's peak resident memory."""
        return self._status_number("VmHWM") * 1024

    def wake_ups(self) -> int:
        """How often the thread of the event loop has slept, for an event or for the GIL."""
        return self._status_number("voluntary_ctxt_switches")

    def _status_number(self, wanted: str) -> int:
        for line in Path(f"/proc/{self.pid}/status").read_text().splitlines():
            name, _, value = line.partition(":")
            if name == wanted:
                return int(value.split()[0])
        raise ChildProcessError(f"a daemon has ended: {self.program.stderr_tail()}")


class LocalCluster:
    """Everything lives in ``directory``, caches included, which may fill the whole disk.

    ``command``: an installed ``swarmcache`` that all processes run instead of this checkout.
    ``file_server``: a local directory that counts as a file server's.

    Three attributes may be set before entering. ``cache_dirs``: the caches that are elsewhere, by
    the node's number. ``max_usage``: that setting. ``server_command``: what runs the tracker and
    the daemons.
    """

    def __init__(
        self,
        directory: Path,
        nodes: int = 1,
        encryption: str = "require",
        command: Path | None = None,
        file_server: Path | None = None,
    ) -> None:
        self._client_command = command or console_script(directory)
        self.server_command: Sequence[str] = (str(command),) if command else OWN_COMMAND
        self._encryption = encryption
        self._file_server_paths = [str(file_server)] if file_server else []
        self.nodes: list[Node] = []
        self.cache_dirs: dict[int, Path] = {}
        self.max_usage = "100%"
        self._directory = directory
        self._node_count = nodes
        self._programs = ExitStack()

    def __enter__(self) -> LocalCluster:
        with ExitStack() as started:
            self._start(started)
            self._programs = started.pop_all()
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self._programs.close()

    def _start(self, started: ExitStack) -> None:
        secret = self._directory / "secret"
        secret.touch(mode=0o600)
        secret.write_text(secrets.token_hex(32))
        config = self._directory / "config.toml"
        cache = f'min_free = "0%"\nmax_usage = "{self.max_usage}"\n'
        # A JSON string is also a TOML string.
        cluster = f'secret_file = {json.dumps(str(secret))}\nencryption = "{self._encryption}"\n'
        paths = self._file_server_paths
        file_servers = f"[file_servers.local]\npaths = {json.dumps(paths)}\n" if paths else ""
        config.write_text(f"[cluster]\n{cluster}[cache]\n{cache}{file_servers}")
        self._common = ["--config", str(config), "--log-level", "warning", "--listen"]
        self._common += ["127.0.0.1:0"]
        state_dir = ["--state-dir", str(self._directory / "tracker")]
        tracker = self._run(started, "the tracker", ["tracker", *self._common, *state_dir])
        self._address = tracker.wait_until_ready()
        self.tracker_pid = tracker.process.pid
        for number in range(1, self._node_count + 1):
            if len(self.nodes) >= STARTING_MAX:
                self.nodes[-STARTING_MAX].program.wait_until_ready()
            self.nodes.append(self._start_node(started, number))
        for node in self.nodes:
            node.program.wait_until_ready()
            node.wait_until_connected()

    def _start_node(self, started: ExitStack, number: int) -> Node:
        place = self.place(number)
        place.mkdir(mode=0o700, exist_ok=True)
        socket = place / "run" / "daemon.sock"
        cache_dir = self.cache_dirs.get(number, place / "cache")
        places = ["--cache-dir", str(cache_dir), "--socket", str(socket)]
        daemon = ["daemon", *self._common, "--tracker", self._address, *places]
        return Node(self._run(started, f"node {number}", daemon), socket, self._client_command)

    def place(self, number: int) -> Path:
        """The directory of a node, counted from 1: its cache is ``cache`` in there."""
        return self._directory / f"node{number}"

    def start_node(self, number: int) -> Node:
        """Start a new node or restart a stopped one. Does not wait until it is ready."""
        return self._start_node(self._programs, number)

    def _run(self, started: ExitStack, name: str, arguments: list[str]) -> Program:
        program = Program(name, arguments, os.environ, self.server_command)
        started.callback(_end, program)
        return program


def _end(program: Program) -> None:
    program.process.send_signal(signal.SIGTERM)
    problem = program.end()
    if problem:
        print(problem, file=sys.stderr)
