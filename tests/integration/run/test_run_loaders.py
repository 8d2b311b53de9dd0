"""Data loaders under `run --mount`: those that write beside their shards, or record a commit."""

import os
import re
import shlex
import sqlite3
import subprocess
import sys
from contextlib import closing

import pytest

from swarmcache.run.logic.mounts import BUDGET
from tests.support.inputs.mock_hub import MockHub, commit_of, fill_cache
from tests.support.run.jobs import SWARMCACHE, run
from tests.support.run.mounts import crowd, originals_under, put

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("user_namespaces")]

OLD, NEW = {"config.json": b"old"}, {"config.json": b"new"}
SHUFFLE = """
import datasets, os
dataset = datasets.load_from_disk("nfs/set")
shard = dataset.cache_files[0]["filename"]
print(sorted(dataset.shuffle(seed=1)["n"]), bool(os.statvfs(shard).f_flag & os.ST_RDONLY))
"""
DOWNLOAD = """
import sys, huggingface_hub
local_dir = sys.argv[1] if sys.argv[1:] else None
snapshot = huggingface_hub.snapshot_download("org/model", local_dir=local_dir)
print(open(snapshot + "/config.json").read())
"""


def save_dataset(directory):
    program = "import datasets, sys; datasets.Dataset.from_dict({'n': range(5)})"
    program += ".save_to_disk(sys.argv[1], num_shards=2)"
    variables = {"HF_HOME": str(directory.parent / "home"), "HF_HUB_OFFLINE": "1"}
    subprocess.run([sys.executable, "-c", program, directory], env=variables, check=True)


def run_shuffle(directory, *options):
    command = [sys.executable, "-c", SHUFFLE]
    return run(directory, *options, "--", *command, HF_HOME=str(directory / "home"))


def advice_in(said):
    return [shlex.split(option) for option in re.findall(r"add (--mount .*)", said)]


@pytest.mark.libraries
def test_datasets_shuffles_beside_more_shards_than_the_budget(tmp_path):
    save_dataset(tmp_path / "nfs/set")
    put(tmp_path / "nfs/set", *(f"{number}.json" for number in range(BUDGET - 20)))
    put(tmp_path / "nfs/set", *(f"{number}.arrow" for number in range(30)), size=1 << 20)

    done = run_shuffle(tmp_path, "--mount=nfs/set")

    assert done.stdout == "[0, 1, 2, 3, 4] True\n", done.stderr
    assert list((tmp_path / "nfs/set").glob("cache-*.arrow"))


@pytest.mark.libraries
def test_datasets_shuffles_among_small_files_after_the_advice(tmp_path):
    save_dataset(tmp_path / "nfs/set")
    crowd(tmp_path / "nfs/set")

    failed = run_shuffle(tmp_path, "--mount=nfs")
    [advice] = advice_in(failed.stderr)
    done = run_shuffle(tmp_path, "--mount=nfs", *advice)

    assert (failed.returncode, advice) == (1, ["--mount", f"{tmp_path}/nfs/set/*"])
    assert done.stdout == "[0, 1, 2, 3, 4] True\n", done.stderr
    assert "cannot create files" not in done.stderr


def test_a_pattern_opens_its_directory_although_the_input_comes_in_another_round(tmp_path):
    crowd(tmp_path / "nfs/set")
    put(tmp_path / "nfs", "top")
    task = """until grep -q /nfs/top /proc/self/mountinfo; do sleep 0.1; done
        until ! test -w nfs/set/0.jpg; do sleep 0.1; done; touch nfs/set/new"""

    done = run(tmp_path, "--no-wait", "--mount=nfs", "--mount=nfs/set/*", "--", "sh", "-c", task)

    assert done.returncode == 0, done.stderr
    assert "cannot create files" not in done.stderr


def download(tmp_path, hub, *arguments, mount):
    variables = {"HF_ENDPOINT": hub.url, "HF_HUB_OFFLINE": "0", "HOME": str(tmp_path)}
    variables |= {"HF_HUB_CACHE": str(tmp_path / "nfs/hub"), "HF_HUB_ETAG_TIMEOUT": "100"}
    command = [sys.executable, "-c", DOWNLOAD, *arguments]
    return run(tmp_path, f"--mount={mount}", "--", *command, **variables)


