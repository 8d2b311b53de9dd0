"""A hit skips the files that only root can change, and still notices what their user does."""

import copy
import os
import stat
import time

import pytest
from msgspec.structs import replace

from swarmcache.engine.wire.local import ViewNews
from swarmcache.engine.wire.snapshot import Entry, Kind
from swarmcache.store.directories import checks
from tests.support.directories.cached_trees import MTIME_NS, Tree, content, open_cache, store
from tests.support.directories.costs import FILES, CallsOnFiles
from tests.support.directories.shared_trees import FIRST, ROOT, SharedTree
from tests.support.disk_helpers import ME
from tests.support.run.views import Job
from tests.support.watched_disk import watched

__all__ = ["open_cache"]  # fixture

TICK_S = 0.02  # of the file system's clock


@pytest.fixture(autouse=True)
def short_time_step(monkeypatch):
    monkeypatch.setattr(checks, "TIME_STEP_NS", int(TICK_S * 1e9))


@pytest.fixture(params=[pytest.param("of root", marks=pytest.mark.as_root), "taken for root's"])
def user(request, monkeypatch):
    """A user whose copies have sealed files. Without root, they can only be declared so."""
    if request.param == "of root":
        return FIRST
    monkeypatch.setattr(checks, "only_root_can_change", lambda *_, **__: True)
    return ME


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


def status(kind, uid):
    return os.stat_result((kind | 0o555, 1, 1, 1, uid, 0, 1, 0, 0, 0))


ROOTS_FILE = status(stat.S_IFREG, 0)


@pytest.mark.parametrize(
    ("last", "user", "is_editable", "expected"),
    [
        (ROOTS_FILE, FIRST, False, True),
        (status(stat.S_IFDIR, FIRST.uid), FIRST, False, True),
        (status(stat.S_IFREG, FIRST.uid), FIRST, False, False),
        (status(stat.S_IFLNK, FIRST.uid), FIRST, False, False),
        (None, FIRST, False, False),
        (ROOTS_FILE, ROOT, False, False),
        (ROOTS_FILE, FIRST, True, False),
    ],
)
def test_only_roots_files_in_another_users_copy_are_sealed(last, user, is_editable, expected):
    assert (
        checks.only_root_can_change([ROOTS_FILE, last], user, is_editable=is_editable) == expected
    )


def test_only_the_check_of_the_same_record_spares_a_hit_its_files(open_cache, user):
    cache, tree = open_cache(), Tree("/d", {"file": b"1"}, user=user)
    tree.get(cache)
    settle(cache, tree)
    assert examined_by_hit(cache, tree) == 0

    [cached] = cache.trees.disks()[0].all()
    cached.last_full_check = replace(cached.last_full_check, record=copy.copy(cached.record))

    assert examined_by_hit(cache, tree) == 1


def test_a_hit_of_a_list_takes_no_other_file_for_surplus(open_cache):
    cache, tree = open_cache(), Tree("/d", {"file": b"1"}, selection=b"some")
    tree.get(cache)
    store(cache, b"/d/other", b"2")
    [cached] = cache.trees.disks()[0].all()

    assert tree.is_hit(cache, exact=True)
    assert cached.last_full_check.unlisted == []


def test_every_hit_examines_the_files_that_are_not_sealed(open_cache):
    cache, tree = open_cache(), Tree("/d", {"file": b"1"})
    path = tree.get(cache) / "file"
    settle(cache, tree)
    assert examined_by_hit(cache, tree) == 1

    edit(path)

    assert not tree.is_hit(cache, exact=True)


@pytest.mark.as_root
@pytest.mark.parametrize("has_site_copy", [False, True])
def test_a_hit_examines_none_of_roots_files(open_cache, has_site_copy):
    cache, tree = open_cache(), SharedTree("/d", {"sub/file0": b"1"}, FIRST)
    if has_site_copy:
        SharedTree("/d", {"sub/file0": b"1"}, ROOT).get(cache)
    (tree.get(cache) / "result").write_bytes(b"of a job")
    settle(cache, tree)
    Job(cache, user=FIRST).link("/d")

    assert examined_by_hit(cache, tree) == 0


def test_a_directory_that_has_only_just_changed_is_not_relied_on(open_cache, monkeypatch, user):
    monkeypatch.setattr(checks, "TIME_STEP_NS", 3600 * 10**9)
    cache, tree = open_cache(), Tree("/d", {"file": b"1"}, user=user)
    os.utime(tree.get(cache), ns=(MTIME_NS, MTIME_NS))
    settle(cache, tree)

    assert examined_by_hit(cache, tree) == 1


def test_a_removal_is_noticed_although_the_directorys_mtime_is_restored(open_cache, user):
    cache, tree = open_cache(), Tree("/d", {"sub/file": b"1"}, user=user)
    directory = tree.get(cache) / "sub"
    settle(cache, tree)

    before = directory.stat()
    (directory / "file").unlink()
    os.utime(directory, ns=(before.st_atime_ns, before.st_mtime_ns))
    time.sleep(2 * TICK_S)

    assert not tree.is_hit(cache, exact=True)


@pytest.mark.as_root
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


@pytest.mark.as_root
@pytest.mark.slow
def test_a_writable_file_costs_only_the_check_of_its_segment(open_cache):
    cache, tree = open_cache(), Tree("/d", FILES | {"z": b"2"}, user=FIRST)
    path = tree.get(cache, [b"z"]) / "z"
    settle(cache, tree, [b"z"])
    assert examined_by_hit(cache, tree, [b"z"]) < len(FILES)

    path.chmod(0o400)

    assert not tree.is_hit(cache, [b"z"], exact=True)


def test_surplus_is_noticed_in_a_directory_that_a_job_has_added(open_cache, user):
    cache, tree = open_cache(), Tree("/d", {"file": b"1"}, user=user)
    added = tree.get(cache) / "new"
    added.mkdir(0o700)
    os.chown(added, user.uid, -1)
    settle(cache, tree)

    store(cache, b"/d/new/gone", b"1", user)
    time.sleep(2 * TICK_S)

    scan = {"digest": tree.snapshot.digest, "scanned_s": time.time()}
    assert cache.trees.lookup(tree.source, user, (), **scan) is None


@pytest.mark.as_root
def test_the_first_hit_after_a_crash_examines_every_file(open_cache):
    cache, tree = open_cache(), Tree("/d", {"file": b"1"}, user=FIRST)
    path = tree.get(cache) / "file"
    cache.trees.disks()[0].flush()
    cache = open_cache()
    settle(cache, tree)

    edit(path)

    assert not tree.is_hit(open_cache(killed=True), exact=True)


@pytest.mark.as_root
def test_damage_that_a_jobs_tree_meets_is_repaired_by_the_next_request(open_cache):
    cache, tree = open_cache(), Tree("/d", {"file": b"1"}, user=FIRST)
    path = tree.get(cache) / "file"
    settle(cache, tree)
    path.write_bytes(b"by root")

    assert Job(cache, user=FIRST).link("/d") == [ViewNews(must_repeat=True)]

    assert not tree.is_hit(cache, exact=True)
    assert content(tree.get(cache)) == {"file": b"1"}
