"""What a killed job of a release has left on a node stays while it is needed, and no longer."""

import fcntl
import math
import os
import subprocess
import sys

import pytest

from testbed import fork_server
from tests.compat import adapter, jobs, processes, stored
from tests.compat.frozen import listing, load
from tests.compat.releases import since

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("release_since_0_4", "cache"),
    [
        pytest.param(release.fixtures, cache, id=f"{release.fixtures.name}-{cache}")
        for release in since("0.4.0")
        for cache in load(release.fixtures, "job_directories")
    ],
)
def test_the_epilog_removes_the_temporary_directories_of_its_own_job(
    release_since_0_4, tmp_path, cache
):
    def epilog(job):
        env = {"SLURM_JOB_UID": str(os.geteuid()), "SLURM_JOB_ID": job}
        fork_server.run(adapter.slurm_epilog(tmp_path / "sockets"), env=env, check=True)

    jobs.restore_directories(load(release_since_0_4, "job_directories")[cache], tmp_path)
    before, kept = listing(tmp_path), list(tmp_path.glob("base/*-kept"))

    epilog("1")
    assert listing(tmp_path) == before != {}
    epilog(jobs.KILLED_JOB)
    assert list(tmp_path.glob("*/*")) == kept


def test_a_kept_cache_is_reserved_for_its_job_and_then_opens_whole(release_since_0_4, tmp_path):
    def verified_by_a_job():
        command = [sys.executable, "-c", fork_server.MAIN, "run", "--keep-cache", "--cache-dir"]
        command += [kept.parent, "--interface", "lo", "--", *processes.COMMAND, "verify"]
        env = jobs.environment(tmp_path)
        done = fork_server.run(command, env=env, stdout=subprocess.PIPE, text=True, check=True)
        return set(done.stdout.splitlines())

    jobs.restore_directories(load(release_since_0_4, "job_directories")["kept"], tmp_path)
    (kept,) = tmp_path.glob("base/*")
    stored.unpack_cache(release_since_0_4 / "cache.tar.gz", kept / "files")

    with subprocess.Popen(["cat"], stdin=subprocess.PIPE, env=jobs.slurm_job(jobs.KILLED_JOB)):
        assert verified_by_a_job() == set()
    assert verified_by_a_job() == {f"{stored.SOURCES}/{name}: ok" for name in stored.COMPLETE}


def test_a_jobs_tree_stays_until_the_job_has_released_its_lock(release_since_0_15, root):
    tree = jobs.restore_view(release_since_0_15 / "view.tar.gz", root)

    with stored.open_cache(root) as cache:
        with open(tree.with_suffix(".lock")) as held:
            fcntl.flock(held, fcntl.LOCK_SH)
            adapter.tidy(cache)
            assert jobs.given_entries(tree) == load(release_since_0_15, "view") != []
        adapter.tidy(cache)
        assert not tree.exists()


def test_what_a_killed_job_has_written_stays_until_it_expires(release_since_0_16, root):
    top = stored.make_users_directory(root)
    stored.unpack(release_since_0_16 / "killed.tar.gz", top)
    (result,) = top.glob("*/result")

    with stored.open_cache(root) as cache:
        adapter.tidy(cache)
        adapter.expire_killed(cache, 1)
        assert result.read_text() == "9"
        adapter.expire_killed(cache, math.inf)
        assert not result.parent.exists()


def test_what_a_killed_job_has_written_into_a_copy_is_found(release_since_0_17, tmp_path):
    copy = stored.make_users_directory(tmp_path / "files") / stored.SOURCES.lstrip("/")
    jobs.restore_unsaved(load(release_since_0_17, "unsaved"), tmp_path, copy)
    (copy / "result").write_text("9")

    assert adapter.unsaved_writes(tmp_path) == [str(copy / "result")]
