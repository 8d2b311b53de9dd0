"""The file workers, as real processes."""

import errno
import math
import os
import random
import signal
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from itertools import chain
from pathlib import Path

import pytest

from swarmcache.system.clock import now_s
from swarmcache.system.service import worker_count
from swarmcache.system.service.buffers import own_buffer, private_buffer
from swarmcache.system.workers import operations, pool, worker
from swarmcache.system.workers.operations import (
    CHANGED,
    create,
    examine,
    read_copies,
    read_sources,
)
from swarmcache.system.workers.pool import START_FILES, FileWorkers, file_workers
from testbed.box import wait_until
from tests.support.directories.file_workers import is_running, workers_of

PATIENCE_S = 60
CORES = 3


@pytest.fixture(autouse=True)
def _cores(monkeypatch):
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: set(range(CORES)))
    monkeypatch.setattr(worker_count, "_quota_cores", lambda: CORES)
    monkeypatch.setattr(pool, "IDLE_S", 4 * PATIENCE_S)


@pytest.fixture
def directory(tmp_path):
    fd = os.open(tmp_path, os.O_RDONLY)
    yield fd
    os.close(fd)


@pytest.fixture
def workers():
    """A pool that is up. ``pids``: its processes."""
    earlier, started = workers_of(os.getpid()), FileWorkers()
    started.expect(START_FILES)
    wait_until(lambda: started.is_up, PATIENCE_S, "the workers")
    started.pids = [pid for pid in workers_of(os.getpid()) if pid not in earlier]
    yield started
    started.interrupt()
    wait_for_end(started.pids)


def wait_for_end(pids):
    wait_until(lambda: not any(map(is_running, pids)), PATIENCE_S, "the workers to end")


def results(workers, *arguments, **options):
    return list(chain.from_iterable(workers.run(*arguments, **options)))


def forbid_threads(monkeypatch):
    monkeypatch.setattr(pool, "perform", lambda *_: pytest.fail("a batch ran without a worker"))


def marks(path):
    status = path.stat()
    return status.st_size, status.st_mtime_ns, status.st_ctime_ns, status.st_ino


def random_files(seed):
    """The items of ``create``, and their contents in a buffer that begins within a page."""
    rng, items, offset = random.Random(seed), [], 0
    for number in range(rng.randint(4, 40)):
        size_bytes = rng.choice([0, 1, 4096, rng.randrange(200_000)])
        mode, mtime_ns = rng.choice([0o444, 0o555, 0o666]), rng.randrange(10**18)
        items.append((b"\xff%d" % number, offset, size_bytes, mtime_ns, (mode, -1, -1)))
        offset += size_bytes
    buffer = own_buffer(offset + 77)[77:]
    buffer[:] = rng.randbytes(offset)
    return items, buffer


@pytest.mark.parametrize("in_worker", [False, True])
def test_files_are_created_examined_and_read_back(request, tmp_path, monkeypatch, in_worker):
    workers = request.getfixturevalue("workers") if in_worker else FileWorkers()
    if in_worker:
        forbid_threads(monkeypatch)

    for seed in range(8):
        (top := tmp_path / str(seed)).mkdir()
        fd = os.open(top, os.O_RDONLY)
        request.addfinalizer(lambda fd=fd: os.close(fd))
        items, content = random_files(seed)
        paths = {item[0]: top / os.fsdecode(item[0]) for item in items}

        assert all(results(workers, create, fd, items, buffer=content))
        assert not any(results(workers, create, fd, items, buffer=content))
        for name, offset, size_bytes, mtime_ns, (mode, _, _) in items:
            status = paths[name].stat()
            assert paths[name].read_bytes() == content[offset : offset + size_bytes]
            assert (status.st_mode & 0o7777, status.st_mtime_ns) == (mode, mtime_ns)

        expected = [operations.fields_of(path.lstat()) for path in paths.values()]
        assert results(workers, examine, fd, [*paths, b"no"], True) == [*expected, errno.ENOENT]

        sources = [(name, offset, marks(paths[name])) for name, offset, *_ in items]
        read = own_buffer(len(content) + 1)[:-1]
        assert set(results(workers, read_sources, fd, sources, None, buffer=read)) == {
            top.stat().st_dev
        }
        assert read == content

        read[:] = bytes(len(read))
        assert all(results(workers, read_copies, fd, [item[:3] for item in items], buffer=read))
        assert read == content


