"""What a job wrote into the cache is saved, or the agent learns that it is not."""

import ctypes
import errno
import os
import shutil
import signal
import socket
import threading
from pathlib import Path
from types import SimpleNamespace

import pytest

from swarmcache.run.agent import saving
from swarmcache.run.agent.saving import UnsavedLinks
from swarmcache.run.logic import protocol as messages
from swarmcache.run.workspace.added_files import AddedFile, Zone
from swarmcache.run.workspace.removal import remove_tree
from tests.support.descriptors import open_descriptors, opened_since

TOP = "swarmcache-saved-7"
PR_GET_PDEATHSIG = 2  # linux/prctl.h


class Job:
    """A job that has ended, with two places in which its files can be saved."""

    def __init__(self, directory):
        self.directory, self.files = directory, []
        self.first, self.second = directory / "first", directory / "second"
        self.first.mkdir()
        self.second.mkdir()

    def write(self, name, **fields):
        """Add a file, whose content is its name."""
        path = self.directory / "cache" / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(name)
        encoded = name.encode()
        self.files.append(AddedFile(bytes(path), "", Zone.INSIDE, encoded, encoded, **fields))
        return path

    def save(self):
        """Returns whether all is saved, and notes the names that count as saved or as skipped."""
        environ = {"SWARMCACHE_SOCKET": str(self.directory / "absent.sock")}
        logs = [self.directory / "saved", self.directory / "skipped"]
        with logs[0].open("wb", buffering=0) as saved, logs[1].open("wb", buffering=0) as skipped:
            is_saved = saving.save_added_files(
                SimpleNamespace(name="7"),
                self.files,
                environ,
                lambda files: saved.writelines(file.name + b"\n" for file in files),
                lambda files: skipped.writelines(file.name + b"\n" for file in files),
                lambda: None,
            )
        self.saved, self.skipped = (sorted(log.read_text().split()) for log in logs)
        return is_saved


@pytest.fixture
def job(tmp_path, monkeypatch):
    job = Job(tmp_path)
    monkeypatch.setattr(saving._Saver, "_places", lambda _: map(bytes, [job.first, job.second]))
    return job


def node_in(place):
    return place / TOP / socket.gethostname()


def contents_in(place):
    return sorted(path.read_text() for path in place.rglob("*") if path.is_file())


def test_all_files_and_links_are_saved_privately_in_the_first_place(job, capfd):
    names = ["a", "b", "sub/c", "sub/d.bundle"]
    for name in names:
        job.write(name)
    link = job.write("to")
    link.unlink()
    link.symlink_to("nowhere")

    assert job.save()

    assert (job.saved, job.skipped) == ([*names, "to"], [])
    assert [(node_in(job.first) / name).read_text() for name in names] == names
    assert os.readlink(node_in(job.first) / "to") == "nowhere"
    assert (job.first / TOP).stat().st_mode & 0o777 == 0o700
    assert os.listdir(job.second) == []
    assert f"saved in {job.first / TOP}" in capfd.readouterr().out


@pytest.mark.usefixtures("overlapping")
def test_files_of_different_directories_are_written_at_once(job, monkeypatch):
    names = ["a/1", "a/2", "b/3", "c/4"]
    for name in names:
        job.write(name)
    pwrite, barrier = os.pwrite, threading.Barrier(len(names), timeout=30)

    def write_together(*arguments):
        barrier.wait()
        return pwrite(*arguments)

    monkeypatch.setattr(os, "pwrite", write_together)

    assert job.save()
    assert contents_in(job.first) == names


@pytest.mark.parametrize("refused", ["a", "b", "c"])
def test_a_file_that_one_place_refuses_goes_to_the_next(job, refused):
    for name in "abc":
        job.write(name)
    (node_in(job.first) / refused / "in the way").mkdir(parents=True)

    assert job.save()

    assert job.saved == ["a", "b", "c"]
    assert contents_in(job.second) == [refused]


def test_a_file_that_no_place_takes_fails_the_save(job, capfd):
    job.write("a")
    job.write("b")
    (node_in(job.first) / "b/in the way").mkdir(parents=True)
    job.second.rmdir()

    assert not job.save()

    assert (job.saved, job.skipped) == (["a"], [])
    assert f"files: {job.second}: No such file" in capfd.readouterr().out


