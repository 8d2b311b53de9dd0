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


def run(directory, *words, socket=None, **variables):
    environ = {"PATH": os.defpath, "HF_HUB_CACHE": f"{directory}/hub", "HF_HUB_OFFLINE": "1"}
    environ["SWARMCACHE_SOCKET"] = str(socket or directory / "no-daemon")
    command = [SWARMCACHE, "run", f"--cache-dir={directory}/cache", *words]
    return subprocess.run(
        command, env=environ | variables, cwd=directory, capture_output=True, text=True, check=False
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
    assert not os.path.exists(seen["arguments"][0]) and saved_below(tmp_path) == {}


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


def saved_below(directory):
    """The content of each file that `run` has saved, by its input's name and its own."""
    return {
        path.relative_to(node).as_posix(): os.readlink(path)
        if path.is_symlink()
        else path.read_text()
        for node in directory.glob("swarmcache-saved-*/*")
        for path in node.rglob("*")
        if path.is_symlink() or path.is_file()
    }


@pytest.mark.parametrize("permanent", [False, True])
def test_results_that_are_written_into_a_copy_are_saved(permanent, request, tmp_path):
    (tmp_path / "project/deep/leaf").mkdir(parents=True)
    (tmp_path / "project/code").write_text("code")
    pack(tmp_path)
    task = """set -e; echo new > project/late; touch -d '1 hour ago' project/late
        swarmcache get --strict project; cd {P}; test -e late
        mkdir out __pycache__ .cache; touch x.lock DONE .cache/CACHEDIR.TAG
        printf 1 | tee out/model.pt __pycache__/a .cache/a {A}index; ln -s model.pt out/latest
        cp -p code deep/leaf/backup; touch -r code deep/leaf"""
    socket = request.getfixturevalue("node").socket if permanent else None
    options = ["--data=P=project", "--extract=A=images.tar"]

    done = run(tmp_path, *options, "sh", "-c", task, socket=socket)

    assert done.returncode == 0, done.stderr
    assert saved_below(tmp_path) == {
        **{"P/out/model.pt": "1", "P/out/latest": "model.pt", "P/DONE": ""},
        **{"P/deep/leaf/backup": "code", "A/index": "1"},
    }
    text = f"--data P: the job wrote 'DONE' and 3 more files into the copy; saved in {tmp_path}/"
    assert text in done.stderr
    assert sorted(os.listdir(tmp_path / "project")) == ["code", "deep", "late"]


def test_results_go_to_the_home_directory_if_the_current_one_cannot_take_them(node, tmp_path):
    for name in ("project", "work", "home"):
        (tmp_path / name).mkdir()
    task = "printf 1 > {P}/model.pt; rmdir $PWD"

    done = run(
        tmp_path / "work",
        *(f"--data=P={tmp_path}/project", "sh", "-c", task),
        socket=node.socket,
        HOME=str(tmp_path / "home"),
    )

    assert (done.returncode, saved_below(tmp_path / "home")) == (0, {"P/model.pt": "1"})
    assert f"({tmp_path}/work: No such file or directory)" in done.stderr


def test_the_daemon_of_the_node_protects_the_copies_while_the_job_runs(node, tmp_path):
    pack(tmp_path)
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", tmp_path / "venv"], check=True)
    options = ["--data=F=image", "--extract=A=images.tar", "--env=venv"]

    done = run(tmp_path, *options, "swarmcache", "ls", "-d", "--json", socket=node.socket)

    def in_use(listed):
        return {os.path.basename(each["path"]) for each in listed if each["in_use"]}

    assert in_use(json.loads(done.stdout)) >= {"image", "images.tar", "venv"}, done.stdout
    wait_until(lambda: not in_use(node.listed("-d")), 30, "the end of the job's use")