def test_a_worker_notices_a_changed_source_and_names_the_file_that_fails(
    workers, tmp_path, directory, monkeypatch
):
    forbid_threads(monkeypatch)
    for name in "abcd":
        (tmp_path / name).write_bytes(b"old")
    files = [(name.encode(), 3 * at, marks(tmp_path / name)) for at, name in enumerate("abcd")]
    os.utime(tmp_path / "b", ns=(0, 0))
    (tmp_path / "c").unlink()
    (tmp_path / "c").symlink_to("a")

    slices = workers.run(read_sources, directory, files, None, buffer=own_buffer(12))

    assert next(slices) == [tmp_path.stat().st_dev, CHANGED]
    with pytest.raises(OSError, match=os.strerror(errno.ELOOP)):
        next(slices)


def test_a_copy_is_never_read_through_a_link(workers, tmp_path, directory, monkeypatch):
    forbid_threads(monkeypatch)
    (tmp_path / "real").mkdir()
    (tmp_path / "real/file").write_bytes(b"secret")
    (tmp_path / "parent").symlink_to("real")
    (tmp_path / "link").symlink_to("real/file")
    os.mkfifo(tmp_path / "fifo")
    files = [(name, 0, 6) for name in (b"parent/file", b"link", b"fifo", b"real", b"real/file")]

    found = results(workers, read_copies, directory, files, buffer=own_buffer(6))

    assert found == [False, False, False, False, True]


def test_no_file_is_begun_after_the_deadline_of_the_gate(workers, tmp_path, directory):
    items, content = random_files(1)
    deadlines = iter([now_s(), math.inf])
    slices = workers.run(create, directory, items, buffer=content, gate=lambda: next(deadlines))

    assert (next(slices), os.listdir(tmp_path)) == ([], [])
    assert next(slices)[0]


def test_a_private_buffer_is_filled_by_the_calling_thread(workers, tmp_path, directory):
    (tmp_path / "file").write_bytes(b"abc")
    buffer = private_buffer(12)
    files = [(b"file", offset, 3) for offset in range(0, 12, 3)]

    assert all(results(workers, read_copies, directory, files, buffer=buffer))
    assert buffer == b"abc" * 4


@pytest.mark.parametrize("victim", range(CORES))
def test_the_batch_of_a_killed_worker_is_done_again(workers, tmp_path, directory, victim):
    (tmp_path / "file").touch()
    expected = [operations.fields_of((tmp_path / "file").lstat())] * 4

    with ThreadPoolExecutor(CORES) as threads:
        calls = []
        # Each batch gets a new lane, and so the next worker, unless an earlier one has ended.
        for pid in workers.pids:
            os.kill(pid, signal.SIGSTOP)
        for _ in range(CORES):
            calls.append(threads.submit(results, workers, examine, directory, [b"file"] * 4, False))
        wait_until(lambda: workers._connections._opened == CORES, PATIENCE_S, "the batches")
        for index, pid in enumerate(workers.pids):
            os.kill(pid, signal.SIGKILL if index == victim else signal.SIGCONT)

        assert [call.result(PATIENCE_S) for call in calls] == [expected] * CORES
    wait_for_end(workers.pids)


