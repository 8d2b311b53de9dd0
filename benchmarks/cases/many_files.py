"""A cache of very many tiny files: start-up time, hit latency, eviction and index rebuild.

The baseline is the same sequence on a cache of ``FILES_MIN`` files, so each ratio shows how a cost
grows with the cache. Files and index rows are written directly in the daemon's format. Only a few
have a source, and those are requested repeatedly. A hit is one call of the Python client.
"""

from __future__ import annotations

import os
import pwd
import shutil
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path

from blake3 import blake3

from benchmarks.tools.local_cluster import LocalCluster, Node
from benchmarks.tools.report import Figure, Options, Skipped, Spread
from swarmcache.base.ids import Digest
from swarmcache.chunks import ChunkLayout, FileVersion, Manifest, choose_chunk_size
from swarmcache.client.daemon_client import Client
from swarmcache.config import load
from swarmcache.daemon.sources.examiner import SourceExaminer
from swarmcache.fs.disk_calls import Stamp
from swarmcache.fs.user_tree import User
from swarmcache.records.manifest_files import encode_manifest
from swarmcache.storage.cache_dir import CacheDir
from swarmcache.storage.index.cache_index import CacheIndex
from swarmcache.storage.index.rows import Replica, Trust
from swarmcache.storage.space import OVERHEAD_BYTES, UNCOUNTED_MAX_BYTES

FILES = 1_000_000
QUICK_FILES = 2_000
FIRST_REPLY_MAX_S = 2.0
HIT_MAX_MS = 50.0
# A source, a data block, a manifest block, two inodes and three directory entries.
DISK_BYTES_PER_FILE = 10_000
STORED_BYTES = 2 * 4096
USED_BYTES = STORED_BYTES + OVERHEAD_BYTES
DATA = b"tiny"
REQUESTED = 200  # files that have a source
FILES_MIN = 10 * REQUESTED
FILES_PER_DIRECTORY = 1000
BATCH_ROWS = 10_000
SHARE_TO_FREE = 10  # one tenth
SAMPLING_S = 10.0
QUICK_SAMPLING_S = 0.5
WAIT_MAX_S = 3600.0
PAUSE_S = 0.005


def measure(options: Options) -> list[Figure]:
    """Start-up, hits, memory, eviction of a tenth, and start-up without the index."""
    count = options.files or (QUICK_FILES if options.quick else FILES)
    sampling_s = QUICK_SAMPLING_S if options.quick else SAMPLING_S
    small = _measure_cache(FILES_MIN, sampling_s)
    large = small if count == FILES_MIN else _measure_cache(count, sampling_s)
    return [
        replace(figure, compared_with=f"{FILES_MIN} files", compared_value=baseline.value)
        for figure, baseline in zip(large, small, strict=True)
    ]


def _measure_cache(count: int, sampling_s: float) -> list[Figure]:
    with tempfile.TemporaryDirectory(prefix="swarmcache-bench-") as directory:
        place = Path(directory)
        if shutil.disk_usage(place).free < DISK_BYTES_PER_FILE * count:
            raise Skipped(f"{DISK_BYTES_PER_FILE * count / 2**30:.1f} GiB are needed in {place}")
        # The smallest limit that causes no eviction at start-up.
        allowed_bytes = USED_BYTES * count + UNCOUNTED_MAX_BYTES + OVERHEAD_BYTES
        limits = {"max_usage": str(allowed_bytes), "min_age": "0s"}
        with LocalCluster(place, nodes=0, settings=limits) as cluster:
            bench = _Bench(cluster, place, count, sampling_s)
            bench.make_files()
            return bench.measure()


