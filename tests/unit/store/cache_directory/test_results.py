"""Which results of ``cp`` outdate a copy, and what a cache directory remembers of them."""

import math
from contextlib import closing

import pytest

from swarmcache.engine.layout.user_tree import User
from swarmcache.engine.wire.local import Outdating, ResultFile
from swarmcache.store.cache_directory.results import note_results
from swarmcache.store.index import result_marks
from tests.support.disk_helpers import ME, a_file, open_cache, publish

OTHER = User(ME.uid + 1, "other")
FUTURE_NS = 1 << 62


@pytest.fixture
def cache(root):
    with closing(open_cache(root)) as cache:
        yield cache


def result_like(version, **changes):
    fields = {"size_bytes": version.size_bytes, "mtime_ns": version.mtime_ns, "ctime_ns": 0}
    return ResultFile(version.path, **fields | {"is_new": False} | changes)


def cached(cache):
    version, data = a_file(10, b"/nfs/x", 1)
    publish(cache, version, data, ME)
    return version


@pytest.mark.parametrize(
    "changes", [{}, {"is_new": True}, {"size_bytes": 9}, {"mtime_ns": 9}, {"ctime_ns": FUTURE_NS}]
)
def test_a_result_outdates_a_copy_unless_that_shows_it(cache, changes):
    outdating = note_results(cache.registry, ME, [result_like(cached(cache), **changes)])

    assert outdating == Outdating([0] if changes else [], [])


@pytest.mark.parametrize(
    ("path", "outdates"),
    [(b"/nfs/new", False), (b"/nfs", False), (b"/nfs/direct", False), (b"/nfs/alias", True)],
)
def test_only_what_shows_another_file_is_outdated(cache, root, path, outdates):
    cached(cache)
    (root / "me/nfs/direct").symlink_to("/nfs/direct")
    (root / "me/nfs/alias").symlink_to("x")

    results = [ResultFile(each, 1, 1, 1, True) for each in (b"relative", path)]

    assert note_results(cache.registry, ME, results).files == ([1] if outdates else [])


def test_each_result_of_a_report_is_marked_and_examined(cache):
    version = cached(cache)
    elsewhere = ResultFile(b"/other/x", 1, 1, 1, True)
    results = [result_like(version), elsewhere, result_like(version, is_new=True)]

    assert note_results(cache.registry, ME, results).files == [2]
    assert cache.index.results.latest_below(ME.uid, b"/other") > 0


def test_a_users_results_do_not_concern_others(cache):
    results = [result_like(cached(cache), is_new=True)]

    assert note_results(cache.registry, OTHER, results) == Outdating([], [])
    assert cache.index.results.latest_below(ME.uid, b"/nfs") == -math.inf


@pytest.mark.parametrize("path", [b"nfs/x", b"/nfs/../x", b"/nfs/\0", b"/nfs/" + b"x" * 4090])
def test_a_path_that_can_have_no_copy_is_ignored(cache, path):
    note_results(cache.registry, ME, [ResultFile(path, 1, 1, 1, True)])

    assert cache.index.database.rows("SELECT * FROM written") == []


@pytest.mark.parametrize(
    ("directory", "expected_s"),
    [(b"/nfs", 2.0), (b"/nfs/a", 1.0), (b"/nfs/a/b", 1.0), (b"/nfs/a/b/c", -math.inf)],
)
def test_a_result_counts_for_the_directories_above_it(cache, directory, expected_s):
    marks = cache.index.results
    marks.mark(ME.uid, [b"/nfs/a/b"], 1.0)
    marks.mark(ME.uid, [b"/nfs/a.b", b"/nfs/a0"], 2.0)
    marks.mark(ME.uid, [b"/nfs/a/b"], 0.5)  # the clock was set back

    assert marks.latest_below(ME.uid, directory) == expected_s


def test_the_time_of_a_dropped_directory_counts_for_all(cache, monkeypatch):
    monkeypatch.setattr(result_marks, "DIRECTORIES_MAX", 2)
    marks, directories = cache.index.results, [b"/1", b"/2", b"/3", b"/4"]

    for written_s, directory in enumerate(directories, 1):
        marks.mark(ME.uid, [directory], written_s)

    assert [marks.latest_below(ME.uid, each) for each in directories] == [2, 2, 3, 4]