def test_an_interrupted_batch_passes_its_gate_again(workers, directory):
    allowed = threading.Event()
    allowed.set()

    def gate():
        if not allowed.is_set():
            raise TimeoutError
        return math.inf

    for pid in workers.pids:
        os.kill(pid, signal.SIGSTOP)
    with ThreadPoolExecutor() as threads:
        call = threads.submit(
            results, workers, examine, directory, [b"."] * 300_000, True, gate=gate
        )
        wait_until(lambda: workers._connections._opened, PATIENCE_S, "the batch")
        allowed.clear()
        workers.interrupt()
        for pid in workers.pids:
            os.kill(pid, signal.SIGCONT)

        assert isinstance(call.exception(PATIENCE_S), TimeoutError)
    wait_for_end(workers.pids)


def test_workers_start_after_many_files_one_per_core(directory):
    earlier, workers = workers_of(os.getpid()), FileWorkers()
    results(workers, examine, directory, [b"."] * (START_FILES - 1), False)
    workers.expect(START_FILES - 1)
    assert not workers._kept

    results(workers, examine, directory, [b"."], False)
    wait_until(lambda: workers.is_up, PATIENCE_S, "the workers")
    pids = set(workers_of(os.getpid())) - set(earlier)
    workers.interrupt()
    assert len(pids) == CORES


@pytest.mark.parametrize(("cores", "memory_mib"), [(1, 64_000), (64, 1000)])
def test_one_core_or_little_memory_gets_no_workers(monkeypatch, cores, memory_mib):
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: set(range(cores)))
    monkeypatch.setattr(worker_count, "_memory_bytes", lambda: memory_mib << 20)
    workers = FileWorkers()

    workers.expect(100 * START_FILES)

    assert not workers._kept


@pytest.mark.parametrize("fault", ["another version", "other rights", "no interpreter"])
def test_unsuitable_workers_get_no_batch(directory, monkeypatch, fault):
    if fault == "another version":
        monkeypatch.setattr(worker, "PROTOCOL", worker.PROTOCOL + 1)
    elif fault == "other rights":
        monkeypatch.setattr(worker, "_RIGHTS", (b"Uid:",))
    else:
        monkeypatch.setattr(sys, "executable", "/nowhere/python")
    workers = FileWorkers()

    workers.expect(START_FILES)

    wait_until(lambda: workers._start_files > START_FILES, PATIENCE_S, "the start to fail")
    assert not workers.is_up
    assert len(results(workers, examine, directory, [b"."] * 9, False)) == 9


def test_a_process_with_other_rights_gets_another_pool(monkeypatch):
    first = file_workers()
    assert file_workers() is first

    monkeypatch.setattr(os, "geteuid", lambda: os.getuid() + 1)

    assert file_workers() is not first


PARENT = """
import os, sys, time
os.sched_getaffinity = lambda _: {0, 1}
from swarmcache.system.service import worker_count
worker_count._quota_cores = lambda: 2
from swarmcache.system.workers import pool
pool.IDLE_S = float(sys.argv[1])
workers = pool.file_workers()
workers.expect(pool.START_FILES)
while not workers.is_up:
    time.sleep(0.001)
print(flush=True)
sys.stdin.read()
"""


def start_parent(idle_s):
    variables = {**os.environ, "SWARMCACHE_SECRET": "swordfish"}
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    return subprocess.Popen([sys.executable, "-c", PARENT, str(idle_s)], env=variables, **pipes)


def test_workers_hold_no_secret_and_end_with_a_killed_parent():
    with start_parent(PATIENCE_S) as parent:
        parent.stdout.readline()
        pids = workers_of(parent.pid)
        variables = [Path(f"/proc/{pid}/environ").read_bytes() for pid in pids]
        parent.kill()

    assert len(pids) == 2
    assert not any(b"swordfish" in each for each in variables)
    wait_for_end(pids)


def test_idle_workers_end():
    with start_parent(0.2) as parent:
        parent.stdout.readline()

        wait_until(lambda: not workers_of(parent.pid), PATIENCE_S, "the workers to end")
        assert parent.poll() is None
