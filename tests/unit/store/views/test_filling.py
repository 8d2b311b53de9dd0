"""The daemon makes a job's tree from one snapshot, within the limits, and keeps its own records."""

import errno
import math
import os
import random
import time
from pathlib import Path

import pytest

from swarmcache.engine.layout.user_tree import User
from swarmcache.engine.wire.local import ViewNews
from swarmcache.engine.wire.snapshot import Entry, Kind
from swarmcache.errors import LocalError, NoSpace
from swarmcache.store.directories.checks import CopyCheck
from swarmcache.store.node.extraction import Extractions
from swarmcache.store.views import store
from tests.support.directories import cached_trees
from tests.support.directories.cached_trees import (
    ME,
    MIB,
    Link,
    Tree,
    content,
    open_cache,
    version_of,
)
from tests.support.run.views import Job
from tests.support.store.repairs import corrupt
from tests.support.users import ANN

__all__ = ["open_cache"]  # fixture

LARGE = b"x" * (MIB + 1)


def replace(path, data):
    path.unlink(missing_ok=True)
    path.write_bytes(data)


def wait_for_next_ctime():
    time.sleep(0.02)


def random_files(rng, generation):
    """A tree in which each new content has a new size, since the mtimes are all the same."""
    files = {}
    for _ in range(rng.randrange(6)):
        name = "/".join(rng.choices("ab", k=rng.randint(1, 3)))
        if not any(f"{name}/".startswith(f"{n}/") or n.startswith(f"{name}/") for n in files):
            new = b"n" * generation
            files[name] = rng.choice([b"", new, LARGE + new, Link(b"../a")])
    return files


@pytest.mark.parametrize("seed", range(3))
def test_a_tree_follows_only_its_own_requests_through_random_snapshots(open_cache, seed):
    cache, rng = open_cache(), random.Random(seed)
    job, former = Job(cache), {}
    for generation in range(1, 12):
        files = random_files(rng, generation)
        tree = Tree("/d", files)
        tree.get(cache)
        assert content(job.top / "d") == former

        assert job.link("/d") == []

        assert content(job.top / "d") == files
        assert sum(1 for _ in (job.top / "d").rglob("*")) == tree.snapshot.entry_count
        former = files


def test_only_the_writable_files_and_locks_are_real_copies(open_cache):
    cache = open_cache()
    files = {"small": b"s", "large": LARGE, "sub/a.db": b"d", "b.db": LARGE, "x.lock": b""}
    shared, job = Tree("/d", files).get(cache), Job(cache)
    (shared / "of_another_job").touch()

    job.link("/d", b"*.db")

    copied = {name for name in files if not (shared / name).samefile(job.top / "d" / name)}
    writable = {name for name in files if (job.top / "d" / name).stat().st_mode & 0o200}
    assert copied == writable == {"sub/a.db", "b.db", "x.lock"}
    assert content(job.top / "d") == files


def test_an_input_within_another_gets_its_real_copies_too(open_cache):
    cache = open_cache()
    shared, job = Tree("/d", {"a": b"a"}).get(cache), Job(cache)
    job.link("/d")

    job.link("/d/a", b"*")

    assert not (shared / "a").samefile(job.top / "d/a")


def test_an_edit_that_hides_a_newer_original_stays_and_is_reported(open_cache):
    cache = open_cache()
    Tree("/d", {"a": b"1", "b": b"1", "sub/c": b"1"}).get(cache)
    job = Job(cache)
    job.link("/d")
    replace(job.top / "d/a", b"mine")
    (job.top / "d/sub").rename(job.top / "d/moved")
    (job.top / "d/sub").symlink_to("moved")
    Tree("/d", {"a": b"22", "b": b"22", "sub/c": b"1", "sub/new": b"2"}).get(cache)

    assert job.link("/d") == [ViewNews(has_conflict=True)]

    assert content(job.top / "d") == {"a": b"mine", "b": b"22", "sub": b"moved", "moved/c": b"1"}


@pytest.mark.parametrize("name", ["a", "large", "sub/z"])
@pytest.mark.parametrize("change", ["replaced", "removed"])
def test_a_copy_that_has_changed_since_its_request_gives_no_tree(open_cache, name, change):
    cache = open_cache()
    shared = Tree("/d", {"a": b"1", "large": LARGE, "sub/z": b"1"}).get(cache)
    job = Job(cache)
    (shared / name).unlink()
    if change == "replaced":
        (shared / name).write_bytes(b"2")

    assert job.link("/d") == [ViewNews(must_repeat=True)]

    assert os.listdir(job.top) == []


