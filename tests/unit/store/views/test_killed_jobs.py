"""The daemon moves aside what a killed job has written, charges it, and lets it expire."""

import errno
import itertools
import math
import os
from collections import Counter
from pathlib import Path
from unittest.mock import Mock

import pytest

from swarmcache.engine.layout.user_tree import User
from swarmcache.engine.logic.refusals import Kept, Limit, Reader, Refusal, RefusedRequest
from swarmcache.errors import LocalError
from swarmcache.store.records.killed import set_aside
from swarmcache.store.records.written import Role, roles_in
from swarmcache.store.views.merging import Merge
from swarmcache.system.files.descriptors import closing_fd
from swarmcache.values.usage import Use
from swarmcache.values.views import TOLD_MARK, killed_name
from tests.support.directories.cached_trees import ME, MIB, Tree, content, open_cache
from tests.support.run.views import Job
from tests.support.users import ANN, BEN

__all__ = ["open_cache"]  # fixture

FILES = {"small": b"s", "edited": b"e", "sub/large": b"x" * (MIB + 1)}
RESULT = b"r" * MIB


def killed_job(cache, user=ME):
    Tree("/d", FILES, user=user).get(cache)
    job = Job(cache, user=user)
    job.link("/d")
    lock = Path(f"{job.top}.lock")
    lock.write_text(f"/none/swarmcache-{os.getpid()}-job-7-ab.paths")
    os.utime(lock, (1, 1))
    job.kept = job.shared / "swarmcache-killed-7-ab"
    return job


def tidy(job):
    job.directory.views.remove_unused(math.inf)


@pytest.mark.parametrize("clean_up", [tidy, Job.reset])
def test_only_what_the_job_has_written_stays_and_is_charged(open_cache, clean_up):
    job = killed_job(open_cache())
    (job.top / "d/result").write_bytes(RESULT)
    Tree("/e", {}).get(job.cache)
    job.link("/e")
    (job.top / "d/edited").chmod(0o644)
    (job.top / "d/edited").write_bytes(b"in place")

    clean_up(job)

    assert content(job.kept) == {"d/result": RESULT, "d/edited": b"in place"}
    assert sorted(it.name for it in job.kept.rglob("*")) == ["d", "edited", "result"]
    assert MIB <= job.charge_bytes() < 2 * MIB


def test_a_refusal_for_their_room_says_how_to_find_them(open_cache):
    job = killed_job(open_cache())
    (job.top / "d/result").write_bytes(RESULT)
    tidy(job)

    kept = Kept(Counter({Use.JOB_TREES: job.charge_bytes()}))
    text = str(RefusedRequest(Refusal("/file", 1, Limit.MAX_USAGE, 0, Reader.ADMIN, kept=kept)))

    assert "killed jobs" in text and "swarmcache ls" in text


def test_a_job_that_only_read_leaves_nothing(open_cache):
    job = killed_job(open_cache())

    tidy(job)

    assert (job.top.exists(), job.kept.exists(), job.charge_bytes()) == (False, False, 0)


@pytest.mark.parametrize("removals", range(1, 5))
def test_a_job_that_only_read_leaves_nothing_if_its_removal_is_interrupted(
    open_cache, monkeypatch, removals
):
    def unlink(*arguments, real=os.unlink, **keywords):
        real(*arguments, **keywords)
        if next(count) == removals:
            raise KeyboardInterrupt

    job, count = killed_job(open_cache()), itertools.count(1)
    with monkeypatch.context() as patch, pytest.raises(KeyboardInterrupt):
        patch.setattr(os, "unlink", unlink)
        tidy(job)

    tidy(job)

    assert (job.top.exists(), job.kept.exists()) == (False, False)


