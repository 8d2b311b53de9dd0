"""The README's example, and its form without mounts, in conda's Python as an ordinary user."""

import os
import re
import shlex
import subprocess
import sys
import tarfile
from pathlib import Path

import pytest

from testbed.box import REPOSITORY
from testbed.slurm import SYSTEM_PATH, UID
from tests.support import nfs
from tests.support.inputs.mock_hub import fill_cache
from tests.support.run.closing_report import without_report
from tests.support.run.run_site import (
    SCRATCH,
    SSH,
    SSHD,
    copies_in,
    site_with,
    text_of,
    wait_for_text,
)

pytestmark = [*nfs.MARKS, pytest.mark.conda]

README = (REPOSITORY / "README.md").read_text()
GUIDE = (REPOSITORY / "docs/guides/training.md").read_text()
WITH_MOUNTS = re.search(r"swarmcache run --mount .*\\\n.*", README)[0]
WITHOUT_MOUNTS = re.search(r"swarmcache run --env (.*\\\n)+.*", GUIDE)[0]
MODEL = "/nfs/models/llama"
SIZES = {"weights": 3 << 20, "config": 1000}
# After SIGTERM it needs a while, and then its copy and its daemon.
TRAIN = """#!/bin/bash
trap 'ending=1' TERM
realpath "$MODEL"
echo "training $$"
exec > "log.$(hostname)" 2>&1
until [ $ending ]; do sleep .2; done
sleep 5
swarmcache cp "$MODEL/weights" "checkpoint.$(hostname)" && echo saved
"""
TRAIN_PY = """
import os, sys
print(os.path.realpath(sys.prefix), open(sys.argv[4] + "/image").read(), flush=True)
os.execve("train.sh", ["train.sh"], {**os.environ, "MODEL": sys.argv[2]})
"""
MOUNTED_TRAIN_PY = """
import os, sys
for path in (sys.executable, sys.argv[1] + "/weights"):
    os.system(f"findmnt --noheadings --output FSTYPE,TARGET --raw --target {path}")
os.execve("train.sh", ["train.sh"], {**os.environ, "MODEL": sys.argv[1]})
"""


@pytest.fixture
def conda():
    """The `bin` of an environment into which the Makefile has installed this checkout."""
    ready = sorted(Path(sys.prefix).glob("conda-*/.ready"))
    if not ready:
        (pytest.fail if os.environ.get("CI") == "true" else pytest.skip)("no conda environment")
    return ready[0].with_name("bin")


def prepare(export, work, program):
    venv = ["/usr/bin/python3", "-m", "venv", "--without-pip", "--copies", export / "venvs/train"]
    subprocess.run(venv, check=True)
    work.mkdir()
    os.chown(work, UID, UID)
    (work / "train.py").write_text(program)
    (work / "train.sh").write_text(TRAIN)
    (work / "train.sh").chmod(0o755)


def test_with_mounts_one_copy_leaves_the_server_and_a_cancelled_job_saves(conda, tmp_path):
    with site_with(2, tmp_path) as site:
        export, work = site.box.export, site.shared / "work"
        (export / "corpus").mkdir()
        files = [site.box.put(f"corpus/{name}", os.urandom(size)) for name, size in SIZES.items()]
        prepare(export, work, MOUNTED_TRAIN_PY)
        script = f"command -v swarmcache\n{WITH_MOUNTS.replace('/nfs', str(export))}"
        job, output = site.submit(script, f"--chdir={work}", PATH=f"{conda}:{SYSTEM_PATH}")
        text = wait_for_text(output, "training", 2)

        site.slurm.call("scancel", job)
        site.wait_until_clean()

        assert text.startswith(f"{conda}/swarmcache\n")
        for path in (export / "venvs/train/bin/python", files[0]):
            assert text.count(f"ext4 {path}\n") == 2, text
        assert not re.search("swarmcache: (?!copying to 2 nodes|cache in /)", text), text
        assert [site.box.file_server.bytes_read(file) for file in files] == [*SIZES.values()]
        for node in site.box.nodes:
            assert text_of(work / f"log.{node.name}") == "saved\n"
            assert (work / f"checkpoint.{node.name}").read_bytes() == files[0].read_bytes()


