"""The number of file workers under a CPU quota."""

import os

import pytest

from swarmcache.system.procfs import cpu_quota_cores
from swarmcache.system.service import worker_count


@pytest.mark.parametrize("version", [1, 2])
@pytest.mark.parametrize(("quota_us", "count"), [(50_000, 0), (350_000, 3), (None, 8)])
def test_workers_follow_the_cpu_quota_of_the_job(tmp_path, monkeypatch, version, quota_us, count):
    for directory, own_us in [(tmp_path / "job", quota_us), (tmp_path / "job/step", None)]:
        directory.mkdir()
        if version == 1:
            (directory / "cpu.cfs_quota_us").write_text(f"{own_us or -1}\n")
            (directory / "cpu.cfs_period_us").write_text("100000\n")
        else:
            (directory / "cpu.max").write_text(f"{own_us or 'max'} 100000\n")

    mount = "cgroup none rw,cpu,cpuacct" if version == 1 else "cgroup2 none rw"
    (tmp_path / "self").mkdir()
    (tmp_path / "self/cgroup").write_text("3:cpu,cpuacct:/job/step\n0::/job/step\n")
    (tmp_path / "self/mountinfo").write_text(f"9 1 0:9 / {tmp_path} rw - {mount}\n")

    monkeypatch.setattr(os, "sched_getaffinity", lambda _: set(range(64)))
    monkeypatch.setattr(worker_count, "_memory_bytes", lambda: 64 << 30)
    monkeypatch.setattr(worker_count, "_quota_cores", lambda: cpu_quota_cores(str(tmp_path)))

    assert worker_count.worker_count() == count