@dataclass
class _Hits:
    """The latencies of the hits made during a block."""

    times_ms: list[float] = field(default_factory=list)

    def figures(self, what: str, *, limit: bool = False) -> list[Figure]:
        ordered = sorted(self.times_ms)
        parts = {"median": ordered[len(ordered) // 2], "p99": ordered[len(ordered) * 99 // 100]}
        figures = [Figure(f"{what}, {p}", Spread.of([ms]), "ms") for p, ms in parts.items()]
        target = f"<= {HIT_MAX_MS:.0f} ms" if limit else ""
        met = ordered[-1] <= HIT_MAX_MS if limit else None
        return [
            *figures,
            Figure(f"{what}, max", Spread.of(ordered[-1:]), "ms", "", None, target, met),
        ]


class _Bench:
    def __init__(
        self, cluster: LocalCluster, directory: Path, count: int, sampling_s: float
    ) -> None:
        self._cluster = cluster
        self._count = count
        self._sampling_s = sampling_s
        self._sources = directory / "sources"
        self._root = cluster.place(1) / "cache"
        self._user = User(os.getuid(), pwd.getpwuid(os.getuid()).pw_name)
        self._requested = [self._sources / f"{number:09d}" for number in range(REQUESTED)]

    def make_files(self) -> None:
        """Create all files, and an index that lists them as durable."""
        self._cluster.place(1).mkdir(mode=0o700)
        CacheDir(self._root, min_free=lambda _: 0, max_usage=lambda size: size).close()
        for first in range(256):
            (self._objects() / f"{first:02x}").mkdir(mode=0o700)
        index = CacheIndex(str(self._index()))
        began_s = time.monotonic()
        batch: list[Replica] = []
        for version in self._versions():
            batch.append(self._make_file(version))
            if len(batch) == BATCH_ROWS:
                self._insert(index, batch)
                batch = []
        self._insert(index, batch)
        index.close()
        os.sync()
        made_s = time.monotonic() - began_s
        print(f"made {self._count} files in {made_s:.0f} s", file=sys.stderr, flush=True)

    def _versions(self) -> Iterator[FileVersion]:
        self._sources.mkdir()
        examiner = SourceExaminer(load({}, {}, Path("/dev/null")))
        origin = ""
        for path in self._requested:
            path.write_bytes(DATA)
            with path.open("rb") as file:
                version = examiner.examine(file.fileno()).version
            origin = version.origin
            yield version
        examiner.close()
        for number in range(REQUESTED, self._count):
            directory = os.fsencode(self._sources.resolve()) + b"/%06d" % (
                number // FILES_PER_DIRECTORY
            )
            yield FileVersion(directory + b"/%09d" % number, len(DATA), 10**18, origin)

    def _make_file(self, version: FileVersion) -> Replica:
        name = version.version_id.hex()
        path = os.fsencode(self._objects() / name[:2] / name)
        layout = ChunkLayout(version.size_bytes, choose_chunk_size(version.size_bytes))
        manifest = Manifest(layout, (Digest(blake3(DATA).digest()),))
        _write(path + b".manifest", encode_manifest(version, manifest), 0o600)
        _write(path, DATA, 0o444)
        os.utime(path, ns=(10**18, version.mtime_ns))
        link = os.fsencode(self._root / self._user.name) + version.path
        try:
            os.link(path, link)
        except FileNotFoundError:
            self._make_directories(os.path.dirname(version.path))
            os.link(path, link)
        now_s = time.time()
        return Replica(
            version.version_id,
            version.path,
            layout.chunk_size_bytes,
            STORED_BYTES,
            Trust.DOUBTFUL,
            Stamp.of(os.stat(path)),
            created_s=now_s,
            last_used_s=1e9,
            verified_s=now_s,
        )

    def _make_directories(self, path: bytes) -> None:
        at = os.fsencode(self._root / self._user.name)
        for component in path.split(b"/"):
            at = os.path.join(at, component)
            if not os.path.isdir(at):
                os.mkdir(at, 0o700)
                os.chmod(at, 0o1700)  # the daemon's mode

    def _insert(self, index: CacheIndex, replicas: list[Replica]) -> None:
        index.insert_found((replica, [self._user]) for replica in replicas)
        for replica in replicas:
            index.settle(replica.version_id, replica.stamp, Trust.DURABLE)
        index.mark_complete()
        index.database.sync()

    def _objects(self) -> Path:
        return self._root / ".swarmcache" / "objects"

    def _index(self) -> Path:
        return self._root / ".swarmcache" / "index.sqlite"

    def measure(self) -> list[Figure]:
        what = f"{self._count} files: "
        target = f"<= {FIRST_REPLY_MAX_S:.0f} s"
        node, first_s = self._start()
        with self._hits() as after_start:
            time.sleep(self._sampling_s)
        figures = [
            Figure(
                what + "first reply after start",
                Spread.of([first_s]),
                "s",
                "",
                None,
                target,
                first_s <= FIRST_REPLY_MAX_S,
            ),
            *after_start.figures(what + "a hit right after the start"),
        ]
        node.wait_until_connected()
        with self._hits() as quiet:
            time.sleep(self._sampling_s)
        figures += quiet.figures(what + "a hit")
        peak_mib = node.peak_rss_bytes() / 2**20
        figures.append(Figure(what + "peak RSS", Spread.of([peak_mib]), "MiB"))
        figures += self._measure_eviction(node, what)
        self._cluster.end_node(node)
        return figures + self._measure_rebuild(what)

    def _measure_eviction(self, node: Node, what: str) -> list[Figure]:
        """Get a file large enough to evict a tenth of the cache."""
        big = self._sources / "big"
        big.touch()
        os.truncate(big, USED_BYTES * self._count // SHARE_TO_FREE)
        left = self._count - self._count // SHARE_TO_FREE * 9 // 10  # allows for rounding to blocks

        def get_big() -> None:
            with Client(bytes(node.socket)) as client:
                reply = client.get(big)
            if not reply.cached:
                raise ChildProcessError(f"{big} was not cached: {reply.reason}")

        began_s = time.monotonic()
        with self._hits() as hits, ThreadPoolExecutor(1) as thread:
            getting = thread.submit(get_big)
            self._wait(node, lambda count: count <= left or getting.done())
            freed_s = time.monotonic() - began_s
            getting.result()
        return [
            Figure(what + "evicting a tenth", Spread.of([freed_s]), "s"),
            *hits.figures(what + "a hit while a tenth is evicted", limit=True),
        ]

    def _measure_rebuild(self, what: str) -> list[Figure]:
        """Start without the index."""
        index = CacheIndex(str(self._index()))
        listed, _ = index.totals()
        index.close()
        for path in self._index().parent.glob("index.sqlite*"):
            path.unlink()
        began_s = time.monotonic()
        node, first_s = self._start()
        with self._hits() as hits:
            self._wait(node, lambda count: count >= listed)
            listed_s = time.monotonic() - began_s
        peak_mib = node.peak_rss_bytes() / 2**20
        self._cluster.end_node(node)
        return [
            Figure(what + "first reply without index", Spread.of([first_s]), "s"),
            Figure(what + "index rebuild", Spread.of([listed_s]), "s"),
            *hits.figures(what + "a call during the rebuild"),
            Figure(what + "peak RSS during the rebuild", Spread.of([peak_mib]), "MiB"),
        ]

    def _start(self) -> tuple[Node, float]:
        """Start a daemon; also return the seconds until its first cached path."""
        began_s = time.monotonic()
        node = self._cluster.start_node(1)
        with Client(bytes(node.socket)) as client:
            while not client.get(self._requested[0]).cached:
                if time.monotonic() > began_s + WAIT_MAX_S:
                    raise TimeoutError(f"no reply: {node.program.stderr_tail()}")
                time.sleep(PAUSE_S)  # the daemon is not listening yet, or falls back
        return node, time.monotonic() - began_s

    def _wait(self, node: Node, enough: Callable[[int], bool]) -> None:
        """Poll until ``enough`` accepts the number of cached files."""
        with Client(bytes(node.socket)) as client:
            deadline_s = time.monotonic() + WAIT_MAX_S
            while not enough(client.status()["node"]["disk"]["file_count"]):
                if time.monotonic() > deadline_s:
                    raise TimeoutError(f"{node.program.stderr_tail()}")
                time.sleep(0.1)

    @contextmanager
    def _hits(self) -> Iterator[_Hits]:
        """Request cached files one at a time while the block runs."""
        hits = _Hits()
        done = threading.Event()
        socket = bytes(self._cluster.place(1) / "run" / "daemon.sock")

        def request() -> None:
            with Client(socket) as client:
                number = 0
                while not done.is_set():
                    began_s = time.perf_counter()
                    answer = client.get(self._requested[number % REQUESTED])
                    elapsed_ms = (time.perf_counter() - began_s) * 1e3
                    if not answer.cached:
                        raise ChildProcessError(f"not cached: {answer.reason}")
                    if answer.hit:  # without min_age a file may be evicted between two requests
                        hits.times_ms.append(elapsed_ms)
                    number += 1
                    time.sleep(PAUSE_S)  # a light load

        requester = threading.Thread(target=request)
        requester.start()
        try:
            yield hits
        finally:
            done.set()
            requester.join()


def _write(path: bytes, data: bytes, mode: int) -> None:
    fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode)
    os.write(fd, data)
    os.close(fd)
