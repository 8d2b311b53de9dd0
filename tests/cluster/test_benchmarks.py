"""Smoke tests of the benchmarks. The measured times are not checked."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from testbed import slurm
from testbed.box import SFTP_PORT, Box, require

ROOT = Path(__file__).resolve().parents[2]
LONG_TIMEOUT = pytest.mark.timeout(600)


def run_benchmarks(*arguments: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-m", "benchmarks", *arguments],
        cwd=ROOT,
        capture_output=True,
        text=True,
        check=False,
    )


@pytest.mark.benchmarks
@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "count"),
    [
        ("encryption", 2),
        ("memory", 3),
        ("tight_cache", 1),
        pytest.param("features --cases in_memory", 45, marks=[pytest.mark.box, LONG_TIMEOUT]),
        pytest.param("features --cases main slow_server", 3, marks=pytest.mark.box),
        pytest.param("disk_update", 3, marks=pytest.mark.box),
        pytest.param("whole_job --cases fits_memory", 15, marks=pytest.mark.box),
        pytest.param("whole_job --cases exceeds_memory", 13, marks=pytest.mark.box),
        pytest.param("whole_job --cases slow_server --no-rsync", 5, marks=pytest.mark.box),
        pytest.param("serial_cost --cases images", 2, marks=pytest.mark.box),
        pytest.param("serial_cost --cases dataset_shards", 2, marks=pytest.mark.box),
        pytest.param("serial_cost --cases crowd_shards", 7, marks=pytest.mark.box),
        pytest.param("serial_cost --cases crowd_dataset --dilation 4", 7, marks=pytest.mark.box),
        pytest.param("round_trips --cases get_list cp_tree cold peer", 6, marks=pytest.mark.box),
        pytest.param("disk_cost --cases xfs_list busy_file", 2, marks=pytest.mark.box),
        pytest.param("prediction --cases disk_2", 4, marks=pytest.mark.box),
        pytest.param("real_size --cases cold_shards", 16, marks=pytest.mark.box),
        pytest.param("dilation_error --cases small_real_size", 2, marks=pytest.mark.box),
        pytest.param("cp_cephfs", 1, marks=pytest.mark.box),
        pytest.param("run_images --round-trip-ms 0.5", 4, marks=pytest.mark.box),
        pytest.param("run_few run_million", 7, marks=pytest.mark.box),
        pytest.param("compare --tools swarmcache pipeline cp", 15, marks=pytest.mark.box),
        pytest.param(
            "buckets --cases bucket_crowd_small bucket_node_object bucket_python_small",
            6,
            marks=pytest.mark.box,
        ),
        pytest.param("bucket_rate --cases paced_object cpu_small", 10, marks=pytest.mark.box),
        pytest.param("site_users", 3, marks=pytest.mark.box),
        pytest.param("second_job listed_venv", 10, marks=pytest.mark.box),
        pytest.param("mounted_shards", 4, marks=pytest.mark.box),
        pytest.param("soak", 10, marks=pytest.mark.as_root),
    ],
)
def test_every_benchmark_runs_in_its_smallest_variant(name: str, count: int) -> None:
    done = run_benchmarks(*name.split(), "--quick", "--json")

    assert done.returncode == 0, done.stderr
    result = json.loads(done.stdout)
    assert (result["skipped"], result["failed"]) == ({}, [])
    assert len(result["figures"]) == count
    assert all(figure["value"]["median"] > 0 for figure in result["figures"])


@pytest.mark.box
@pytest.mark.slow
def test_the_benchmark_of_whole_mounts_runs() -> None:
    """Its figures for memory are differences, which other processes can make negative."""
    done = run_benchmarks("whole_mounts", "--quick", "--json")

    assert done.returncode == 0, done.stderr
    times_s = [
        it["value"]["median"] for it in json.loads(done.stdout)["figures"] if it["unit"] == "s"
    ]
    assert len(times_s) == 5 and min(times_s) > 0


@pytest.mark.box
@pytest.mark.slow
def test_no_pass_over_a_list_waits_for_each_file_in_turn() -> None:
    ways = ["mount_list", "mount_bundle", "prefetch_list", "get_bundle"]
    options = ["--files", "300", "--round-trip-ms", "50", "--cases", "cold", *ways]

    done = run_benchmarks("round_trips", "--json", *options)

    figures = json.loads(done.stdout)["figures"]
    trips = [each["value"]["median"] for each in figures if "round trips" in each["what"]]
    assert len(trips) == len(ways), done.stderr
    assert max(trips) < 1, done.stderr  # A single serial pass takes one per file.


@pytest.mark.box
@pytest.mark.slow
def test_a_user_measures_cold_runs_on_the_node_that_wrote_the_files(tmp_path: Path) -> None:
    require()
    with Box(1, None, directory=tmp_path) as box:
        cluster = slurm.Slurm(box, {"node1": 1}, "/bin/true")
        node, directory = box.nodes[0], box.directory / "my files"
        directory.mkdir()
        # The server creates files as root, so this mount shows them as the user's. Like NFS, it
        # keeps the pages that the node has written.
        options = f"directport={SFTP_PORT},allow_other,kernel_cache,uid={slurm.UID}"
        node.run(["sshfs", f"fs:{box.export}", directory, "-o", options])
        # -S hides all installed packages.
        words = ["salloc", sys.executable, "-S", "-m", "benchmarks.my_cluster", directory]
        words += ["--quick", "--runs=1", "--cache-dir", node.disk]
        env = {**cluster.env, "TMPDIR": str(node.disk)}

        done = node.run(words, env=env, uid=slurm.UID, directory=ROOT, timeout_s=100)

        assert re.search(r"run --mount: time to the end .* no cache: ", done.stdout)
        reads = [each for each in box.file_server.reads() if each.path.endswith("/model")]
        models = {Path(each.path) for each in reads}
        assert len(models) == 4  # each variant of the job has its own
        assert min(map(box.file_server.bytes_read, models)) >= 1 << 20
        assert os.listdir(box.export) == os.listdir(node.disk) == []


@pytest.mark.box
@pytest.mark.slow
def test_a_user_measures_one_file_beside_another_users_reads(tmp_path: Path) -> None:
    require()
    with Box(3, None, directory=tmp_path) as box:
        cluster = slurm.Slurm(box, {node.name: 1 for node in box.nodes}, "/bin/true")
        directory = box.directory / "my files"
        directory.mkdir()
        options = f"directport={SFTP_PORT},allow_other,kernel_cache,uid={slurm.UID}"
        for node in box.nodes:
            node.run(["sshfs", f"fs:{box.export}", directory, "-o", options])
        words = ["salloc", "--nodes=3", sys.executable, "-S", "-m", "benchmarks.my_cluster"]
        words += [directory, "--case=one_file", "--quick", "--runs=1", "--json"]
        words += ["--cache-dir=/var/tmp"]  # each host has its own
        env = {**cluster.env, "TMPDIR": "/var/tmp"}

        done = box.nodes[0].run(words, env=env, uid=slurm.UID, directory=ROOT, timeout_s=100)

        figures = {each["what"]: each for each in json.loads(done.stdout)["figures"]}
        assert figures["1 MiB, 1 node, cp: last node"]["compared_with"] == "swarmcache"
        assert figures["1 MiB, 2 nodes, swarmcache: another user's mean read"]["ratio"] > 0

        reads = [each for each in box.file_server.reads() if not each.path.endswith(".py")]
        small = [each for each in reads if "/small/" in each.path]
        large = [each for each in reads if "/small/" not in each.path]
        assert {each.host for each in small} == {"node3"}
        assert len(small) > len({each.path for each in small})  # no file stays in its page cache
        assert {each.host for each in large} == {"node1", "node2"}
        # Each run has its own cold file. Only cp on two nodes reads it twice.
        files = {Path(each.path) for each in large}
        assert sorted(box.file_server.bytes_read(file) >> 20 for file in files) == [1, 1, 1, 2]
        assert os.listdir(box.export) == []


@pytest.mark.slow
def test_an_unknown_name_lists_the_known_ones() -> None:
    done = run_benchmarks("hits")

    assert done.returncode == 2
    assert "hits: expected one of compare, encryption" in done.stderr