def test_the_links_of_trees_make_no_check_read_the_shared_files(open_cache, monkeypatch):
    cache = open_cache()
    tree = Tree("/d", {"a": b"1", "sub/b": b"2", "large": LARGE})
    tree.get(cache)
    monkeypatch.setattr(CopyCheck, "changed_files", lambda *_: pytest.fail("it reads the files"))
    first, second = Job(cache), Job(cache, 1)

    for step in (lambda: first.link("/d"), lambda: second.link("/d"), first.reset, second.reset):
        wait_for_next_ctime()
        step()
        assert tree.is_hit(cache, exact=True)
    assert cache.disks.all[0].serving.take_damaged() == {}


def as_a_small_file(cache, job):
    Tree("/d", {"file": LARGE}).get(cache)
    job.link("/d")
    Tree("/d", {"file": b"small"}).get(cache)
    return version_of(b"/d/file", LARGE)


def at_the_name_of_a_small_file(cache, job):
    Tree("/d", {"file": b"small"}).get(cache)
    cached_trees.store(cache.disks.all[0], b"/d/file", b"small")
    wait_for_next_ctime()
    job.link("/d")
    return version_of(b"/d/file", b"small")


def under_a_second_name_across_a_restart(cache, job):
    Tree("/d", {"file": LARGE}, extra=[Entry(b"twin", Kind.HARD_LINK, target=b"file")]).get(cache)
    job.link("/d")
    job.directory.views = store.Views(job.directory)
    return version_of(b"/d/file", LARGE)


@pytest.mark.parametrize(
    "link", [as_a_small_file, at_the_name_of_a_small_file, under_a_second_name_across_a_restart]
)
def test_a_tree_never_makes_a_replica_suspect(open_cache, link):
    cache = open_cache()
    job = Job(cache)
    version = link(cache, job)

    wait_for_next_ctime()
    job.reset()

    assert cache.verify(version.version_id) == []
    assert version.version_id not in cache.take_damaged()


def test_a_tree_gets_no_suspect_replica(open_cache):
    cache = open_cache()
    shared, job = Tree("/d", {"large": LARGE}).get(cache), Job(cache)
    corrupt(shared / "large", keeps_mtime=True)

    assert job.link("/d") == [ViewNews(must_repeat=True)]


def edit_secretly(path):
    before = path.stat()
    wait_for_next_ctime()
    path.chmod(0o644)
    path.write_bytes(b"!")
    path.chmod(before.st_mode)
    os.utime(path, ns=(0, before.st_mtime_ns))


@pytest.mark.parametrize("when", ["before the tree", "in the tree"])
def test_the_links_of_a_tree_hide_no_edit_of_a_shared_file(open_cache, when):
    cache = open_cache()
    tree = Tree("/d", {"a": b"1"})
    shared, job = tree.get(cache), Job(cache)
    if when == "in the tree":
        job.link("/d")

    edit_secretly(shared / "a")
    job.reset() if when == "in the tree" else job.link("/d")

    assert not tree.is_hit(cache, exact=True)


@pytest.mark.parametrize("is_edited", [False, True])
def test_an_extraction_outlasts_its_trees_unless_a_job_edits_it(open_cache, is_edited):
    cache = open_cache()
    extractions = Extractions(cache.trees)
    build = extractions.begin(ME, b"archive", 4096, 4)
    shared = Path(os.fsdecode(build.path))
    (shared / "sub").mkdir()
    (shared / "sub/a").write_bytes(b"a")
    (shared / "twin").hardlink_to(shared / "sub/a")
    build.commit()
    (shared / "of_another_job").touch()
    job = Job(cache)
    source = shared.relative_to(job.shared)

    wait_for_next_ctime()
    assert job.link(f"/{source}") == []
    assert content(job.top / source) == {"sub/a": b"a", "twin": b"a"}
    assert extractions.lookup(ME, b"archive") == build.path
    edit_secretly(job.top / source / "twin") if is_edited else wait_for_next_ctime()
    job.reset()

    assert extractions.lookup(ME, b"archive") == (None if is_edited else build.path)


def test_real_copies_count_against_the_limits_until_the_job_ends(open_cache):
    cache = open_cache(room_mib=10, min_age_s=math.inf)
    Tree("/d", {"large": 4 * LARGE}).get(cache)
    first, second = Job(cache), Job(cache, 1)
    first.link("/d", b"*")

    with pytest.raises(NoSpace):
        second.link("/d", b"*")
    assert os.listdir(second.top) == []

    first.reset()
    assert second.link("/d", b"*") == []


