"""From a job that reads from a file server, `run` finds what to mount."""

import shlex
import subprocess
import sys

import pytest

from tests.support.hanging_disks import served_directory
from tests.support.patient_command import PATIENT_WORDS
from tests.support.run.jobs import run
from tests.support.run.reports import closing_lines, write
from tests.support.trees import age

pytestmark = [pytest.mark.box, pytest.mark.slow]

TRAIN = """
import glob, os, time
ROOT = os.path.dirname(os.path.dirname(os.path.abspath(__file__)))
for epoch in range(4):  # on a busy machine, the observer may miss the first
    paths = [ROOT + "/models/base", ROOT + "/results/last", *glob.glob(ROOT + "/sets/train/*/*")]
    files = [open(path, "rb") for path in paths]  # they stay open, so that a sample shows them
    for file in files:
        file.read()
    time.sleep(0 if os.environ.get("IS_FULL_JOB") else 1)
for step in range(20):
    open(f"{ROOT}/results/{step}", "wb").write(bytes(100_000))
    open(f"{ROOT}/results/{step}", "rb").read()
if os.environ.get("IS_FULL_JOB"):
    open(ROOT + "/results/last", "w").write("saved")
copies = [path for path in paths if os.stat(path).st_dev != os.stat(ROOT).st_dev]
print(f"first version, {len(copies)} copies")
"""


@pytest.fixture
def server(tmp_path):
    for name in ("served", "nfs"):
        (tmp_path / name).mkdir()
    with served_directory(tmp_path / "served", tmp_path / "nfs") as process:
        yield process


@pytest.mark.usefixtures("server")
def test_the_advice_for_a_short_job_without_inputs_is_safe_to_paste(tmp_path):
    served = tmp_path / "served"
    write(served, *(f"sets/train/{number % 5}/{number}" for number in range(200)), "results/log")
    write(served, "models/base", "models/other", "sets/other/a", size_bytes=100_000)
    (served / "code").mkdir()
    (served / "code/train.py").write_text(TRAIN)
    venv = [sys.executable, "-m", "venv", "--without-pip", "--copies", served / "venv"]
    subprocess.run(venv, check=True)
    age(served)
    write(served, "results/last", size_bytes=100_000)
    command = ["--", "nfs/venv/bin/python", "nfs/code/train.py"]

    (advice,) = closing_lines(run(tmp_path, *command, program=PATIENT_WORDS), tmp_path)
    options = shlex.split(advice.partition("; add ")[2])
    first = run(tmp_path, *options, *command, IS_FULL_JOB="1")
    (tmp_path / "nfs/code/train.py").write_text(TRAIN.replace("first", "second"))
    second = run(tmp_path, *options, *command, IS_FULL_JOB="1")

    assert sorted(options[1::2]) == ["nfs/models/base", "nfs/sets/train"], advice
    assert "nfs/results/last (changed recently" in advice and "nfs/venv (an environ" in advice
    assert first.stdout == "first version, 201 copies\n", first.stderr
    assert (second.returncode, second.stdout) == (0, "second version, 201 copies\n"), second.stderr


def test_a_file_server_that_hangs_does_not_hold_up_the_job(tmp_path, server):
    write(tmp_path, "served/data/a", size_bytes=100_000)
    hang = f"cat nfs/data/a >/dev/null; kill -STOP {server.pid}"
    # The observer follows the argument to the file server.
    script = f"{hang}; sh -c 'sleep 0.3; true' {tmp_path}/nfs/unseen/path; echo done"

    done = run(tmp_path, "sh", "-c", script)

    assert (done.returncode, done.stdout) == (0, "done\n")
