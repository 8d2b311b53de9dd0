"""`run --mount` with real Slurm, Open MPI and ssh, as an ordinary user."""

import os
import re
import subprocess

import pytest

from swarmcache.run.logic.mounts import BUDGET
from testbed.slurm import UID
from tests.support.patient_command import PATIENT
from tests.support.run.closing_report import without_report
from tests.support.run.run_site import site_with, wait_for_text
from tests.support.trees import age

pytestmark = [pytest.mark.box, pytest.mark.slow, pytest.mark.timeout(600)]

# The messages are large enough for single-copy transfers between the ranks of a node.
RING = r"""
#include <mpi.h>
#include <stdlib.h>
static char data[1 << 20];
int main(int count, char **words) {
    int rank;
    MPI_Init(&count, &words);
    MPI_Comm_rank(MPI_COMM_WORLD, &rank);
    MPI_Sendrecv_replace(data, sizeof data, MPI_CHAR, (rank + 1) % 4, 0, (rank + 3) % 4, 0,
                         MPI_COMM_WORLD, MPI_STATUS_IGNORE);
    MPI_Finalize();
    return system("./probe mpi");
}
"""


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    # A requeued job waits until its credential has expired.
    with site_with(2, tmp_path_factory.mktemp("site"), AuthInfo="cred_expire=20") as site:
        yield site


@pytest.fixture
def file(site):
    """The program `probe` reads it, and prints whether that was a copy."""
    path = site.box.put(os.urandom(4).hex(), os.urandom(2 << 20))
    (site.shared / "probe").write_text(
        f"#!/bin/sh\ncat {path} >/dev/null && mountpoint -q {path} && is=copy\n"
        'echo "$1 $(hostname) ${is:-original}"\n'
    )
    (site.shared / "probe").chmod(0o755)
    return path


def lines_of(site, script):
    _, output = site.submit(f"{script}\necho exit $?", f"--chdir={site.shared}")
    text = without_report(wait_for_text(output, "exit "))
    site.wait_until_clean()
    return sorted(re.sub(r"swarmcache: (cache in|copying to|2 nodes) .*\n", "", text).splitlines())


def test_the_report_unites_what_the_tasks_of_all_nodes_have_opened(site):
    (site.box.export / "shards").mkdir()
    for name in ("shards/node1", "shards/node2", "shards/spare", "unused", "forgotten"):
        site.box.put(name, os.urandom(1 << 20))
    export = site.box.export
    age(export / "forgotten")
    task = f"srun sh -c 'cksum {export}/shards/$(hostname) {export}/forgotten'"
    script = f"{PATIENT} run --mount {export}/shards --mount {export}/unused -- {task}"

    _, output = site.submit(f"{script}; echo exit $?")
    wait_for_text(output, "\nexit ")

    lines = [line for line in output.read_text().splitlines() if "freezer.state" not in line]
    assert [line.replace(f"{export}/", "") for line in lines[-4:-1]] == [
        "swarmcache: shards: opened 2 of 3 files",
        "swarmcache: unused: no cached file was seen to be opened",
        "swarmcache: also read from the file server: forgotten; add --mount forgotten",
    ]


def test_all_tasks_read_copies_and_a_submitted_job_reads_the_originals(site, file):
    script = """./probe script; srun -n 2 ./probe srun; srun --export=NONE probe bare
    PATH=${PATH/$PWD:} srun -N1 -w node2 probe here
    ssh node2 "SSH_CONNECTION=1 swarmcache exec -- probe ssh"; /usr/bin/ssh -TG node2 >/dev/null
    sbatch -Q -N2 -o child.out --wrap "srun ./probe child" """
    setting = "mount -t tmpfs -o mode=755 none /etc/ssh; cd /etc/ssh; touch a.conf"
    site.first.run(["sh", "-ec", f"{setting}; echo 'Include *.conf' >ssh_config"])

    lines = lines_of(site, f"swarmcache run --mount {file} -- bash -ec '{script}'")

    assert lines == [
        *("bare node1 copy", "bare node2 copy", "exit 0", "here node2 copy", "script node1 copy"),
        *("srun node1 copy", "srun node2 copy", "ssh node2 copy"),
    ]
    child = wait_for_text(site.shared / "child.out", "child", 2)
    assert sorted(child.splitlines()) == ["child node1 original", "child node2 original"]


