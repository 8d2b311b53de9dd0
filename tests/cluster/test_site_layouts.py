"""The disk and the network that `run` chooses, on real mounts in a root directory of their own.

The layouts follow the centres' public descriptions. Sizes, and what those leave open, are made up.
"""

import ctypes
import multiprocessing
import os
import subprocess
from pathlib import Path

import pytest

from swarmcache.engine.logic.networks import Interface, ranked
from swarmcache.run.logic.protocol import Input, InputKind, Options, Plan
from swarmcache.run.workspace.directories import cache_bases
from swarmcache.values.locations import job_of
from testbed.box import require

# The child is forked, although other tests may have left threads.
pytestmark = pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")

CLONE_NEWNS = 0x20000
# The system disk has 64 MiB. Nothing ever answers a request to `hung`.
TOOLS = """
disk() { i=$(mktemp -p "$WORK"); mkfs.ext4 -q -m0 $i $2M; mkdir -p $1; mount -o loop,$3 $i $1; }
ram() { mkdir -p $1; mount -t tmpfs -o size=500M none $1; }
overlay() {
    mkdir -p $2/l $2/u $2/w
    mount -t overlay -o lowerdir=$2/l,upperdir=$2/u,workdir=$2/w none $1
}
hung() { mkdir -p $1; mount -i -t fuse -o fd=$FUSE,rootmode=40000,user_id=0,group_id=0 none $1; }
mount --make-rprivate /; disk "$WORK/root" 64; cd "$WORK/root"
mkdir -p tmp var/tmp proc; mount -t proc none proc
"""
PBS = "SLURM_JOB_ID= PBS_JOBID=47.head"
KEPT = "swarmcache-0-kept"
# The mounts, the job's variables, and the choice.
CENTRES = {
    "CoreWeave": ("disk tmp 200", "", "/tmp"),
    "LUMI": ("ram tmp; ram ../run; overlay var/tmp $WORK/run", "", "/tmp in memory"),
    "Frontier": ("ram tmp; disk mnt/bb/ann 200", "", "/mnt/bb/ann"),
    "Polaris": (
        "mkdir var/tmp/pbs.47.head; disk local/scratch 200",
        f"{PBS} TMPDIR=/var/tmp/pbs.47.head",
        "/local/scratch",
    ),
    "Puhti, Mahti": ("disk nvme/job_47 40", "LOCAL_SCRATCH=/nvme/job_47", "/nvme/job_47"),
    "Biowulf": ("disk lscratch 200; mkdir lscratch/47", "", "/lscratch"),
    "HyperPod": ("disk opt/dlami/nvme 200", "", "/opt/dlami/nvme"),
    "DGX": ("disk raid 200", "TMPDIR=/tmp", "/raid"),
    "JUWELS": ("ram tmp; ram var/tmp; hung p", "TMPDIR=/p/scratch", "/tmp in memory"),
    "William & Mary": ("", "", "/tmp"),
    "MOGON": ("disk localscratch 200; mkdir localscratch/47", "", "/localscratch"),
    "Goethe": ("disk local 200; mkdir local/47", "", "/local"),
    "Iowa": ("disk localscratch 200", "", "/localscratch"),
    "NTHU": ("disk scratch 200; mkdir scratch/ann", "", "/scratch"),
    "Gadi": ("disk jobfs/47.head 40", f"{PBS} PBS_JOBFS=/jobfs/47.head", "/jobfs/47.head"),
}
RULES = {
    "merely mounted": ("disk data 200; disk lscratch 200; disk mnt/bb 200", "USER=", "/tmp"),
    "a small guess": ("disk raid 40", "", "/tmp"),
    "the user's TMPDIR": ("disk mine 40", "TMPDIR=/mine", "/mine"),
    "noexec": ("disk raid 200 noexec", "", "/tmp"),
    "read-only": ("disk raid 200 ro", "", "/tmp"),
    "a link": ("disk ssd 200; ln -s ssd raid", "", "/raid"),
    "a loop": ("ln -s raid raid", "", "/tmp"),
    "hung": ("hung raid; ln -s raid/x local", "TMPDIR=/raid/ann", "/tmp"),
    "/scratch": ("disk scratch 200; mkdir scratch/bob scratch/46", "", "/scratch"),
    "the user's job": ("disk scratch 200; mkdir -p scratch/ann/47", "", "/scratch"),
    "the user's work directory": ("disk scratch/ann 200", "", "/tmp"),
    "the user's work directory, or memory": (
        "ram tmp; ram var/tmp; ram scratch; disk scratch/ann 200",
        "",
        "/scratch/ann",
    ),
    "a small /scratch": ("disk scratch 40", "", "/tmp"),
    "/scratch on the same disk": ("mkdir -p scratch/47 local/ann", "", "/tmp"),
    "/scratch on the disk that TMPDIR avoids": (
        "disk mine 40; mkdir scratch",
        "TMPDIR=/mine",
        "/mine",
    ),
    "/local/scratch as before": (
        "disk local 200; mkdir local/scratch local/47",
        "",
        "/local/scratch",
    ),
    "a hung /scratch": (
        "hung scratch; ln -s scratch/x local; disk localscratch 200",
        "",
        "/localscratch",
    ),
    "kept before /scratch": (f"disk scratch 200; mkdir tmp/{KEPT}", "LASTING=1", "/tmp"),
    "kept in /scratch": (
        f"disk scratch 200; mkdir scratch/ann scratch/{KEPT}",
        "LASTING=1",
        "/scratch",
    ),
    "lasting in /scratch": (
        "disk scratch 200; mkdir -p scratch/ann/47",
        "LASTING=1",
        "/scratch",
    ),
    "shared in /scratch": ("disk scratch 200; mkdir scratch/47", "SHARE=1", "/scratch"),
    "overlay on a disk": (
        "disk ./$WORK/ssd 200; mkdir raid ../ssd; mount -B ./$WORK/ssd ../ssd"
        "; overlay raid $WORK/ssd",
        "",
        "/raid",
    ),
    "kept before": (f"disk raid 200; mkdir var/tmp/{KEPT}", "LASTING=1", "/var/tmp"),
    "lasting": ("disk mnt/bb/ann 200; disk raid 100", "LASTING=1", "/raid"),
    "a PBS array": ("mkdir tmp/pbs.47[1]", f"{PBS} TMPDIR=/tmp/pbs.47[1]", "/tmp"),
    "TMPDIR is /tmp": ("", "TMPDIR=/tmp", "/var/tmp"),
    "TMPDIR on the system disk": ("mkdir mine", "TMPDIR=/mine", "/tmp"),
    "beside TMPDIR": ("disk ssd 200; mkdir ssd/mine", "TMPDIR=/ssd/mine", "/ssd"),
    "noexec beside TMPDIR": (
        "disk ssd 200; mkdir ssd/mine; mount -B ssd/mine ssd/mine; mount -Bo remount,noexec ssd",
        "TMPDIR=/ssd/mine",
        "/ssd/mine",
    ),
    "kept in TMPDIR": (f"mkdir -p mine/{KEPT}", "LASTING=1 TMPDIR=/mine", "/mine"),
    "a PBS array, --env": ("mkdir tmp/pbs.47[1]", f"{PBS} VENV=1 TMPDIR=/tmp/pbs.47[1]", "/tmp"),
    "shared": ("disk ssd 40; mkdir ssd/47.1.q", "SHARE=1 TMPDIR=/ssd/47.1.q", "/ssd"),
    "shared, PBS": ("mkdir tmp/pbs.47.head", f"SHARE=1 {PBS} TMPDIR=/tmp/pbs.47.head", "/tmp"),
    "shared, a disk per job": ("disk ssd/47.1.q 40", "SHARE=1 TMPDIR=/ssd/47.1.q", "/ssd/47.1.q"),
    "shared, a parent per job": (
        "mkdir -p job/47/47.1.q",
        "SHARE=1 TMPDIR=/job/47/47.1.q",
        "/tmp",
    ),
}


