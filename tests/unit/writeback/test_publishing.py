"""The last steps of ``cp -r``: each new directory is durable before it appears."""

import os

import pytest

from swarmcache.writeback.source_changes import MARKER_MAX_BYTES
from swarmcache.writeback.target import LATER_MTIME
from swarmcache.writeback.tree import publishing
from swarmcache.writeback.tree.publishing import Publication
from tests.support.writeback.copies import cp, errors, visible
from tests.support.writeback.files import MTIME_NS, fail

DIRECTORIES = ["a", "a/inner", "b"]


@pytest.fixture
def local(tmp_path):
    top = tmp_path / "local"
    for name in DIRECTORIES:
        (top / name).mkdir(parents=True)
        (top / name / "file").write_text("old")
    for path in top.rglob("*"):
        os.utime(path, ns=(0, MTIME_NS))
    return top


@pytest.fixture
def remote(tmp_path):
    (tmp_path / "remote").mkdir()
    return tmp_path / "remote"


def test_each_new_directory_is_synced_with_its_mtime_before_any_appears(local, remote, monkeypatch):
    synced = []

    def sync(path):
        synced.append((os.stat(path).st_mtime_ns, visible(remote)))

    monkeypatch.setattr(publishing, "sync", sync)

    assert errors(cp(f"{local}/.", remote)) == {}
    assert synced[: len(DIRECTORIES)] == [(MTIME_NS, {})] * len(DIRECTORIES)


@pytest.mark.parametrize(("module", "call"), [(publishing, "sync"), (os, "rename")])
def test_a_directory_that_cannot_be_finished_is_reported_and_shows_no_file(
    local, remote, monkeypatch, module, call
):
    monkeypatch.setattr(module, call, fail)

    assert errors(cp(local, remote)).keys() == {"local"}
    assert not any(visible(remote).values())


@pytest.mark.parametrize("name", DIRECTORIES)
def test_any_directory_that_cannot_be_synced_withholds_its_tree(local, remote, monkeypatch, name):
    monkeypatch.setattr(publishing, "sync", lambda path: path.endswith(name.encode()) and fail())

    assert errors(cp(local, remote)).keys() == {os.path.basename(name), "local"}
    assert visible(remote) == {}


def test_each_file_whose_twin_appears_meanwhile_gets_a_later_mtime(local, remote, monkeypatch):
    def write_twins(*arguments):
        for name in DIRECTORIES:
            (remote / name / "file").write_text("new")
            os.utime(remote / name / "file", ns=(0, MTIME_NS))
        return Publication(*arguments)

    for name in DIRECTORIES:
        (remote / name).mkdir()
    monkeypatch.setattr(publishing, "Publication", write_twins)

    outcomes = cp(f"{local}/.", remote)

    assert [outcome.notes for outcome in outcomes] == [[LATER_MTIME]] * len(DIRECTORIES)
    assert all(path.stat().st_mtime_ns > MTIME_NS for path in remote.rglob("file"))


@pytest.mark.parametrize(("size_bytes", "is_newest"), [(MARKER_MAX_BYTES + 1, False), (1, True)])
def test_a_marker_waits_for_the_sync_of_data_or_of_the_newest_file(
    local, remote, monkeypatch, size_bytes, is_newest
):
    (local / "first").write_bytes(bytes(size_bytes))
    (local / "marker").write_bytes(bytes(MARKER_MAX_BYTES))
    synced, publication = [], Publication(print, print)
    monkeypatch.setattr(os, "fsync", lambda _: synced.append(os.listdir(remote)))

    publication.publish(
        bytes(local / "first"),
        bytes(remote / "first"),
        os.lstat(local / "first"),
        is_newest=is_newest,
    )
    publication.publish(
        bytes(local / "marker"), bytes(remote / "marker"), os.lstat(local / "marker")
    )

    assert synced == [["first"]]


def test_a_link_that_replaces_a_look_alike_file_leaves_its_target_alone(local, remote):
    link, replaced = local / "link", remote / "link"
    link.symlink_to("a/file")
    replaced.write_text("a/file")
    for path in (link, replaced):
        os.utime(path, ns=(0, MTIME_NS), follow_symlinks=False)

    Publication(print, print).publish(bytes(link), bytes(replaced), os.lstat(link))

    assert (local / "a/file").stat().st_mtime_ns == MTIME_NS


@pytest.mark.parametrize("keeps_mtime", [False, True])
def test_a_file_that_must_keep_its_mtime_does_so_over_a_look_alike(local, keeps_mtime):
    staged, target = local / "a/file", local / "b/file"
    target.write_text("new")
    os.utime(target, ns=(0, MTIME_NS))

    Publication(print, print).publish(
        bytes(staged), bytes(target), staged.stat(), keeps_mtime=keeps_mtime
    )

    assert (target.read_text(), target.stat().st_mtime_ns == MTIME_NS) == ("old", keeps_mtime)


def test_a_skipped_rename_counts_as_progress(tmp_path):
    (staged := tmp_path / "staged").touch()
    steps = []
    renames = Publication(pytest.fail, lambda: steps.append(1), skips=lambda *_: True)

    renames.publish(bytes(staged), bytes(tmp_path / "target"), staged.stat())

    assert (steps, staged.exists()) == ([1], True)
