"""The job scripts of each release's manual still give their results. See README.md."""

import os
import re
import secrets
import shutil
import subprocess
import sys
import tarfile
import venv
from pathlib import Path

import pytest

from tests.compat import jobs, processes
from tests.compat.frozen import restore
from tests.compat.releases import LISTED
from tests.support.inputs import mock_hub

pytestmark = pytest.mark.slow

BIN = os.environ.get("RELEASE_BIN", os.path.dirname(sys.executable))
SCRIPTS = {
    f"{release.name}-{path.stem}": path
    for release in (each.fixtures for each in LISTED)
    for path in sorted(release.glob("jobs/*.sh"))
}
LATEST_README = [name for name, path in SCRIPTS.items() if path.stem == "readme"][-1]
NAMES = [
    pytest.param(name, marks=pytest.mark.smoke) if name == LATEST_README else name
    for name in SCRIPTS
]
OWN_SWARM = {"readme", "array", "start", "missing_prefetch", "staging_data"}
# The changelog's upgrade steps that a script has to follow: its old words, and the new ones.
UPGRADE_STEPS = {
    # Beside --exclude too, a project's recent data needs a --mount of its own.
    "8376f05-exclude": ("--mount . ", "--mount . --mount data "),
}
# Each contains its own name.
SOURCES = (
    *("corpus/train.hdf", "corpus/dev.hdf", "corpus/images/a", "images/train.sif"),
    *("data/speech/a", "data/images/a", "data/shards/0.tar", "data/shards/1.tar"),
    *("datasets/speech/a", "models/llama/a", "models/asr/a", "venvs/train/lib/package"),
)
STAND_INS = {
    "show": f'exec "{sys.executable}" -IS train.py "$@"',
    "srun": """[ "$1" = --version ] && exec echo slurm 23.02.0
        while [[ $1 = -* ]]; do [ "$1" = --label ] && exec > >(sed -u 's/^/0: /'); shift; done
        SLURM_PROCID=0 SLURM_NTASKS=1 exec "$@" """,
    "scontrol": "echo node1",
    "squeue": "",
    "torchrun": 'while [[ $1 = -* ]]; do shift 2; done; exec python "$@"',
    "apptainer": 'if [ "$2" = --bind ]; then shift 2; else show "$2"; fi; exec "${@:3}"',
    "bwrap": 'show "$5"; exec "${@:7}"',
}


@pytest.fixture(scope="module")
def site():
    with processes.cluster() as cluster:
        daemon = cluster.daemon("a")
        assert daemon.address
        yield cluster, daemon


def fill_file_server(nfs):
    restore({name: {"text": name} for name in SOURCES}, nfs)
    (nfs / "results").mkdir()
    venv.create(nfs / "venvs/train", symlinks=True)
    for name, mode in {"images.tar": "w", "data/images.tar.gz": "w:gz"}.items():
        with tarfile.open(nfs / name, mode) as archive:
            archive.add(nfs / "data/images", ".")
    for model in ("org--model", "sentence-transformers--all-MiniLM-L6-v2"):
        mock_hub.fill_cache(nfs / "hub", {"model.safetensors": b"weights"}, f"models--{model}")


def fill_home(home, nfs):
    for name, code in (STAND_INS | {"train.sh": 'show "$@"'}).items():
        (home / name).write_text(f"#!/bin/bash -e\n{code}\n")
        (home / name).chmod(0o755)
    for name in ("train.py", "embed.py", "decode.py"):
        shutil.copy(Path(__file__).with_name("user_program.py"), home / name)
    (home / "model.pt").write_text("model.pt")
    (home / "files.txt").write_text(f"{nfs}/corpus/dev.hdf\n{nfs}/corpus/train.hdf\n")


@pytest.mark.parametrize("name", NAMES)
def test_a_job_script_gives_its_results(site, tmp_path, name, request):
    cluster, daemon = site
    script, nfs = SCRIPTS[name].read_text(), cluster.files / name
    if name in UPGRADE_STEPS:
        script = script.replace(*UPGRADE_STEPS[name])
    if "--mount" in script:
        request.getfixturevalue("user_namespaces")
    fill_file_server(nfs)
    fill_home(tmp_path, nfs)
    env = jobs.environment(tmp_path) | jobs.slurm_job(str(10**9 + secrets.randbelow(10**9)))
    env |= {"SLURM_NNODES": "1", "SLURM_ARRAY_TASK_ID": "2", "TMPDIR": str(tmp_path)}
    env |= {"NFS": str(nfs), "HF_HUB_CACHE": f"{nfs}/hub", "HF_HUB_OFFLINE": "1"}
    env["PATH"] = f"{tmp_path}:{BIN}:{os.defpath}"
    if not (SCRIPTS[name].stem in OWN_SWARM and re.search("swarmcache (run|start)", script)):
        env["SWARMCACHE_SOCKET"] = str(daemon.socket)
    elif "swarmcache start" in script:  # the clients have to search for its daemon
        env["SWARMCACHE_DAEMON__SOCKET"] = env.pop("SWARMCACHE_SOCKET")

    command = ["bash", "-ec", script.replace("/nfs/", f"{nfs}/")]
    output = subprocess.check_output(
        command, stdin=subprocess.DEVNULL, cwd=tmp_path, env=env, text=True
    )

    assert output.splitlines() == re.findall(r"^#> (.*)", script, re.MULTILINE)


def test_each_release_has_job_scripts():
    assert {path.parents[1] for path in SCRIPTS.values()} == {each.fixtures for each in LISTED}
