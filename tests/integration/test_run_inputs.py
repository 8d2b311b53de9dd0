"""`run` hands the paths of copies to a job on this machine, with its own daemon or the node's."""

import json
import os
import subprocess
import sys
import tarfile
from pathlib import Path

import pytest

from tests.support.box import wait_until
from tests.support.local_daemons import LocalDaemons
from tests.support.mock_hub import commit_of, fill_cache

pytestmark = pytest.mark.slow

SWARMCACHE = Path(sys.executable).with_name("swarmcache")
JOB = """
import json, os, sys
hub = os.environ["HF_HUB_CACHE"] + "/models--org--model"
by_name = f"{hub}/snapshots/{open(hub + '/refs/main').read()}/weights"
files = [sys.argv[1], os.environ["IMAGES"] + "/image", sys.argv[2] + "/weights", by_name]
print(json.dumps({
    "arguments": sys.argv[1:],
    "contents": [open(each).read() for each in files],
    "places": [os.path.realpath(each) for each in [*files, sys.prefix]],
    "command": os.popen("swarmcache --version").read(),
    "path": os.environ["PATH"].split(":"),
}))
"""


@pytest.fixture
def node(tmp_path_factory):
    with LocalDaemons(tmp_path_factory.mktemp("node")) as local:
        local.start_tracker()
        yield local.start_daemon()


def run(directory, *words, socket=None):
    environ = {"PATH": os.defpath, "HF_HUB_CACHE": f"{directory}/hub", "HF_HUB_OFFLINE": "1"}
    environ["SWARMCACHE_SOCKET"] = str(socket or directory / "no-daemon")
    command = [SWARMCACHE, "run", f"--cache-dir={directory}/cache", *words]
    return subprocess.run(
        command, env=environ, cwd=directory, capture_output=True, text=True, check=False
    )


def pack(directory):
    (directory / "image").write_text("pixels")
    with tarfile.open(directory / "images.tar", "w") as tar:
        tar.add(directory / "image", "image")


def test_a_job_without_swarmcache_gets_copies_of_all_its_inputs(tmp_path):
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", tmp_path / "venv"], check=True)
    (tmp_path / "train.hdf").write_text("rows")
    fill_cache(tmp_path / "project", model := {"weights": b"floats"})
    with open(tmp_path / "venv/bin/activate", "a") as script:
        script.write(f"export HF_HUB_CACHE={tmp_path}/project")
    pack(tmp_path)
    options = ["--env=venv", "--data=D=train.hdf", "--data=M=hf://org/model"]

    done = run(
        tmp_path, *options, "--extract=IMAGES=images.tar", "python", "-c", JOB, "{D}", "{M}", "{X}"
    )

    assert (done.returncode, done.stderr.count("\n")) == (0, 1), done.stderr
    seen = json.loads(done.stdout)
    assert list(map(os.path.basename, seen["arguments"])) == ["train.hdf", commit_of(model), "{X}"]
    assert seen["contents"] == ["rows", "pixels", "floats", "floats"]
    assert all(place.startswith(f"{tmp_path}/cache/") for place in seen["places"]), seen
    assert seen["command"].startswith("swarmcache ") and str(SWARMCACHE.parent) not in seen["path"]
    assert not os.path.exists(Path(seen["arguments"][0]).parents[1])


@pytest.mark.parametrize(
    ("option", "text"),
    [
        ("--data=D=imgae", "--data D: '{}/imgae': No such file"),
        ("--prefetch=imgae", "--prefetch: '{}/imgae': No such file"),
        ("--extract=A=image", "--extract A: '{}/image': cannot extract it"),
        ("--env=.", "it is not a Python environment"),
        ("--env=broken", "its base Python is missing: /no/python"),
        ("--data=M=hf://org/absent", "'hf://org/absent': "),
    ],
)
def test_an_unusable_path_stops_the_job_before_it_starts(option, text, node, tmp_path):
    pack(tmp_path)
    (tmp_path / "broken/bin").mkdir(parents=True)
    (tmp_path / "broken/pyvenv.cfg").touch()
    (tmp_path / "broken/bin/python").symlink_to("/no/python")

    done = run(tmp_path, option, "echo", "started", socket=node.socket)

    assert (done.returncode, done.stdout) == (1, "")
    assert text.format(tmp_path) in done.stderr


def test_results_that_are_written_into_a_copy_are_named(node, tmp_path):
    (tmp_path / "project").mkdir()
    (tmp_path / "project/code").write_text("as before")
    task = "cd {P}; mkdir out __pycache__; echo 1 | tee out/model.pt __pycache__/a; touch x.lock"

    done = run(tmp_path, "--data=P=project", "sh", "-c", task, socket=node.socket)

    assert done.returncode == 0
    assert "--data P: the job wrote 'out/model.pt' into the copy, which is not" in done.stderr


def test_the_daemon_of_the_node_protects_the_copies_while_the_job_runs(node, tmp_path):
    pack(tmp_path)
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", tmp_path / "venv"], check=True)
    options = ["--data=F=image", "--extract=A=images.tar", "--env=venv"]

    done = run(tmp_path, *options, "swarmcache", "ls", "-d", "--json", socket=node.socket)

    def in_use(listed):
        return {os.path.basename(each["path"]) for each in listed if each["in_use"]}

    assert in_use(json.loads(done.stdout)) >= {"image", "images.tar", "venv"}, done.stdout
    wait_until(lambda: not in_use(node.listed("-d")), 30, "the end of the job's use")