def choose(work, mounts, environ):
    assert ctypes.CDLL(None).unshare(CLONE_NEWNS) == 0
    fuse = os.open("/dev/fuse", os.O_RDWR)
    env = {"PATH": "/usr/sbin:/usr/bin", "WORK": str(work), "FUSE": str(fuse)}
    subprocess.run(["sh", "-ec", TOOLS + mounts], env=env, pass_fds=[fuse], cwd=work, check=True)
    os.chroot(Path(work, "root"))
    inputs = (
        [Input(kind=InputKind.ENVIRONMENT, name="", path=b"/venv")] if "VENV" in environ else []
    )
    plan = Plan(
        "name",
        job_of(environ),
        b"",
        Options(inputs, None, "LASTING" in environ, None),
        True,
        [],
        None,
        1,
        meeting_root=b"/" if "SHARE" in environ else None,
    )
    best = cache_bases(plan, environ)[0]
    return f"{best.path}{' in memory' * best.in_memory}"


@pytest.mark.box
@pytest.mark.parametrize("name", CENTRES | RULES)
def test_the_cache_goes_to_the_right_disk(name, tmp_path):
    require()
    mounts, variables, expected = (CENTRES | RULES)[name]
    environ = dict(it.split("=") for it in f"HOME=/ USER=ann SLURM_JOB_ID=47 {variables}".split())

    with multiprocessing.get_context("fork").Pool(1) as pool:
        assert pool.apply_async(choose, (tmp_path, mounts, environ)).get(60) == expected


@pytest.mark.parametrize(
    ("speeds", "nccl", "expected"),
    [
        pytest.param({"bond0": 1000, "hsn1": None, "hsn0": None}, "hsn0", "hsn0", id="Frontier"),
        pytest.param({"bond0": 25_000, "hsn0": 200_000}, "", "hsn0", id="Polaris"),
        pytest.param({"enp1s0": 10_000, "ib0": 200_000}, "", "ib0", id="JUWELS"),
        pytest.param({"eth0": 1000, "ib0": None}, "", "ib0", id="William & Mary"),
        pytest.param({"ens5": None, "docker0": 0}, "^docker,lo", "ens5", id="HyperPod"),
    ],
)
def test_the_fast_network_is_tried_first(speeds, nccl, expected):
    found = [Interface(name, name, speed) for name, speed in speeds.items()]

    assert ranked(found[0], found, None, nccl)[0].name == expected
