"""The removal of a job's directories."""

import os
import random
import subprocess
import sys
import threading
from unittest.mock import Mock

import pytest

from swarmcache.engine.client.threads import await_exiting_threads
from swarmcache.run.workspace import removal
from swarmcache.run.workspace.removal import remove_tree
from tests.support.no_threads import refuse_call_threads

MIB = 1 << 20


def test_a_deep_and_closed_tree_is_removed_without_following_its_links(tmp_path):
    top, outside = tmp_path / "top", tmp_path / "outside"
    outside.mkdir()
    (outside / "file").touch()
    top.mkdir()
    fd = os.open(top, os.O_RDONLY)
    for _ in range(sys.getrecursionlimit() + 1):
        os.mkdir("below", dir_fd=fd)
        os.symlink(outside, "link", dir_fd=fd)
        above, fd = fd, os.open("below", os.O_RDONLY, dir_fd=fd)
        os.fchmod(above, 0)
        os.close(above)
    os.close(fd)

    remove_tree(top)

    assert sorted(tmp_path.rglob("*")) == [outside, outside / "file"]


def test_a_tree_is_removed_at_the_limit_of_processes(tmp_path, monkeypatch):
    refuse_call_threads(monkeypatch)
    (tmp_path / "top").mkdir()
    for number in range(2 * removal._BATCH_FILES):  # enough for a second thread
        (tmp_path / f"top/{number}").touch()

    remove_tree(tmp_path / "top")

    assert os.listdir(tmp_path) == []


def test_other_files_are_removed_while_one_waits_for_the_disk(tmp_path, monkeypatch):
    (top := tmp_path / "top").mkdir()
    for number in range(200):
        (top / str(number)).touch()
    unlink, first, overtaken, waits = os.unlink, threading.Lock(), threading.Event(), []

    def slow_at_first(name, **options):
        if first.acquire(blocking=False):
            waits.append(overtaken.wait(10))
        overtaken.set()
        unlink(name, **options)

    monkeypatch.setattr(os, "unlink", slow_at_first)
    remove_tree(top)

    assert (waits, top.exists()) == ([True], False)


@pytest.mark.parametrize("seed", range(10))
def test_a_random_tree_is_removed_whole_and_nothing_else(tmp_path, seed):
    rng, top, outside = random.Random(seed), tmp_path / "top", tmp_path / "outside"
    outside.mkdir()
    (outside / "file").write_bytes(bytes(2 * MIB))
    top.mkdir()
    directories, threads = [top], set(os.listdir("/proc/self/task"))
    for number in range(300):
        path = rng.choice(directories) / os.fsdecode(b"\xff\n%d" % number)
        match rng.choice(["directory", "file", "file", "file", "link", "hard link", "pipe"]):
            case "directory":
                path.mkdir()
                directories.append(path)
            case "file":
                with open(path, "wb") as file:
                    file.truncate(rng.choice([0, 1, 10_000, 2 * MIB]))
            case "link":
                path.symlink_to(rng.choice([outside, outside / "file", top, "missing"]))
            case "hard link":
                path.hardlink_to(outside / "file")
            case "pipe":
                os.mkfifo(path)
    for directory in reversed(directories):
        directory.chmod(rng.choice([0o700, 0o700, 0o700, 0o500, 0o300, 0]))

    remove_tree(top)

    assert sorted(tmp_path.rglob("*")) == [outside, outside / "file"]
    assert (outside / "file").stat().st_size == 2 * MIB
    await_exiting_threads()  # as a fork does
    assert set(os.listdir("/proc/self/task")) <= threads


def test_the_threads_fit_where_stacks_are_as_large_as_the_memory_limit(tmp_path):
    """Grid Engine sets both limits to ``h_vmem``."""
    (top := tmp_path / "top").mkdir()
    for number in range(removal._THREADS * removal._BATCH_FILES):
        (top / str(number)).touch()
    program = (
        "import _thread, pathlib, sys\n"
        "from swarmcache.run.workspace.removal import remove_tree\n"
        "start = _thread.start_new_thread\n"
        "_thread.start_new_thread = lambda *task: (start(*task), print('thread'))\n"
        "remove_tree(pathlib.Path(sys.argv[1]))"
    )
    limited = ["bash", "-c", 'ulimit -s 1000000 -v 1000000; exec "$@"', "-"]

    output = subprocess.check_output([*limited, sys.executable, "-c", program, top], text=True)

    assert "thread" in output
    assert not top.exists()


@pytest.mark.parametrize(("unlink_s", "rounds"), [(10e-6, 1), (10e-3, 3)])
def test_the_threads_return_only_while_unlinks_wait(tmp_path, monkeypatch, unlink_s, rounds):
    (top := tmp_path / "top").mkdir()
    for number in range(6 * removal._BATCH_FILES):
        (top / str(number)).touch()
    concurrently = Mock(wraps=removal._unlink_concurrently)
    clock = Mock(monotonic=lambda: -unlink_s * len(os.listdir(top)))
    monkeypatch.setattr(removal, "time", clock)
    monkeypatch.setattr(removal, "_ROUND_BATCHES", 1)
    monkeypatch.setattr(removal, "_unlink_concurrently", concurrently)

    remove_tree(top)

    assert concurrently.call_count == rounds
    assert not top.exists()