@pytest.mark.parametrize("is_large", [False, True])
def test_the_hubs_library_gets_a_new_commit_into_a_mounted_cache(tmp_path, is_large):
    repository = fill_cache(tmp_path / "nfs/hub", OLD).parent.parent
    if is_large:
        crowd(repository / "blobs")

    with MockHub() as hub:
        hub.push(NEW)
        done = download(tmp_path, hub, mount="nfs/hub")

    assert done.stdout == "new\n", done.stderr
    assert (tmp_path / "nfs/hub/models--org--model/refs/main").read_text() == commit_of(NEW)
    assert "hf://" not in done.stderr


def test_the_hubs_library_checks_a_mounted_local_dir_again(tmp_path):
    with MockHub() as hub:
        hub.push(OLD)
        put(tmp_path / "other", "file")
        download(tmp_path, hub, "nfs/model", mount="other")
        hub.push(OLD | {"added": b"1"})
        done = download(tmp_path, hub, "nfs/model", mount="nfs/model")

    assert (done.returncode, done.stdout) == (0, "old\n"), done.stderr
    assert (tmp_path / "nfs/model/added").exists()


def test_run_warns_of_a_local_dir_with_a_whole_directory(tmp_path):
    repository = tmp_path / "nfs/model"
    put(repository, ".cache/huggingface/download/a.metadata")
    crowd(repository / "images")

    done = run(tmp_path, "--mount=nfs", "true")

    assert re.search(f"new commit to {repository}, .* an old one.*hf://", done.stderr)


@pytest.mark.parametrize("inputs", [["nfs"], ["nfs/*"]])
def test_run_names_the_databases_that_it_leaves_out(tmp_path, inputs):
    put(tmp_path / "nfs", "shard", "closed.db")
    with (
        closing(sqlite3.connect(tmp_path / "nfs/open.db")) as first,
        closing(sqlite3.connect(tmp_path / "nfs/own.db")) as second,
    ):
        for database in (first, second):
            database.executescript("pragma journal_mode=wal; create table t(x)")

        originals, said = originals_under(tmp_path, "--mount", *inputs, "--exclude=own.db*")

    [line] = [line for line in said.splitlines() if "SQLite" in line]
    assert f"the original of {tmp_path}/nfs/open.db: " in line
    assert "open.db" in originals


def test_run_names_the_inputs_of_which_exclusions_leave_nothing(tmp_path):
    put(tmp_path / "nfs", "named/a", "emptied/a.ckpt", "partly/a.ckpt", "partly/b", "file.ckpt")
    os.mkdir(tmp_path / "nfs/empty")
    inputs = [
        "nfs/named",
        "nfs/emptied",
        "nfs/partly",
        "nfs/file.ckpt",
        "nfs/empty",
        "nfs/partly/*",
    ]

    done = run(
        tmp_path, "--mount", *inputs, "--writable=nfs/named", "--exclude=*.ckpt", "--", "true"
    )

    names = ", ".join(f"{tmp_path}/nfs/{name}" for name in ("named", "emptied", "file.ckpt"))
    assert f"nothing of {names} is cached" in done.stderr


@pytest.mark.parametrize("path", ["logs", "logs/job.out"])
def test_the_jobs_own_log_does_not_count_as_an_exclusion(tmp_path, path):
    (tmp_path / "logs").mkdir()
    command = [SWARMCACHE, "run", "--cache-dir=cache", f"--mount={path}", "--", "true"]
    environ = {"PATH": os.defpath, "SWARMCACHE_SOCKET": str(tmp_path / "no-daemon")}

    with open(tmp_path / "logs/job.out", "w") as log:
        subprocess.run(command, cwd=tmp_path, env=environ, stdout=log, stderr=log, check=True)

    assert "nothing of" not in (tmp_path / "logs/job.out").read_text()
