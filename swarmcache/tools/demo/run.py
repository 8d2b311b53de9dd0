"""Runs the demo: a tracker and four daemons on this host fetch one file.

The processes and sockets are real, on loopback. A directory with a random file plays the file
server. The demo needs no root and ignores the user's settings. At the end it removes everything and
verifies that.
"""

from __future__ import annotations

import hashlib
import json
import os
import random
import secrets
import select
import shlex
import shutil
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from itertools import count
from pathlib import Path
from typing import Any, NoReturn

from rich.console import Console
from rich.live import Live
from rich.progress_bar import ProgressBar
from rich.table import Table

import swarmcache
from swarmcache.engine.client import cache_client
from swarmcache.engine.client.daemon_client import BaseClient
from swarmcache.engine.wire.local import Rm
from swarmcache.errors import RemoteError, SwarmcacheError
from swarmcache.tools.demo.processes import DemoFailed, Interrupted, Program, Signals
from swarmcache.values.units import rounded_size

NODES = 4
SLOTS_MAX = 2  # fewer than nodes, so that some nodes never read from the file server
AMPLIFICATION_MAX = 1.01  # the guarantee when no node fails
GET_MAX_S = 100.0
REFRESH_S = 0.1
SPARE_BYTES = 64 << 20  # for cache indexes and other small files
SOCKET_PATH_MAX_BYTES = 107  # as in unix(7)
# With --stay a node needs this long to upload the file once, so that transfers can be watched.
STAY_UPLOAD_S = 20
STAY_RATE_MIN_BYTES_PER_S = 1 << 20

PLAIN_LINE_S = 1.0

FILES_PER_ROUND = 2
# The files of two rounds exist at a time, and are together at most as large as the first file.
SIZE_DIVISOR = 2 * FILES_PER_ROUND
START_SPREAD_S = 4.0
PAUSE_S = 2.0
PIECE_BYTES = 4 << 20


def run_demo(size_bytes: int, *, stay: bool) -> int:
    """Run the demo and return the exit code. Always cleans up."""
    # Not the demo's console: one that a signal interrupts inside ``print`` never flushes again.
    console = Console(highlight=False)
    signals = Signals()
    demo = None
    code = 0
    try:
        demo = Demo(size_bytes, Console(highlight=False), signals, stay=stay)
        demo.run()
    except Interrupted as interrupted:
        console.print("Interrupted.")
        code = 128 + interrupted.number
    except (SwarmcacheError, OSError) as error:
        console.print(f"The demo failed: {error}", markup=False, soft_wrap=True)
        code = 1
    finally:
        signals.ignore()
        bad_ends = demo.stop() if demo is not None else []
        left = demo.clean_up() if demo is not None else []
        signals.restore()
    for bad_end in bad_ends:
        console.print(bad_end, markup=False, soft_wrap=True)
        code = code or 1
    if left:
        console.print("Cleanup failed: " + "; ".join(left), markup=False, soft_wrap=True)
        return code or 1
    console.print("Nothing is left behind: all processes have ended, all files are removed.")
    return code


def _choose_directory(size_bytes: int) -> Path:
    """Choose a new directory on a disk with space for files of this size and their copies.

    Raises DemoFailed.
    """
    needed_bytes = (1 + NODES) * size_bytes + SPARE_BYTES
    places = list(dict.fromkeys([tempfile.gettempdir(), "/var/tmp"]))  # noqa: S108 (a new name)
    for place in places:
        if os.access(place, os.W_OK) and shutil.disk_usage(place).free >= needed_bytes:
            return Path(place).resolve() / f"swarmcache-demo-{secrets.token_hex(4)}"
    raise DemoFailed(
        f"{rounded_size(needed_bytes)} are needed, but not free in"
        f" {' or '.join(places)}; set TMPDIR, or choose a smaller --size"
    )