def test_a_view_is_charged_for_results_and_replaced_versions(open_cache, monkeypatch):
    monkeypatch.setattr(store, "_MEASURE_PAUSE_MIN_S", 0)
    monkeypatch.setattr(store, "_MEASURE_PAUSE_FACTOR", 0)
    cache, data = open_cache(), random.Random(0).randbytes(MIB)
    Tree("/d", {"a": data, "same": data, "large": LARGE}).get(cache)
    job = Job(cache)
    job.link("/d")

    def measured_mib():
        job.directory.views.remove_unused(0)
        return round(job.charge_bytes() / MIB)

    assert measured_mib() == 0
    (job.top / "d/result").write_bytes(data)
    assert measured_mib() == 1
    Tree("/d", {"a": b"new", "same": data, "large": LARGE}).get(cache)
    assert measured_mib() == 2

    job = Job(open_cache(killed=True), 1)
    assert measured_mib() == 2


@pytest.mark.as_root
def test_roots_daemon_gives_the_user_the_directories_and_real_copies_only(open_cache):
    cache, ann = open_cache(), User(ANN, "ann")
    Tree("/d", {"sub/a": b"a", "large": LARGE, "a.db": b"d"}, user=ann).get(cache)
    job = Job(cache, user=ann)

    job.link("/d", b"*.db")

    owners = {path.name: path.stat().st_uid for path in (job.top / "d").rglob("*")}
    assert owners == {"sub": ANN, "a.db": ANN, "a": 0, "large": 0}


@pytest.mark.as_root
def test_roots_daemon_makes_no_real_copy_of_a_file_that_the_user_cannot_read(open_cache):
    cache, ann = open_cache(), User(ANN, "ann")
    shared = Tree("/d", {"a": b"a"}, user=ann).get(cache)
    (shared / "a").chmod(0o400)  # as a private file of root's that the user has moved there
    job = Job(cache, user=ann)

    with pytest.raises(LocalError, match="Permission denied"):
        job.link("/d", b"*")

    assert os.listdir(job.top) == []


def limit_links(monkeypatch, names_max, code=errno.EMLINK):
    link = os.link

    def limited(source, target, *, src_dir_fd=None, **options):
        if os.stat(source, dir_fd=src_dir_fd, follow_symlinks=False).st_nlink >= names_max:
            raise OSError(code, os.strerror(code))
        link(source, target, src_dir_fd=src_dir_fd, **options)

    monkeypatch.setattr(os, "link", limited)


@pytest.mark.parametrize("data", [b"small", LARGE], ids=["small", "large"])
@pytest.mark.parametrize("links_left", [0, 1, 2])
def test_a_file_at_the_limit_of_links_is_copied_once(open_cache, monkeypatch, data, links_left):
    cache = open_cache()
    extra_links = [Entry(name, Kind.HARD_LINK, target=b"a") for name in (b"b", b"c")]
    tree = Tree("/d", {"a": data, "other": b"1"}, extra=extra_links)
    shared, job = tree.get(cache), Job(cache)
    names = (shared / "a").stat().st_nlink
    limit_links(monkeypatch, names + links_left)

    assert job.link("/d") == []

    assert content(job.top / "d") == content(shared)
    assert len({(job.top / "d" / name).stat().st_ino for name in "abc"}) == 1
    assert (shared / "a").stat().st_nlink == names
    assert (shared / "other").samefile(job.top / "d/other")
    assert tree.is_hit(cache, exact=True)


@pytest.mark.parametrize("code", [errno.EMLINK, errno.EPERM])
def test_a_tree_can_be_made_without_any_hard_link(open_cache, monkeypatch, code):
    cache, files = open_cache(), {"small": b"1", "large": LARGE, "link": Link(b"small")}
    Tree("/d", files).get(cache)
    job = Job(cache)
    limit_links(monkeypatch, 1, code)

    assert job.link("/d") == []
    assert job.link("/d") == []

    assert content(job.top / "d") == files


def test_another_failure_of_a_link_is_reported(open_cache, monkeypatch):
    cache = open_cache()
    Tree("/d", {"small": b"1"}).get(cache)
    job = Job(cache)
    limit_links(monkeypatch, 1, errno.ENOSPC)

    with pytest.raises(NoSpace):
        job.link("/d")
