"""A job's files that cannot be saved stay on the node."""

import errno
import os
from pathlib import Path

import pytest

from swarmcache.run.agent.unsaved import Unsaved
from swarmcache.run.logic import protocol as messages
from swarmcache.run.workspace.added_files import AddedFile, Zone
from swarmcache.run.workspace.removal import remove_tree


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
    unsaved = Unsaved("7", {bytes(cache): bytes(tmp_path)})

    unsaved.keep(files, lambda: None)
    unsaved.release(files[:1])
    unsaved.report(files, [bytes(cache)])
    remove_tree(cache.parent)

    assert kept_below(capfd) == {"unsaved"}


def test_nothing_stays_once_all_is_saved(cache, tmp_path):
    files = [added(cache, "a"), added(cache, "b")]
    unsaved = Unsaved("7", {bytes(cache): bytes(tmp_path)})

    unsaved.keep(files, lambda: None)
    unsaved.release(files)

    assert os.listdir(tmp_path) == ["job"]


def test_the_files_are_kept_in_a_new_private_directory(cache, tmp_path):
    for _ in range(2):
        Unsaved("7", {bytes(cache): bytes(tmp_path)}).keep([added(cache, "a")], lambda: None)

    modes = [path.stat().st_mode & 0o777 for path in tmp_path.glob("swarmcache-unsaved-7*")]
    assert modes == [0o700, 0o700]


def test_on_a_full_disk_the_whole_cache_stays(cache, tmp_path, capfd, monkeypatch):
    def no_space(*_):
        raise OSError(errno.ENOSPC, "full")

    files = [added(cache, "a"), added(cache, "b")]
    unsaved = Unsaved("7", {bytes(cache): bytes(tmp_path)})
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
    unsaved = Unsaved("7", {bytes(cache): bytes(place)})

    unsaved.keep(files, lambda: steps.append(None))
    (top,) = place.iterdir()
    assert os.readlink(top / "other/link") == "nowhere"
    assert len(steps) == len(files)

    unsaved.release(files)
    assert os.listdir(place) == []
