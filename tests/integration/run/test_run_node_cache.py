"""Overlapping jobs of `run --share` on this machine, which use one cache and one daemon."""

import os
import random
import re

import pytest

from testbed.box import wait_until
from tests.support.run.jobs import pack
from tests.support.run.overlapping_jobs import NOTICE, make_large, start

__all__ = ["start"]  # fixture

pytestmark = pytest.mark.slow


def test_a_job_keeps_its_copies_when_another_ends_whose_own_are_freed(start, tmp_path):
    first = start("--prefetch=model", "--prefetch=set", "--prefetch=shard")
    shard, second = first.ask("swarmcache get shard"), start()
    copies = [second.ask(f"swarmcache get {name}") for name in ("model", "set")]
    assert first.ask("swarmcache get model") == copies[0] != str(tmp_path / "model")

    first.end()
    wait_until(lambda: not os.path.exists(shard), 60, "the removal of the first job's shard")

    assert second.ask(f"cat {copies[0]} {copies[1]}/a") == "modelset/a"
    assert second.ask("swarmcache get shard") == shard
    second.end()
    assert os.listdir(tmp_path / "cache") == []


@pytest.mark.parametrize("seed", range(2))
def test_jobs_start_end_and_are_killed_in_any_order(start, tmp_path, seed):
    rng, options = random.Random(seed), ["--data=M=model", "--data=S=set", "--extract=I=images.tar"]
    pack(tmp_path)
    jobs = [start(*options), start(*options)]
    inode = jobs[0].ask("stat -c %i $(swarmcache get model)")
    for step in range(4):
        leaving = jobs.pop(rng.randrange(2) if step else 0)
        jobs.append(start(*options, wait=False))
        (leaving.kill if (seed + step) % 2 else leaving.end)()

        for job in jobs:
            assert job.ask("stat -c %i $(swarmcache get model)") == inode
            assert job.ask("cat $M $S/a $I/image") == "modelset/apixels"

    assert not any("original" in job.end().replace(NOTICE, "") for job in jobs)
    assert os.listdir(tmp_path / "cache") == []


def test_added_files_are_saved_and_leave_a_kept_cache_with_their_job(start, tmp_path):
    make_large(tmp_path / "set")
    first, second = (start("--keep-cache", "--data=S=set") for _ in range(2))
    second.ask("echo 1 >$S/index")

    assert "not kept" not in first.end()
    assert second.ask("echo 2 >>$S/index; xargs <$S/index") == "1 2"
    assert "the job wrote 'index'" in second.end()

    assert [it.read_text() for it in tmp_path.glob("swarmcache-saved-*/*/S/index")] == ["1\n2\n"]
    assert list(tmp_path.glob("cache/**/index")) == []


def test_a_later_wave_accepts_the_scan_of_an_earlier_one(start, tmp_path):
    options = ["--keep-cache", "--max-stale=1h", "--data=S=set"]
    start(*options).end()
    (tmp_path / "set/a").write_text("only a scan would find this")

    assert start(*options).ask("cat $S/a") == "set/a"


@pytest.mark.parametrize("option", ["--writable=a", "--share=other", "--no-encrypt"])
def test_some_jobs_have_a_cache_of_their_own(start, option):
    first, second = start("--data=S=set"), start("--data=S=set", option)

    assert first.ask("realpath $SWARMCACHE_SOCKET") != second.ask("realpath $SWARMCACHE_SOCKET")


def test_a_shared_copy_is_read_only_even_if_a_single_job_has_kept_it_writable(start, tmp_path):
    make_large(tmp_path / "set")
    options = ["--keep-cache", "--data=S=set"]
    for more, mode in [(["--writable=none"], 644), ([], 444)]:
        job = start(*options, *more)

        assert job.ask("cat $S/a; stat -c %a $S/a") == f"set/a{mode}"
        assert "saved" not in job.end()


def test_a_result_that_another_job_replaces_with_a_new_original_is_saved(start, tmp_path):
    make_large(tmp_path / "set")
    first = start("--data=S=set")
    first.ask("printf mine >$S/all.csv")
    (tmp_path / "set/all.csv").write_text("theirs")
    start("--data=S=set")

    assert "all.csv" in first.end()
    assert [each.read_text() for each in tmp_path.glob("swarmcache-saved-*/**/all.csv")] == ["mine"]


@pytest.mark.usefixtures("user_namespaces")
def test_the_summary_counts_the_hits_of_the_job_but_not_the_scan_before_a_switch(start, tmp_path):
    (tmp_path / "set/a").write_bytes(bytes(100))
    job = start("--prefetch=model", "--no-wait", "--mount=set")
    wait_until(lambda: job.ask("mountpoint -q set/a && echo copy"), 60, "the switch")

    job.ask("swarmcache get model")

    assert "105 B from the file server, 0 B from peers and 5 B from the cache" in job.end()


@pytest.mark.usefixtures("user_namespaces")
def test_the_summary_does_not_count_the_hits_of_another_job(start):
    first, second = (start("--mount=model", "--mount=set") for _ in range(2))

    assert "got 0 B from the file server, 0 B from peers and 10 B from the cache" in second.end()
    assert "got 10 B from the file server, 0 B from peers and 0 B from the cache" in first.end()


def test_each_job_reports_the_origins_of_its_own_inputs(start):
    first = start("--prefetch=model")
    second = start("--prefetch=model", "--prefetch=set")

    assert "got 5 B from the file server, 0 B from peers and 5 B from the cache" in second.end()
    assert "got 5 B from the file server, 0 B from peers and 0 B from the cache" in first.end()


def test_a_job_that_finds_the_kept_cache_taken_is_told_of_share(start):
    first = start("--keep-cache")

    assert "the same --share NAME" in start("--keep-cache", "--share=other").end()
    first.end()


@pytest.mark.parametrize("count", [1, 16])
def test_of_the_jobs_that_wait_for_a_download_only_one_reports_it(start, tmp_path, count):
    for number in range(count):
        (tmp_path / f"part{number}").write_bytes(os.urandom((64 << 20) // count))
    host = start()
    jobs = [start(*(f"--prefetch=part{n}" for n in range(count)), wait=False) for _ in range(3)]

    reports = [re.search(r"got (\S+) \w+ from the file server, (\S+)", job.end()) for job in jobs]
    host.end()

    assert [sum(float(report[place]) for report in reports) for place in (1, 2)] == [64, 0]