def test_all_nodes_list_a_whole_mount_in_the_servers_order(site):
    many = site.box.export / "many"
    many.mkdir()
    for number in range(BUDGET + 1):
        site.box.put(f"many/{number}", b"x")
    listing = f"echo $(hostname) $(stat -f -c %T {many}) $(ls -U {many} | cksum)"
    (site.shared / "listing").write_text(listing)
    original = site.shell(f"ls -U {many} | cksum").stdout.strip()

    lines = lines_of(site, f"swarmcache run --mount {many} -- srun sh listing")

    seen = [line for line in lines if "cannot create files" not in line]
    assert seen == ["exit 0", *(f"node{number} overlayfs {original}" for number in (1, 2))]


def test_open_mpi_runs_two_ranks_on_each_node_without_a_warning(site, file):
    compile_ring = ["mpicc", "-xc", "-", "-o", site.shared / "ring"]
    subprocess.run(compile_ring, input=RING, text=True, check=True)
    mpirun = "mpirun --oversubscribe --bind-to none --map-by ppr:2:node ./ring"

    lines = lines_of(site, f"swarmcache run --mount {file} -- {mpirun}")

    assert lines == ["exit 0", *["mpi node1 copy"] * 2, *["mpi node2 copy"] * 2]
    assert site.box.file_server.bytes_read(file) == 2 << 20


def test_cp_gives_no_other_group_the_access_of_one_that_it_cannot_keep(site, file):
    (result := site.shared / "result").touch(0o640)
    os.chown(result, UID, 4242)

    done = site.shell(f"swarmcache run --mount {file} swarmcache cp {file} {result}")

    assert "the group could not be kept" in done.stderr and result.stat().st_mode & 0o777 == 0o600


# Each attempt trains for three steps. The first rank saves, and keeps the last two checkpoints.
TRAIN = """
import os, pathlib, shutil, toy
checkpoints = pathlib.Path("ckpt")
first = 3 * int(os.environ.get("SLURM_RESTART_COUNT", 0))
copies = [bool(os.statvfs(path).f_flag & os.ST_RDONLY) for path in (toy.__file__, "data/shard")]
print("from", first, "on", os.uname().nodename, len(open("data/shard", "rb").read()), copies)
for step in range(first, first + 3) if os.environ["SLURM_PROCID"] == "0" else ():
    assert step == 0 or (checkpoints / "last").read_text() == str(step - 1)
    (checkpoints / f"step{step}").mkdir(parents=True)
    for name in (f"step{step}/weights", "new"):
        (checkpoints / name).write_text(str(step))
    (checkpoints / "new").replace(checkpoints / "last")
    for old in sorted(checkpoints.glob("step*"))[:-2]:
        shutil.rmtree(old)
    with open("metrics", "a") as file:
        file.write(str(step))
"""


def test_a_requeued_job_resumes_in_its_mounted_project(site):
    project = site.shared / "project"
    setup = site.shell(
        f"""set -e; mkdir -p {project}/data; cd {project}; head -c 2000000 /dev/urandom >data/shard
        python -m venv --without-pip .venv; cd .venv/lib/*/site-packages
        mkdir toy; echo pass >toy/__init__.py; python -m compileall -q ."""
    )
    assert setup.returncode == 0, setup.stderr
    (project / "train.py").write_text(TRAIN)
    attempt = (
        'srun .venv/bin/python train.py; echo trained; [ "$SLURM_RESTART_COUNT" ] || exec sleep 600'
    )
    script = f"swarmcache run --mount . --mount data -- bash -c '{attempt}'; echo done $?"
    job, output = site.submit(script, f"--chdir={project}", "--requeue", "--open-mode=append")
    wait_for_text(output, "trained")

    assert site.shell(f"scontrol requeue {job}").returncode == 0

    text = wait_for_text(output, "done 0")
    site.wait_until_clean()
    assert sorted(re.findall("^from .*", text, re.MULTILINE)) == [
        f"from {step} on node{node} 2000000 [True, True]" for step in (0, 3) for node in (1, 2)
    ]
    assert sorted(os.listdir(project / "ckpt")) == ["last", "step4", "step5"]
    assert (project / "metrics").read_text() == "012345"


def test_a_result_that_one_node_copies_back_is_read_by_the_other(site):
    directory = site.shared / os.urandom(4).hex()
    script = f"""
        mkdir {directory}; cd {directory}; seq 5 | tee state >other; cd ..
        swarmcache run --mount {directory} -- bash -c '
            echo new >$TMPDIR/state; cp $TMPDIR/state {directory}/
            srun sh -c "cat {directory}/state; mountpoint -q {directory}/other && echo mounted"
        '"""

    assert lines_of(site, script) == ["exit 0", "mounted", "mounted", "new", "new"]
