"""The search of a job's tree skips the files that are as they were given, and only those."""

import os
import time

import pytest

from swarmcache.run.logic.protocol import Input, InputKind
from swarmcache.run.workspace.added_files import Copy, Search
from swarmcache.run.workspace.walking import walk
from swarmcache.store.records.reader import RecordReader
from tests.support.directories.cached_trees import Tree, open_cache
from tests.support.run.views import Job

__all__ = ["open_cache"]  # fixture

TICK_S = 0.02  # of the file system's clock


@pytest.fixture
def job(open_cache):
    cache = open_cache()
    Tree("/d", {"a": b"1", "sub/b": b"1", "sub/c": b"1"}).get(cache)
    (job := Job(cache)).link("/d", b"c")
    return job


def a_time_ns():
    """A time that is later than all ctimes so far, and earlier than all further ones."""
    time.sleep(TICK_S)
    now_ns = time.time_ns()
    time.sleep(TICK_S)
    return now_ns


def found(job, since_ns):
    """By name: whether the file is only touched."""
    copy = Copy(Input(InputKind.DATA, b"/d", "D"), bytes(job.top / "d"), since_ns)
    files = Search([copy], [], b"", 0, views=[bytes(job.top)]).files(lambda: None)
    return {file.name: file.is_touched for file in files}


def test_given_files_are_not_looked_up_singly_even_after_another_jobs_links(job, monkeypatch):
    since_ns, asked = a_time_ns(), []
    Job(job.cache, 1).link("/d")
    monkeypatch.setattr(RecordReader, "is_of_job", lambda _, path, status: asked.append(path))

    assert found(job, since_ns) == {} and asked == []


def test_files_from_before_the_end_of_the_request_are_found(job):
    (job.top / "d/new").write_text("1")
    (job.top / "d/sub/c").write_text("22")

    assert found(job, a_time_ns()) == {b"new": False, b"sub/c": False}


def test_an_edit_that_keeps_size_and_mtime_is_found(job):
    path, since_ns = job.top / "d/sub/c", a_time_ns()
    before = path.stat()
    path.write_text("2")
    os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))

    assert found(job, since_ns) == {b"sub/c": True}


def test_a_killed_jobs_directory_that_the_job_has_copied_into_its_tree_is_searched(job):
    (job.top / "d/swarmcache-killed-77").mkdir()
    (job.top / "d/swarmcache-killed-77/resumed").write_text("1")

    assert found(job, a_time_ns()) == {b"swarmcache-killed-77/resumed": False}


def test_a_killed_jobs_directory_is_not_searched_where_it_was_left(job):
    (job.shared / "swarmcache-killed-77").mkdir()
    (job.shared / "swarmcache-killed-77/result").write_text("1")

    names = {os.path.basename(path) for path, _ in walk(bytes(job.shared), lambda _: True)}

    assert b"a" in names and b"result" not in names