def test_a_crash_fails_the_save(job, monkeypatch, capfd):
    job.write("a")
    monkeypatch.setattr(saving, "copy_pairs", lambda *_, **__: 1 / 0)

    assert not job.save()

    assert "ZeroDivisionError" in capfd.readouterr().out


def test_only_a_file_with_the_bytes_of_its_original_is_skipped(job, tmp_path):
    for name, original_text in [("edit", "EDIT"), ("same", "same")]:
        original = tmp_path / name
        original.write_text(original_text)
        shutil.copystat(job.write(name, original=bytes(original)), original)

    assert job.save()

    assert (job.saved, job.skipped) == (["edit"], ["same"])


def test_a_touched_copy_whose_original_is_gone_is_no_result(job, tmp_path):
    job.write("new", is_touched=True)
    job.write("edited", original=bytes(tmp_path / "gone"))
    job.write("touched", original=bytes(tmp_path / "gone"), is_touched=True)

    assert job.save()

    assert (job.saved, job.skipped) == (["edited", "new"], ["touched"])


@pytest.mark.parametrize(
    ("mode", "is_own", "is_used"),
    [(0o1777, False, False), (0o1777, True, True), (0o755, False, True)],
)
def test_a_strangers_directory_in_a_public_place_gets_nothing(
    job, monkeypatch, mode, is_own, is_used
):
    job.write("a")
    (job.first / TOP).mkdir()
    job.first.chmod(mode)
    uid = os.geteuid() if is_own else os.geteuid() + 1
    monkeypatch.setattr(saving, "os", SimpleNamespace(**vars(os) | {"geteuid": lambda: uid}))

    assert job.save()

    assert contents_in(job.first if is_used else job.second) == ["a"]


def test_files_are_saved_through_the_nodes_daemon_and_not_cached(job, monkeypatch):
    copy_pairs = saving.copy_pairs

    def checked(*arguments, **options):
        assert os.environ["SWARMCACHE_SOCKET"].endswith("absent.sock")
        assert not options["register"]
        return copy_pairs(*arguments, **options)

    monkeypatch.setattr(saving, "copy_pairs", checked)
    job.write("a")
    before = open_descriptors()

    assert job.save()
    assert opened_since(before) == {}


def test_a_silent_saver_is_killed_but_not_awaited(job, monkeypatch):
    """On a hung file server, even a killed process may not end."""
    fork, children = os.fork, []

    def noted_fork():
        children.append(fork())
        return children[-1]

    monkeypatch.setattr(os, "fork", noted_fork)
    monkeypatch.setattr(saving, "FILE_SERVER_WAIT_S", 0)
    monkeypatch.setattr(saving._Saver, "run", lambda *_: signal.pause())

    assert not job.save()
    assert os.waitpid(children[0], 0)[1] == signal.SIGKILL


def test_a_saver_that_has_closed_its_pipe_is_awaited_for_its_status(job, monkeypatch):
    """The kernel closes the files of a process a moment before its status is there."""
    waitpid, (held, release) = os.waitpid, os.pipe()

    def end_saver_if_awaited(child, options):
        if not options & os.WNOHANG:
            os.write(release, b"x")
        return waitpid(child, options)

    monkeypatch.setattr(os, "waitpid", end_saver_if_awaited)
    monkeypatch.setattr(saving, "_wait_for_exit", lambda *_: True)
    monkeypatch.setattr(saving._Saver, "run", lambda *_: not os.read(held, 1))

    try:
        assert not job.save()
    finally:
        os.write(release, b"x")
        os.close(held), os.close(release)


def test_comparing_files_counts_as_progress(job):
    job.write("a").unlink()
    job.write("b").unlink()
    signs = []

    saver = saving._Saver(None, lambda *counts: signs.append(counts))

    assert saver.run(job.files, print, print)
    assert signs == [(0, 0)] * 2


def test_the_progress_counts_the_saved_files_and_links(job, monkeypatch):
    job.write("file")
    for link in map(job.write, "ab"):
        link.unlink()
        link.symlink_to("file")
    monkeypatch.setenv("SWARMCACHE_SOCKET", str(job.directory / "absent.sock"))
    signs = []

    saver = saving._Saver(SimpleNamespace(name="7"), lambda *counts: signs.append(counts))

    assert saver.run(job.files, print, print)
    assert signs[-1] == (12, 12)
    assert os.listdir(job.second) == []


