"""What a cache directory remembers of the results of ``cp``."""

import math
from contextlib import closing

import pytest

from swarmcache.directories.store.results import has_replaced_copy, note_results
from swarmcache.engine.layout.user_tree import User
from swarmcache.engine.store.index import result_marks
from swarmcache.engine.wire.local import ResultFile
from swarmcache.errors import NoSpace
from tests.support.disk_helpers import ME, a_file, open_cache, publish

OTHER = User(ME.uid + 1, "other")
FUTURE_NS = 1 << 62


@pytest.fixture
def cache(root):
    with closing(open_cache(root)) as cache:
        yield cache


def result_like(version, **changes):
    fields = {"size_bytes": version.size_bytes, "mtime_ns": version.mtime_ns, "ctime_ns": 0}
    return ResultFile(version.path, **fields | changes)


def cached(cache, path=b"/nfs/x", seed=1):
    version, data = a_file(10, path, seed)
    publish(cache, version, data, ME)
    return version


@pytest.mark.parametrize(
    "changes", [{}, {"size_bytes": 9}, {"mtime_ns": 9}, {"ctime_ns": FUTURE_NS}]
)
def test_a_copy_counts_as_replaced_if_it_differs_from_the_result(cache, changes):
    note_results(cache.registry, ME, [result_like(cached(cache), **changes)])

    assert has_replaced_copy(cache.registry, ME, b"/nfs") == bool(changes)
    assert not has_replaced_copy(cache.registry, ME, b"/")


def test_a_directory_has_replaced_copies_until_the_last_is_renewed(cache, monkeypatch):
    monkeypatch.setattr(result_marks, "_PAGE_ROWS", 2)
    paths = [b"/nfs/%d" % number for number in range(5)]
    for path in paths:
        cached(cache, path)
    note_results(cache.registry, ME, [result_like(a_file(10, path, 2)[0]) for path in paths])

    for path in paths[:-1]:
        cached(cache, path, 2)
    assert has_replaced_copy(cache.registry, ME, b"/nfs")

    cached(cache, paths[-1], 2)
    assert not has_replaced_copy(cache.registry, ME, b"/nfs")
    assert not cache.index.results.may_have_replacements(ME.uid, b"/nfs")


def test_a_full_disk_only_costs_a_check_of_the_siblings(cache, monkeypatch):
    def refuse(*_):
        raise NoSpace("full")

    cached(cache)
    note_results(cache.registry, ME, [result_like(a_file(10, b"/nfs/x", 2)[0])])
    cached(cache, seed=2)
    monkeypatch.setattr(cache.index.results, "clear", refuse)

    assert has_replaced_copy(cache.registry, ME, b"/nfs")


def test_a_jobs_own_file_is_no_replaced_copy(cache, root):
    version = cached(cache)
    (root / "me/nfs/own").write_text("by the job")

    note_results(cache.registry, ME, [ResultFile(b"/nfs/own", 1, version.mtime_ns, 0)])

    assert not has_replaced_copy(cache.registry, ME, b"/nfs")


def test_a_users_results_do_not_concern_others(cache):
    note_results(cache.registry, OTHER, [result_like(cached(cache), size_bytes=9)])

    assert not has_replaced_copy(cache.registry, ME, b"/nfs")
    assert cache.index.results.latest_below(ME.uid, b"/nfs") == -math.inf


@pytest.mark.parametrize("path", [b"nfs/x", b"/nfs/../x", b"/nfs/\0", b"/nfs/" + b"x" * 4090])
def test_a_path_that_can_have_no_copy_is_ignored(cache, path):
    note_results(cache.registry, ME, [ResultFile(path, 1, 1, 1)])

    assert cache.index.database.rows("SELECT * FROM written") == []


@pytest.mark.parametrize(
    ("directory", "expected_s"),
    [(b"/nfs", 2.0), (b"/nfs/a", 1.0), (b"/nfs/a/b", 1.0), (b"/nfs/a/b/c", -math.inf)],
)
def test_a_result_counts_for_the_directories_above_it(cache, directory, expected_s):
    marks = cache.index.results
    marks.mark(ME.uid, [b"/nfs/a/b"], 1.0, [])
    marks.mark(ME.uid, [b"/nfs/a.b", b"/nfs/a0"], 2.0, [])
    marks.mark(ME.uid, [b"/nfs/a/b"], 0.5, [])  # the clock was set back

    assert marks.latest_below(ME.uid, directory) == expected_s


def test_the_time_of_a_dropped_directory_counts_for_all(cache, monkeypatch):
    monkeypatch.setattr(result_marks, "DIRECTORIES_MAX", 2)
    marks, directories = cache.index.results, [b"/1", b"/2", b"/3", b"/4"]

    for written_s, directory in enumerate(directories, 1):
        marks.mark(ME.uid, [directory], written_s, [ResultFile(directory + b"/x", 1, 1, 1)])

    assert [marks.latest_below(ME.uid, each) for each in directories] == [2, 2, 3, 4]
    assert [len(marks.some_replacements(ME.uid, each)) for each in directories] == [0, 0, 1, 1]
