"""A hit skips the files that only root can change, and still notices what their user does."""

import os
import time

import pytest

from swarmcache.directories.store import checks
from swarmcache.engine.wire.local import ViewNews
from swarmcache.engine.wire.snapshot import Entry, Kind
from tests.support.directories.cached_trees import MTIME_NS, Tree, content, open_cache, store
from tests.support.directories.costs import FILES, CallsOnFiles
from tests.support.directories.shared_trees import FIRST, ROOT, SharedTree
from tests.support.run.views import Job
from tests.support.watched_disk import watched

__all__ = ["open_cache"]  # fixture

pytestmark = pytest.mark.as_root


TICK_S = 0.02  # of the file system's clock


@pytest.fixture(autouse=True)
def short_time_step(monkeypatch):
    monkeypatch.setattr(checks, "TIME_STEP_NS", int(TICK_S * 1e9))


def settle(cache, tree, writable=()):
    """Make the hit that later ones can rely on."""
    for _ in range(2):  # the first may set the times of directories
        time.sleep(2 * TICK_S)
        assert tree.is_hit(cache, writable, exact=True)


def examined_by_hit(cache, tree, writable=()):
    with watched(calls := CallsOnFiles()):
        assert tree.is_hit(cache, writable, exact=True)
    return calls.total()


def edit(path):
    """Change a file in place, and restore its mode and times."""
    before = path.stat()
    path.chmod(0o644), path.write_bytes(b"?" * before.st_size), path.chmod(before.st_mode)
    os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))


@pytest.mark.parametrize("has_site_copy", [False, True])
def test_a_hit_examines_none_of_roots_files(open_cache, has_site_copy):
    cache, tree = open_cache(), SharedTree("/d", {"sub/file0": b"1"}, FIRST)
    if has_site_copy:
        SharedTree("/d", {"sub/file0": b"1"}, ROOT).get(cache)
    (tree.get(cache) / "result").write_bytes(b"of a job")
    settle(cache, tree)
    Job(cache, user=FIRST).link("/d")

    assert examined_by_hit(cache, tree) == 0


def test_a_directory_that_has_only_just_changed_is_not_relied_on(open_cache, monkeypatch):
    monkeypatch.setattr(checks, "TIME_STEP_NS", 3600 * 10**9)
    cache, tree = open_cache(), Tree("/d", {"file": b"1"}, user=FIRST)
    os.utime(tree.get(cache), ns=(MTIME_NS, MTIME_NS))
    settle(cache, tree)

    assert examined_by_hit(cache, tree) == 1


def test_a_removal_is_noticed_although_the_directorys_mtime_is_restored(open_cache):
    cache, tree = open_cache(), Tree("/d", {"sub/file": b"1"}, user=FIRST)
    directory = tree.get(cache) / "sub"
    settle(cache, tree)

    before = directory.stat()
    (directory / "file").unlink()
    os.utime(directory, ns=(before.st_atime_ns, before.st_mtime_ns))
    time.sleep(2 * TICK_S)

    assert not tree.is_hit(cache, exact=True)


@pytest.mark.parametrize("kind", ["of root's own copy", "private", "put there by the user"])
def test_an_edit_is_noticed_in_a_file_that_its_user_owns(open_cache, kind):
    entry = Entry(b"file", Kind.FILE, 1, MTIME_NS, 1, mode=0o600 if kind == "private" else 0o644)
    user = ROOT if kind == "of root's own copy" else FIRST
    cache, tree = open_cache(), Tree("/d", {"file": b"1"}, user=user, extra=[entry])
    path = tree.get(cache) / "file"
    if kind == "put there by the user":
        os.chown(path, user.uid, -1)
    settle(cache, tree)

    edit(path)

    assert not tree.is_hit(cache, exact=True)


@pytest.mark.slow
def test_a_writable_file_costs_only_the_check_of_its_segment(open_cache):
    cache, tree = open_cache(), Tree("/d", FILES | {"z": b"2"}, user=FIRST)
    path = tree.get(cache, [b"z"]) / "z"
    settle(cache, tree, [b"z"])
    assert examined_by_hit(cache, tree, [b"z"]) < len(FILES)

    path.chmod(0o400)

    assert not tree.is_hit(cache, [b"z"], exact=True)


def test_surplus_is_noticed_in_a_directory_that_a_job_has_added(open_cache):
    cache, tree = open_cache(), Tree("/d", {"file": b"1"}, user=FIRST)
    added = tree.get(cache) / "new"
    added.mkdir(0o700)
    os.chown(added, FIRST.uid, -1)
    settle(cache, tree)

    store(cache, b"/d/new/gone", b"1", FIRST)
    time.sleep(2 * TICK_S)

    scan = {"digest": tree.snapshot.digest, "scanned_s": time.time()}
    assert cache.trees.lookup(tree.source, FIRST, (), **scan) is None


def test_the_first_hit_after_a_crash_examines_every_file(open_cache):
    cache, tree = open_cache(), Tree("/d", {"file": b"1"}, user=FIRST)
    path = tree.get(cache) / "file"
    cache.trees.disks()[0].flush()
    cache = open_cache()
    settle(cache, tree)

    edit(path)

    assert not tree.is_hit(open_cache(killed=True), exact=True)


def test_damage_that_a_jobs_tree_meets_is_repaired_by_the_next_request(open_cache):
    cache, tree = open_cache(), Tree("/d", {"file": b"1"}, user=FIRST)
    path = tree.get(cache) / "file"
    settle(cache, tree)
    path.write_bytes(b"by root")

    assert Job(cache, user=FIRST).link("/d") == [ViewNews(must_repeat=True)]

    assert not tree.is_hit(cache, exact=True)
    assert content(tree.get(cache)) == {"file": b"1"}