def test_on_slurm_one_copy_leaves_the_server_and_a_cancelled_job_saves_and_cleans(conda, tmp_path):
    with site_with(2, tmp_path) as site:
        export, work = site.box.export, site.shared / "work"
        contents = {name: os.urandom(size) for name, size in SIZES.items()}
        snapshot = fill_cache(export / "hub", contents)
        files = [snapshot / name for name in SIZES]
        for file in files:  # sshfs rejects links with ".."
            file.resolve().rename(file)
        prepare(export, work, TRAIN_PY)
        with tarfile.open(export / "images.tar", "w") as tar:
            tar.add(site.box.put("image", b"pixels"), "image")
        script = f"command -v swarmcache\n{WITHOUT_MOUNTS.replace('/nfs', str(export))}"
        hub = {"HF_HUB_CACHE": str(export / "hub"), "HF_HUB_OFFLINE": "1"}
        job, output = site.submit(script, f"--chdir={work}", PATH=f"{conda}:{SYSTEM_PATH}", **hub)
        text = wait_for_text(output, "training", 2)

        site.slurm.call("scancel", job)
        site.wait_until_clean()

        assert text.startswith(f"{conda}/swarmcache\n")
        assert len(copies_in(text, snapshot)) == 2, text
        assert len(re.findall(rf"(?m)^{SCRATCH}/.*/venvs/train/.* pixels$", text)) == 2, text
        (notice,) = re.findall("swarmcache: (?!copying to 2 nodes|cache in /).*", text)
        assert "sort your listings" in notice
        assert [site.box.file_server.bytes_read(file) for file in files] == [*SIZES.values()]
        for node in site.box.nodes:
            assert text_of(work / f"log.{node.name}") == "saved\n"
            assert (work / f"checkpoint.{node.name}").read_bytes() == files[0].read_bytes()


def test_on_nfs_one_copy_leaves_the_server_and_a_cancelled_job_saves_and_cleans(conda):
    """The guest has no Slurm. ssh starts the daemons and the tasks, and the test sends SIGTERM."""
    programs = {
        "ssh": SSH,
        "srun": '#!/bin/sh\nssh n2 "cd $PWD; $*" & "$@"; wait\n',
        "train.sh": TRAIN,
    }
    enter = f"cd /nfs/job; export PATH=/local/bin:{conda}:/usr/bin:/bin TMPDIR=/var/tmp"
    with nfs.new_guest(systemd=False) as guest:

        def start(node, script):
            return guest.start(f"as ann {node} bash -ec {shlex.quote(f'{enter}; {script}')}")

        guest.run(
            f"""server; node n1; node n2; mkdir -p /local/bin /export/job /export/models/llama
            cd /export/models/llama
            {"; ".join(f"head -c {size} /dev/urandom >{name}" for name, size in SIZES.items())}
            cd /local/bin
            {"; ".join(f"printf %s {shlex.quote(text)} >{name}" for name, text in programs.items())}
            chmod +x *; chown ann: . /export/job; ln -s $PWD/train.sh /export/job"""
        )
        start("n2", f"python -IS -c {shlex.quote(SSHD)} /local/bin/ssh.n2")
        guest.run("wait_for 60 test -S /local/bin/ssh.n2")
        options = f"--hosts n1,n2 --start-timeout 240 --data MODEL={MODEL}"
        job = start("n1", f"swarmcache run {options} -- srun env MODEL={{MODEL}} ./train.sh")
        guest.wait_until(lambda: job.stdout.count("training") == 2, nfs.TIMEOUT_S, "the tasks")
        served_bytes = int(guest.run("served"))

        guest.run(f"kill -TERM {' '.join(re.findall(r'training (.*)', job.stdout))}")

        assert len(re.findall(rf"^/var/tmp/.*{MODEL}$", job.output(), re.MULTILINE)) == 2
        assert served_bytes == sum(SIZES.values())
        choices, order, summary = without_report(job.stderr).splitlines()
        assert "sort your listings" in order
        assert choices.startswith("swarmcache: cache in /var/tmp (")
        assert summary.startswith("swarmcache: 2 nodes got 3.0 MiB from the file server")
        for node in ("n1", "n2"):
            guest.run(f"cmp /export/models/llama/weights /export/job/checkpoint.{node}")
            assert guest.run(f"cat /export/job/log.{node}") == "saved"
        assert guest.run("find /local/n?/tmp /tmp -maxdepth 1 -user ann") == ""
