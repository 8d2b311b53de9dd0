"""``submit`` examines a limited part of the mounts of ``run``."""

import os

import pytest

from swarmcache.tools.submit import samples
from swarmcache.tools.submit.job_script import Request, Use
from swarmcache.tools.submit.samples import sample_inputs


@pytest.fixture(autouse=True)
def small_limits(monkeypatch):
    monkeypatch.setattr(samples, "SAMPLE_FILES_MAX", 6)


def create(directory, *names):
    for name in names:
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).touch()


def sample(directory, argument, *exclusions):
    request = Request(bytes(directory / argument), Use.MOUNT, exclusions, bytes(directory))
    files = sample_inputs([[request]])[request]
    return sorted(os.path.relpath(os.fsdecode(file), directory) for file in files)


@pytest.mark.parametrize(
    ("argument", "exclusions", "files"),
    [
        ("set", [], ["set/a.tar", "set/sub/b.tar"]),
        ("set", [b"sub"], ["set/a.tar"]),
        ("set", [b"./set/a.tar"], ["set/sub/b.tar"]),
        ("set/*", [b"a.*"], ["set/sub/b.tar"]),
        ("set/**", [], ["set/a.tar", "set/sub/b.tar"]),
        ("set/**/*.tar", [], ["set/a.tar", "set/sub/b.tar"]),
        ("s*/sub/b.tar", [], ["set/sub/b.tar"]),
        ("set/a", [], ["set/a.tar"]),
        ("list.bundle", [], ["set/sub/b.tar"]),
        ("missing/*", [], []),
    ],
)
def test_each_form_of_a_mount_gives_its_files(tmp_path, argument, exclusions, files):
    create(tmp_path, "set/a.tar", "set/sub/b.tar", "set/.git/HEAD")
    (tmp_path / "list.bundle").write_text("set/sub\n")

    assert sample(tmp_path, argument, *exclusions) == files


def test_the_mounts_of_all_tasks_share_one_limit(tmp_path):
    create(tmp_path, *(f"{name}/{number}" for name in "abc" for number in range(10)))
    copy = Request(bytes(tmp_path / "c"), Use.COPY)
    tasks = [[Request(bytes(tmp_path / name), Use.MOUNT), copy] for name in "ab"]

    assert [len(files) for files in sample_inputs(tasks).values()] == [3, 3]
    assert [len(files) for files in sample_inputs(tasks[:1]).values()] == [6]


def test_of_too_many_mounts_each_task_keeps_its_first():
    tasks = [[Request(b"/missing/%d-%d" % (t, n), Use.MOUNT) for n in range(9)] for t in range(6)]

    assert list(sample_inputs(tasks)) == [task[0] for task in tasks]


@pytest.mark.parametrize("argument", [".", "*/*.tar", "**/*.tar"])
def test_a_walk_that_finds_no_file_ends_early(tmp_path, monkeypatch, argument):
    for number in range(50):
        (tmp_path / str(number)).mkdir()
    listed, scandir = [], os.scandir
    monkeypatch.setattr(os, "scandir", lambda path: listed.append(path) or scandir(path))

    assert sample(tmp_path, argument) == []
    assert len(listed) <= 20


def test_links_are_followed_even_in_a_cycle(tmp_path):
    create(tmp_path, "blob", "set/.git/HEAD")
    (tmp_path / "set/file").symlink_to("../blob")
    assert sample(tmp_path, "set") == ["set/file"]

    (tmp_path / "set/again").symlink_to(".")
    assert len(sample(tmp_path, "set")) <= 6