def test_the_kernel_would_kill_the_saver_with_its_agent(job, monkeypatch):
    def would_be_killed(*_):
        number = ctypes.c_int()
        ctypes.CDLL(None).prctl(PR_GET_PDEATHSIG, ctypes.byref(number))
        return number.value == signal.SIGKILL

    monkeypatch.setattr(saving._Saver, "run", would_be_killed)

    assert job.save()


@pytest.mark.parametrize(("original_s", "written_s"), [(1000, 1000.5), (1000.5, 1000)])
@pytest.mark.parametrize(("content", "is_saved"), [("result", False), ("edited", True)])
def test_a_file_is_compared_with_its_original_if_either_has_whole_seconds(
    job, content, is_saved, original_s, written_s
):
    original = job.directory / "original"
    original.write_text(content)
    os.utime(original, (original_s, original_s))
    os.utime(job.write("result", original=bytes(original)), (written_s, written_s))

    assert job.save()

    assert any(job.first.rglob("result")) == is_saved


@pytest.fixture
def cache(tmp_path):
    (cache := tmp_path / "job/files").mkdir(parents=True)
    return cache


def added(cache, name):
    (cache / name).write_text(name)
    saved_as = f"D/deep/{name}".encode()
    return AddedFile(bytes(cache / name), "--data D", Zone.INSIDE, name.encode(), saved_as)


def kept_below(capfd):
    """The files in the directory that the only report names."""
    report = messages.decode_report(capfd.readouterr().out.encode())
    assert isinstance(report, messages.Unsaved)
    top = Path(report.text.rpartition("stay on this node, in ")[2])
    return {path.read_text() for path in top.rglob("*") if path.is_file()}


def test_only_the_unsaved_files_outlast_the_cache(cache, tmp_path, capfd):
    files = [added(cache, "saved"), added(cache, "unsaved")]
    unsaved = UnsavedLinks("7", {bytes(cache): bytes(tmp_path)})

    unsaved.keep(files, lambda: None)
    unsaved.release(files[:1])
    unsaved.report(files, [bytes(cache)])
    remove_tree(cache.parent)

    assert kept_below(capfd) == {"unsaved"}


def test_nothing_stays_once_all_is_saved(cache, tmp_path):
    files = [added(cache, "a"), added(cache, "b")]
    unsaved = UnsavedLinks("7", {bytes(cache): bytes(tmp_path)})

    unsaved.keep(files, lambda: None)
    unsaved.release(files)

    assert os.listdir(tmp_path) == ["job"]


def test_the_files_are_kept_in_a_new_private_directory(cache, tmp_path):
    for _ in range(2):
        UnsavedLinks("7", {bytes(cache): bytes(tmp_path)}).keep([added(cache, "a")], lambda: None)

    modes = [path.stat().st_mode & 0o777 for path in tmp_path.glob("swarmcache-unsaved-7*")]
    assert modes == [0o700, 0o700]


def test_on_a_full_disk_the_whole_cache_stays(cache, tmp_path, capfd, monkeypatch):
    def no_space(*_):
        raise OSError(errno.ENOSPC, "full")

    files = [added(cache, "a"), added(cache, "b")]
    unsaved = UnsavedLinks("7", {bytes(cache): bytes(tmp_path)})
    monkeypatch.setattr(os, "mkdir", no_space)

    unsaved.keep(files, lambda: None)
    unsaved.report(files, [bytes(cache)])
    remove_tree(cache.parent)

    assert kept_below(capfd) == {"a", "b"}


def test_a_link_is_kept_as_such_and_a_release_removes_only_the_new_directories(cache, tmp_path):
    (place := tmp_path / "place").mkdir()
    (cache / "link").symlink_to("nowhere")
    file, steps = added(cache, "a"), []
    files = [file, file._replace(path=bytes(cache / "link"), saved_as=b"other/link")]
    unsaved = UnsavedLinks("7", {bytes(cache): bytes(place)})

    unsaved.keep(files, lambda: steps.append(None))
    (top,) = place.iterdir()
    assert os.readlink(top / "other/link") == "nowhere"
    assert len(steps) == len(files)

    unsaved.release(files)
    assert os.listdir(place) == []
