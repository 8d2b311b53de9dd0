"""Helpers for the tests of cache directories, and for the scripts that those tests kill."""

from __future__ import annotations

import contextlib
import os
import signal
import sqlite3
import subprocess
import sys
import textwrap
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from random import Random

import pytest
from blake3 import blake3

from swarmcache.chunks import CHUNK_SIZE_MIN_BYTES, FileVersion, TinyFile
from swarmcache.engine.layout.user_tree import User
from swarmcache.errors import CacheDirUnusable, NoSpace
from swarmcache.store.cache_directory.cache_dir import CacheDir
from swarmcache.store.downloads.partial import Partial
from swarmcache.store.index.cache_index import CacheIndex
from testbed import fork_server

# The scripts import everything from here.
__all__ = [
    "CHUNK_BYTES",
    "ME",
    "REPOSITORY",
    "CacheDir",
    "CacheDirUnusable",
    "CacheIndex",
    "NoSpace",
    "Path",
    "User",
    "a_file",
    "as_stranger",
    "blake3",
    "change_index",
    "fill",
    "install_together",
    "killed",
    "left_in_partial",
    "make_old",
    "needs_root",
    "object_of",
    "open_cache",
    "os",
    "publish",
    "recovered",
    "run_as",
    "small_file",
    "write",
]

CHUNK_BYTES = 4096
REPOSITORY = Path(__file__).resolve().parents[2]
ME = User(os.geteuid(), "me")
needs_root = pytest.mark.as_root


def open_cache(
    root: Path,
    min_free: Callable[[int], int] = lambda capacity_bytes: 0,
    max_usage: Callable[[int], int] = lambda capacity_bytes: capacity_bytes,
    min_age_s: float = 3600.0,
) -> CacheDir:
    """A cache directory; by default within its limits, and with no eviction during a test."""
    return CacheDir(root, min_free=min_free, max_usage=max_usage, min_age_s=min_age_s)


def a_file(
    size_bytes: int, path: bytes = b"/nfs/corpus/train.hdf", seed: int = 1
) -> tuple[FileVersion, bytes]:
    return FileVersion(
        path, size_bytes, 1_234_567_890_123_456_789 + seed, executable=False
    ), Random(seed).randbytes(size_bytes)


def write(partial: Partial, data: bytes, chunk: int) -> None:
    begin = partial.layout.offset_bytes(chunk)
    piece = data[begin : begin + partial.layout.length_bytes(chunk)]
    partial.write_chunk(chunk, piece, blake3(piece).digest())


def fill(partial: Partial, data: bytes) -> Partial:
    for chunk in range(partial.layout.chunk_count):
        write(partial, data, chunk)
    return partial


def publish(cache: CacheDir, version: FileVersion, data: bytes, *users: User) -> dict[int, str]:
    return fill(cache.downloads.begin(version, CHUNK_BYTES), data).publish(users or [ME])


def install_together(
    cache: CacheDir, files: Sequence[tuple[FileVersion, bytes]], users: Sequence[User]
) -> list[bytes]:
    """Store small files as a batch; returns the version ids of those stored."""
    batch = cache.downloads.begin_batch([version for version, _ in files], CHUNK_SIZE_MIN_BYTES)
    if batch is None:
        return []
    try:
        return batch.install([small_file(*file) for file in files], users)
    finally:
        batch.close()


def small_file(version: FileVersion, data: bytes) -> TinyFile:
    return TinyFile(version.version_id, blake3(data).digest(), data)


def recovered(cache: CacheDir) -> list[bytes]:
    """Hash all unverified replicas; returns the version ids of the good ones."""
    return [version_id for some in cache.checks.recover_undurable() for version_id in some]


def object_of(root: Path, version: FileVersion) -> Path:
    name = version.version_id.hex()
    return root / ".swarmcache" / "objects" / name[:2] / name


def left_in_partial(root: Path) -> list[str]:
    return sorted(os.listdir(root / ".swarmcache" / "partial"))


def change_index(root: Path, statement: str) -> None:
    connection = sqlite3.connect(root / ".swarmcache" / "index.sqlite")
    with connection:
        connection.execute(statement)
    connection.close()


def make_old(root: Path, *versions: FileVersion, age_s: float = 36_000.0) -> None:
    """Backdate the last use of these replicas, the first one furthest."""
    for number, version in enumerate(versions):
        used_s = int(time.time() - age_s) + number
        change_index(
            root,
            f"UPDATE replica SET last_used_s = {used_s}"
            f" WHERE version_id = x'{version.version_id.hex()}'",
        )
        mtime_ns = os.stat(object_of(root, version)).st_mtime_ns
        os.utime(object_of(root, version), ns=(used_s * 10**9, mtime_ns))
        stamp = os.stat(object_of(root, version)).st_ctime_ns
        change_index(
            root,
            f"UPDATE replica SET ctime_ns = {stamp}"
            f" WHERE version_id = x'{version.version_id.hex()}'",
        )


def killed(root: Path, script: str) -> None:
    """Run a script with ``cache`` open on the directory in another process, then kill -9 it."""
    head = """
        import os, signal, sys
        from pathlib import Path
        sys.path.insert(0, sys.argv[1])
        from tests.support.disk_helpers import *
        root = Path(sys.argv[2])
        cache = open_cache(root)
        def die(*ignored): os.kill(os.getpid(), signal.SIGKILL)
    """
    program = textwrap.dedent(head) + textwrap.dedent(script) + "\ndie()\n"
    done = fork_server.run(
        [sys.executable, "-c", program, str(REPOSITORY), str(root)],
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == -signal.SIGKILL, done.stderr


@contextmanager
def as_stranger() -> Iterator[None]:
    """Run the block as an unprivileged user. Needs root."""
    os.seteuid(65534)
    try:
        yield
    finally:
        os.seteuid(0)


def run_as(uid: int, *command: str | Path) -> subprocess.CompletedProcess[bytes]:
    return subprocess.run(
        command, user=uid, group=uid, extra_groups=[], capture_output=True, check=False
    )


def served_files(cache: CacheDir, version_ids: Iterable[bytes]) -> list[TinyFile]:
    """What a peer gets of these files, each of one chunk."""
    served = []
    for version_id in version_ids:
        source = cache.serving.open_source(version_id)
        if source is None:
            continue
        with contextlib.closing(source):
            data = os.pread(source.fd, source.layout.size_bytes, 0)
        if manifest := cache.serving.manifest(version_id):
            served.append(TinyFile(version_id, b"".join(manifest.digests), data))
    return served