def test_a_tree_that_appeared_just_before_the_daemon_died_is_no_result(open_cache, monkeypatch):
    show = Merge._show_new_directories

    def show_and_look(merge):
        show(merge)
        assert (job.top / "e/small").exists()
        view_fd = os.open(job.top, os.O_RDONLY)
        roles.update(roles_in(view_fd, ME.uid))
        os.close(view_fd)

    job, roles = killed_job(open_cache()), {}
    Tree("/e", FILES).get(job.cache)
    monkeypatch.setattr(Merge, "_show_new_directories", show_and_look)

    job.link("/e")

    assert b"e/small" in roles and Role.WRITTEN not in roles.values()


def test_a_second_directory_of_one_job_does_not_replace_the_first(open_cache):
    job = killed_job(open_cache())
    for data in (b"1", b"2"):
        (job.top / "result").write_bytes(data)
        job.reset()

    results = job.shared.glob("swarmcache-killed-*/result")
    assert sorted(path.read_bytes() for path in results) == [b"1", b"2"]


def test_a_job_takes_a_view_whose_lock_file_has_outlasted_it(open_cache):
    job = killed_job(open_cache())
    tidy(job)

    job.reset()

    assert os.listdir(job.top) == []


def test_a_lock_file_without_its_view_has_nothing_to_set_aside(open_cache):
    job = killed_job(open_cache())
    job.top.rename(job.shared / "moved")
    view, unused = os.fsencode(job.top.name), Mock()

    with closing_fd(os.open(job.shared, os.O_RDONLY)) as user_fd:
        assert set_aside(view, user_fd, ME.uid, unused, unused) == b""


def test_results_that_cannot_be_moved_stay_in_their_view(open_cache, monkeypatch):
    def full(*_, **__):
        raise OSError(errno.ENOSPC, "No space left on device")

    job = killed_job(open_cache())
    (job.top / "d/result").write_bytes(RESULT)

    with monkeypatch.context() as patch:
        patch.setattr(os, "rename", full)
        tidy(job)
        with pytest.raises(LocalError):
            job.reset()
    tidy(job)

    assert content(job.kept) == {"d/result": RESULT}


def test_they_expire_only_after_their_user_was_told_also_after_a_restart(open_cache):
    job = killed_job(open_cache())
    (job.top / "d/result").write_bytes(RESULT)
    tidy(job)
    job.cache = open_cache(killed=True)
    job.directory = job.cache.disks.all[0]
    views, mark = job.directory.views, job.kept / os.fsdecode(TOLD_MARK)

    tidy(job)
    views.remove_told(math.inf)
    assert job.charge_bytes() >= MIB

    (job.shared / "swarmcache-killed-1-untold").mkdir()
    mark.touch()
    os.utime(mark, (100, 100), follow_symlinks=False)
    views.remove_told(99)
    assert job.kept.exists()
    views.remove_told(101)
    assert not job.kept.exists() and job.charge_bytes() < MIB


@pytest.mark.as_root
def test_roots_daemon_follows_no_link_and_shows_the_files_only_to_their_user(open_cache, tmp_path):
    ann, ben = User(ANN, "ann"), User(BEN, "ben")
    job = killed_job(open_cache(), ann)
    (outside := tmp_path / "outside").mkdir()
    (outside / "file").touch()
    (job.top / "d/link").symlink_to(outside)
    os.lchown(job.top / "d/link", ANN, ANN)
    (job.top / "d/small").rename(job.top / "d/still_roots")
    (job.shared / "swarmcache-killed-link").symlink_to(outside)

    tidy(job)

    views = job.directory.views
    assert os.listdir(job.kept / "d") == ["link"]
    assert views.killed(ben) == [] and views.killed(ann) == views.killed(None)
    assert [views.remove_killed(view) for view in views.killed(ann)] == [True]
    assert os.listdir(outside) == ["file"]


@pytest.mark.parametrize("line", [b"-job-a/b", b"-job-", b"-job-" + b"a" * 300, b"-job-\xff"])
def test_a_user_cannot_choose_a_path_through_the_lock_file(line):
    assert killed_name([line]) == b"swarmcache-killed-job"