class Demo:
    """One run of the demo, in its own temporary directory."""

    def __init__(self, size_bytes: int, console: Console, signals: Signals, *, stay: bool) -> None:
        """Choose the paths. Raises DemoFailed if no disk has enough free space."""
        self._directory = _choose_directory(2 * size_bytes if stay else size_bytes)
        self._size_bytes = size_bytes
        self._stay = stay
        self._console = console
        self._signals = signals
        self._socket_directory = self._directory
        if len(bytes(self._socket(NODES))) > SOCKET_PATH_MAX_BYTES:
            self._socket_directory = Path("/tmp") / self._directory.name  # noqa: S108 (a new name)
        self._file = self._directory / "file-server" / "file.bin"
        self._config = self._directory / "config.toml"
        self._environment = _environment()
        self._servers: list[Program] = []
        self._gets: list[Program] = []
        self._clients: list[BaseClient] = []
        self._node_names: dict[str, str] = {}  # by address

    def run(self) -> None:
        """Write the file, start the swarm, fetch the file on all nodes, and check the copies.

        Raises DemoFailed if a step or a check fails.
        """
        show_line = self._console.print
        size = rounded_size(self._size_bytes)
        show_line(f"Writing {size} of random bytes, the file on the file server:")
        show_line(f"  {self._file}", markup=False, soft_wrap=True)
        digest = self._write_file()

        show_line(f"Starting a tracker and {NODES} daemons on the loopback")
        self._start_servers()
        dashboard = self._servers[0].dashboard
        hint = "uploads are slowed down" if self._stay else "--stay keeps it up"
        show_line(f"Dashboard: {dashboard} ({hint})", markup=False, soft_wrap=True)

        show_line(f"On each of the {NODES} nodes concurrently: swarmcache get {self._file.name}")
        started_s = time.monotonic()
        self._start_gets()
        with self._shown() as show:
            self._wait_for_gets(show)
        elapsed_s = time.monotonic() - started_s

        paths = self._check_paths()
        self._check_digests(paths, digest)
        self._show_sources()
        show_line(f"Time from the start of the four commands to the last path: {elapsed_s:.1f} s")
        _wait_until_on_disk(paths)
        if self._stay:
            sockets = [self._socket(number) for number in range(1, NODES + 1)]
            with suppress(Interrupted):  # the regular end
                self._show_how_to_command()
                line = f"The nodes keep fetching new files until Ctrl-C. Watch them at {dashboard}"
                show_line(line, markup=False, soft_wrap=True)
                run_jobs(self._file.parent, sockets, self._size_bytes)

    def _show_how_to_command(self) -> None:
        """Print a command for node 1 whose effect shows on the dashboard."""
        socket, file = shlex.quote(str(self._socket(1))), shlex.quote(str(self._file))
        self._console.print(f"To send a command to a node, name its socket (node1 to node{NODES}):")
        command = f"  SWARMCACHE_SOCKET={socket} swarmcache pin {file}"
        self._console.print(command, markup=False, soft_wrap=True)

    def _socket(self, number: int) -> Path:
        return self._socket_directory / f"node{number}.run" / "daemon.sock"

    # --- steps ------------------------------------------------------------------------------------

    def _write_file(self) -> str:
        """Write the file and return its SHA-256."""
        for directory in {self._directory, self._socket_directory}:
            directory.mkdir(mode=0o700)
        self._file.parent.mkdir()
        return write_random(self._file, self._size_bytes)

    def _start_servers(self) -> None:
        secret = self._directory / "secret"
        secret.touch(mode=0o600)
        secret.write_text(secrets.token_hex(32))
        self._write_config(secret)
        common = ["--config", str(self._config), "--log-level", "warning"]
        state_dir = ["--state-dir", str(self._directory / "tracker")]
        tracker = ["tracker", *common, "--listen", "127.0.0.1:0", *state_dir]
        address = self._start("the tracker", tracker).wait_until_ready()
        for number in range(1, NODES + 1):
            cache, socket = self._directory / f"node{number}" / "cache", self._socket(number)
            cache.parent.mkdir(mode=0o700)
            socket.parent.mkdir(mode=0o700)
            places = ["--cache-dir", str(cache), "--socket", str(socket)]
            daemon = ["daemon", *common, "--listen", "127.0.0.1:0", "--tracker", address, *places]
            self._start(f"node {number}", daemon)
            self._clients.append(BaseClient(bytes(socket)))
        for server in self._servers[1:]:
            self._node_names[server.wait_until_ready()] = server.name

    def _write_config(self, secret: Path) -> None:
        """Write settings that refer only to the demo's directory."""
        rate = max(self._size_bytes // STAY_UPLOAD_S, STAY_RATE_MIN_BYTES_PER_S)
        transfer = f'[transfer]\nupload_rate_max = "{rate}B/s"\n' if self._stay else ""
        # A JSON string is also a valid TOML string.
        self._config.write_text(
            f"[cluster]\nsecret_file = {json.dumps(str(secret))}\n"
            f'[tracker]\nmetrics = "127.0.0.1:0"\n{transfer}'
            '[cache]\nmin_free = "0%"\nmax_usage = "100%"\n'
            f"[file_servers.demo]\nslots_max = {SLOTS_MAX}\n"
            f"paths = [{json.dumps(str(self._file.parent))}]\n"
        )

    def _start(self, name: str, arguments: list[str]) -> Program:
        with self._signals.held():
            server = Program(name, arguments, self._environment)
            self._servers.append(server)
        return server

    def _start_gets(self) -> None:
        for number in range(1, NODES + 1):
            environment = {
                **self._environment,
                "SWARMCACHE_SOCKET": str(self._socket(number)),
            }
            with self._signals.held():
                get = Program(f"get on node {number}", ["get", str(self._file)], environment)
                self._gets.append(get)

    def _wait_for_gets(self, show: _Display) -> None:
        running = select.poll()
        for get in self._gets:
            assert get.process.stdout is not None
            running.register(get.process.stdout, select.POLLIN)
        left, deadline_s = len(self._gets), time.monotonic() + GET_MAX_S
        while left:
            for stdout, _ in running.poll(REFRESH_S * 1000):  # printed its path or exited
                running.unregister(stdout)
                left -= 1
            show.update(self._statuses())
            if time.monotonic() > deadline_s:
                raise DemoFailed(f"no path after {GET_MAX_S:.0f} s")

    def _statuses(self) -> list[dict[str, Any]]:
        return [_status_of(client) for client in self._clients]

    @contextmanager
    def _shown(self) -> Iterator[_Display]:
        """Yield the progress display, which is live on a terminal during the block."""
        display = _Display(self._size_bytes)
        if not self._console.is_terminal:
            display.print_line = lambda line: self._console.print(line, markup=False)
            yield display
            return
        with Live(console=self._console, get_renderable=display.table, refresh_per_second=10):
            yield display

    def _check_paths(self) -> list[str]:
        """Return the printed paths. Raises DemoFailed if one is not in its node's cache."""
        paths = []
        for number, get in enumerate(self._gets, 1):
            path = os.fsdecode(get.output()).removesuffix("\n")
            self._console.print(f"node {number} printed {path}", markup=False, soft_wrap=True)
            node = self._directory / f"node{number}"
            if get.process.wait() != 0 or not path.startswith(f"{node}/cache/"):
                raise DemoFailed(f"{get.name} did not print a cached path: {get.stderr_tail()}")
            paths.append(path)
        if len(set(paths)) != NODES:
            raise DemoFailed("the nodes printed the same path")
        return paths

    def _check_digests(self, paths: list[str], digest: str) -> None:
        with ThreadPoolExecutor(os.cpu_count()) as threads:
            digests = list(threads.map(_sha256, paths))
        for number, found in enumerate(digests, 1):
            self._console.print(f"node {number} SHA-256 {found}")
        if digests != [digest] * NODES:
            raise DemoFailed(f"the file on the file server has SHA-256 {digest}")
        self._console.print("All four copies and the file on the file server are identical.")

    def _show_sources(self) -> None:
        """Show each node's sources. Raises DemoFailed if the file was read more than once."""
        table = Table(title="Where the bytes came from", title_justify="left", title_style="bold")
        table.add_column("to")
        for name in ("file server", *self._node_names.values(), "all"):
            table.add_column(name, justify="right")
        read_bytes = 0
        for name, status in zip(self._node_names.values(), self._statuses(), strict=True):
            from_file_server, from_nodes = _byte_sources(status)
            read_bytes += from_file_server
            cells = [from_file_server, *(from_nodes.get(node, 0) for node in self._node_names)]
            table.add_row(name, *(rounded_size(cell) for cell in [*cells, sum(cells)]))
        self._console.print(table)
        times = read_bytes / self._size_bytes if self._size_bytes else 1.0
        self._console.print(
            f"Read from the file server: {rounded_size(read_bytes)}, {times:.2f} x the file,"
            f" through at most {SLOTS_MAX} nodes at a time.",
            soft_wrap=True,
        )
        if times > AMPLIFICATION_MAX:
            read, size = rounded_size(read_bytes), rounded_size(self._size_bytes)
            raise DemoFailed(f"{read} were read for a file of {size}")

    # --- cleanup ----------------------------------------------------------------------------------

    def stop(self) -> list[str]:
        """Stop all processes. Return a line for each server that has not ended regularly."""
        for client in self._clients:
            client.close()
        # Terminate running gets too, or they would report their stopping daemon as a failure.
        interrupted = [get for get in self._gets if get.process.poll() is None]
        for program in [*interrupted, *self._servers]:
            program.process.terminate()
        for get in self._gets:
            get.end()  # a bad exit code has already been reported
        return [wrong for server in self._servers if (wrong := server.end())]

    def clean_up(self) -> list[str]:
        """Remove all files, after ``stop``. Return a description of each thing that is left."""
        left = []
        for directory in {self._directory, self._socket_directory}:
            try:
                if directory.exists():
                    shutil.rmtree(directory)
            except OSError as error:
                left.append(f"{directory} could not be removed: {error}")
        left += [
            f"process {program.process.pid} ({program.name}) still runs"
            for program in [*self._gets, *self._servers]
            if _is_alive(program.process.pid)
        ]
        return left


def _environment() -> dict[str, str]:
    """Return this environment without swarmcache settings, and with this package on PYTHONPATH."""
    dropped = ("SWARMCACHE_", "PYTHON") if sys.flags.ignore_environment else "SWARMCACHE_"
    kept = {key: text for key, text in os.environ.items() if not key.startswith(dropped)}
    package = str(Path(swarmcache.__path__[0]).resolve().parent)
    kept["PYTHONPATH"] = os.pathsep.join(filter(None, [package, kept.get("PYTHONPATH")]))
    return kept


def _status_of(client: BaseClient) -> dict[str, Any]:
    """Return a daemon's node status, or {} if it is unreachable, which its get will report."""
    try:
        node: dict[str, Any] = client.status()["node"]
    except RemoteError:
        return {}
    return node


def _sha256(path: str) -> str:
    with open(path, "rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def _wait_until_on_disk(paths: list[str]) -> None:
    """Sync the copies. A daemon cannot end while it does that, and would seem to hang."""
    for path in paths:
        with open(path, "rb") as file:
            os.fsync(file.fileno())


def _is_alive(pid: int) -> bool:
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return False
    return True


class _Display:
    """Shows each node's progress: a live table on a terminal, otherwise a line per second."""

    def __init__(self, size_bytes: int) -> None:
        self._size_bytes = size_bytes
        self._sources = [(0, 0)] * NODES  # bytes from the file server, from other nodes
        self._next_line_s = 0.0
        self.print_line: Callable[[str], None] = lambda _: None  # a terminal shows the table

    def update(self, statuses: list[dict[str, Any]]) -> None:
        for number, status in enumerate(statuses):
            if status:
                from_file_server, from_nodes = _byte_sources(status)
                self._sources[number] = (from_file_server, sum(from_nodes.values()))
        if time.monotonic() >= self._next_line_s:
            self._next_line_s = time.monotonic() + PLAIN_LINE_S
            parts = [f"node {n + 1} {self._percent(n)} %" for n in range(len(self._sources))]
            self.print_line("  " + ", ".join(parts))

    def _percent(self, index: int) -> int:
        return 100 * sum(self._sources[index]) // self._size_bytes if self._size_bytes else 100

    def table(self) -> Table:
        table = Table.grid(padding=(0, 2))
        for index, (from_file_server, from_nodes) in enumerate(self._sources):
            done_bytes = from_file_server + from_nodes
            table.add_row(
                f"  node {index + 1}",
                ProgressBar(total=max(1, self._size_bytes), completed=done_bytes, width=30),
                f"{self._percent(index):3} %",
                f"{rounded_size(from_nodes)} from nodes",
                f"{rounded_size(from_file_server)} from the file server",
            )
        return table


def _byte_sources(status: Mapping[str, Any]) -> tuple[int, dict[str, int]]:
    """Return the bytes read from the file server, and those received from each peer address."""
    return int(status.get("read_bytes", 0)), dict(status.get("received_bytes", {}))


def run_jobs(directory: Path, sockets: Sequence[Path], size_bytes: int) -> NoReturn:
    """For ``--stay``: fetch new files in rounds, so that the dashboard has activity.

    Only a signal ends it. ``size_bytes``: of the first file.
    """
    size_max_bytes = size_bytes // SIZE_DIVISOR
    previous: list[Path] = []
    numbers = count(1)
    while True:
        files = [directory / f"job{next(numbers)}.bin" for _ in range(FILES_PER_ROUND)]
        jobs = []
        for file in files:
            write_random(file, random.randint(size_max_bytes // 2, size_max_bytes))
            chosen = random.sample(sockets, len(sockets) - random.randint(0, 1))
            jobs += [(socket, file) for socket in chosen]
        jobs += [(random.choice(sockets), file) for file in previous]  # mostly cache hits
        # Daemon threads, so that an interrupted demo does not wait for them.
        threads = [threading.Thread(target=_job, args=job, daemon=True) for job in jobs]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        time.sleep(PAUSE_S)
        _remove_with_copies(previous, sockets)
        previous = files


def write_random(file: Path, size_bytes: int) -> str:
    """Write a file of random bytes and return its SHA-256."""
    digest = hashlib.sha256()
    with open(file, "wb") as output:
        for start in range(0, size_bytes, PIECE_BYTES):
            piece = os.urandom(min(PIECE_BYTES, size_bytes - start))
            digest.update(piece)
            output.write(piece)
    return digest.hexdigest()


def _job(socket: Path, file: Path) -> None:
    time.sleep(random.uniform(0, START_SPREAD_S))
    with BaseClient(socket) as client:
        client.get(file)


def _remove_with_copies(files: Sequence[Path], sockets: Sequence[Path]) -> None:
    """Remove the files and their copies. A node that the user has killed is skipped."""
    for file in files:
        for socket in sockets:
            with suppress(SwarmcacheError), BaseClient(socket) as client:
                list(cache_client.ask(client.connections, Rm(paths=[bytes(file)])))
        file.unlink()
