"""Files per second through the Python API: hits, and first requests for files that a peer holds.

Each figure has a baseline, measured alternately:

* One hit per call: a bare round trip with a file descriptor between two Python processes.
* Many hits in one call: ``open``, ``fstat`` and ``stat`` of the same files and their copies.
* One file from a peer per call, as in a data loader: ``get_many`` of as many files.
"""

from __future__ import annotations

import itertools
import multiprocessing
import os
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

from benchmarks.tools.local_cluster import LocalCluster
from benchmarks.tools.report import Figure, Options, Spread, in_turns
from swarmcache import Client

FILES = 1000
QUICK_FILES = 50
TURNS = 10
SIZE_BYTES = 10 * 1024
HITS_PER_S_MIN = 10_000.0
PEER_TURNS = 3
WORKERS = (1, 4)
FROM_PEER_PER_S_MIN = 1000.0
LIST_FILES = 64  # per ``get_many``, like one training batch

ECHO = """
import array, os, socket, sys
listener = socket.socket(socket.AF_UNIX)
listener.bind(sys.argv[1])
listener.listen()
print("ready", flush=True)
connection, _ = listener.accept()
while True:
    data, fds, _, _ = socket.recv_fds(connection, 65536, 1)
    if not data:
        break
    for fd in fds:
        os.close(fd)
    connection.send(data)
"""


def measure(options: Options) -> list[Figure]:
    """Two figures for hits, and one per number of workers for files from a peer."""
    return _hits(options) + _from_peer(options)


def _hits(options: Options) -> list[Figure]:
    with tempfile.TemporaryDirectory(prefix="swarmcache-bench-") as directory:
        files = make_files(Path(directory, "sources"), QUICK_FILES if options.quick else FILES)
        turns = options.choose_runs(TURNS)
        with (
            LocalCluster(Path(directory)) as cluster,
            Client(bytes(cluster.nodes[0].socket)) as client,
            _echo(Path(directory, "echo")) as echo,
        ):
            copies = client.get_many(files, strict=True)

            def call_each() -> None:
                assert all(client.get(file).hit for file in files)

            def call_once() -> None:
                assert all(answer.hit for answer in client.get_many(files))

            def echo_each() -> None:
                for file in files:
                    with open(file, "rb") as opened:
                        socket.send_fds(echo, [b"get\n"], [opened.fileno()])
                        assert echo.recv(65536) == b"get\n"

            def look_at_all() -> None:
                for file, copy in zip(files, copies, strict=True):
                    fd = os.open(file, os.O_RDONLY)
                    os.fstat(fd)
                    os.close(fd)
                    os.stat(copy)

            calls, echoes = in_turns(_per_s(call_each, files), _per_s(echo_each, files), turns)
            many, looks = in_turns(_per_s(call_once, files), _per_s(look_at_all, files), turns)
    found = Spread.of(many)
    met = found.median >= HITS_PER_S_MIN
    return [
        Figure("hits, a call each", Spread.of(calls), "/s", "bare round trip", Spread.of(echoes)),
        Figure(
            f"hits, {len(files)} in one call",
            found,
            "/s",
            "open, fstat, stat",
            Spread.of(looks),
            f">= {HITS_PER_S_MIN:.0f}/s",
            met,
        ),
    ]


def _from_peer(options: Options) -> list[Figure]:
    count = QUICK_FILES if options.quick else max(WORKERS) * LIST_FILES
    with (
        tempfile.TemporaryDirectory(prefix="swarmcache-bench-") as directory,
        LocalCluster(Path(directory), nodes=2) as cluster,
        Client(bytes(cluster.nodes[0].socket)) as holder,
        Client(bytes(cluster.nodes[1].socket)) as client,
    ):
        runs = itertools.count()

        def rate(workers: int, per_call: int) -> float:
            files = make_files(Path(directory, f"sources{next(runs)}"), count)
            for start in range(0, count, LIST_FILES):
                holder.get_many(files[start : start + LIST_FILES], strict=True)
            while holder.status()["node"]["syncing"]:
                time.sleep(0.01)
            return _per_s(lambda: _load(client, files, workers, per_call), files)()

        figures = []
        for workers in WORKERS:
            each, lists = partial(rate, workers, 1), partial(rate, workers, LIST_FILES)
            ours, theirs = map(Spread.of, in_turns(each, lists, options.choose_runs(PEER_TURNS)))
            name, baseline = f"from a peer, a call each, {workers} workers", f"{LIST_FILES} a call"
            target, met = f">= {FROM_PEER_PER_S_MIN:.0f}/s", ours.median >= FROM_PEER_PER_S_MIN
            figures.append(Figure(name, ours, "/s", baseline, theirs, target, met))
    return figures


def _load(client: Client, files: list[Path], workers: int, per_call: int) -> None:
    """Get the files in forked worker processes, as a data loader does."""

    def work(share: list[Path]) -> None:
        for start in range(0, len(share), per_call):
            answers = client.get_many(share[start : start + per_call], strict=True)
            assert all(answer.from_peers_bytes == SIZE_BYTES for answer in answers)

    fork = multiprocessing.get_context("fork")
    processes = [fork.Process(target=work, args=[files[at::workers]]) for at in range(workers)]
    for process in processes:
        process.start()
    for process in processes:
        process.join()
    if any(process.exitcode for process in processes):
        raise ChildProcessError("a worker failed; the reason is above")


def make_files(directory: Path, count: int) -> list[Path]:
    """Create distinct files of 10 KiB."""
    directory.mkdir()
    files = [directory / f"{number:06d}" for number in range(count)]
    for file in files:
        file.write_bytes(os.urandom(SIZE_BYTES))
    return files


def _per_s(run: Callable[[], None], files: list[Path]) -> Callable[[], float]:
    def measure_once() -> float:
        began_s = time.perf_counter()
        run()
        return len(files) / (time.perf_counter() - began_s)

    return measure_once


@contextmanager
def _echo(path: Path) -> Iterator[socket.socket]:
    """A connection to a process that closes what it gets and sends the line back."""
    with (
        subprocess.Popen([sys.executable, "-c", ECHO, path], stdout=subprocess.PIPE) as process,
        socket.socket(socket.AF_UNIX) as connection,
    ):
        assert process.stdout is not None
        process.stdout.readline()
        connection.connect(str(path))
        yield connection
        connection.shutdown(socket.SHUT_RDWR)
