"""From the start of a Slurm job until all nodes have used a file or a venv that was cold.

Unlike in ``compare``, no daemon runs beforehand: the time includes the start of the swarm. The
clock stops when the job's step ends, so no tool's clean-up counts.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import sysconfig
import tempfile
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path

from benchmarks.box_cluster import ROUND_TRIP_MS, TRANSFER_MAX_S, delayed_box
from benchmarks.compare import MIB, OURS, RUNS, SIZE_MIB
from benchmarks.report import Figure, Options, Skipped, Spread
from benchmarks.tools import LOCAL, Sbcast
from benchmarks.used_memory import leave_memory
from tests.support import slurm
from tests.support.box import Box

NODES = 4
RATE_MBIT = 1000
# The node's own. swarmcache would cache any other base Python too, unlike the other tools.
PYTHON = "/usr/bin/python3"
COPY = LOCAL / "copy"
# Named, because LOCAL is a tmpfs and the hosts share /tmp.
RUN = f'swarmcache run --cache-dir {LOCAL} --prefetch "$SOURCE" --'
_SBCAST = f"sbcast {' '.join(Sbcast.OPTIONS)}"

# By subject and tool: the job's commands before the step, and those that print a task's copy.
STAGING = {
    "file": {
        OURS: (RUN, 'swarmcache get --strict "$SOURCE"'),
        "sbcast": (f'{_SBCAST} "$SOURCE" {COPY} &&', f"echo {COPY}"),
        "cp -r": ("", f'cp -r "$SOURCE" {COPY} && echo {COPY}'),
    },
    "venv": {
        OURS: (RUN, 'swarmcache env --strict "$SOURCE"'),
        "tar and sbcast": (
            f'tar -cf {COPY}.out -C "$SOURCE" . && {_SBCAST} {COPY}.out {COPY}.tar &&',
            f"mkdir {COPY} && tar -xf {COPY}.tar -C {COPY} && echo {COPY}",
        ),
        "cp -r": ("", f'cp -r "$SOURCE" {COPY} && echo {COPY}'),
    },
}
# What a task does with its copy. It fails if the copy is incomplete or is not on the local disk.
USE = {
    "file": 'test "$(stat -Lc %s "$copy")" = "$(stat -c %s "$SOURCE")"',
    "venv": f'"$copy/bin/python" -c "import pip; assert pip.__file__.startswith(\'{LOCAL}/\')"',
}


def measure(options: Options) -> list[Figure]:
    """For the file and the venv, and each tool: the time until the last task has ended."""
    programs = (*Sbcast.programs, PYTHON)
    if lacks := [each for each in programs if not shutil.which(each, path=slurm.PATH)]:
        raise Skipped(f"not installed: {', '.join(lacks)}; use `make bench`")
    data = os.urandom((options.size_mib or (1 if options.quick else SIZE_MIB)) * MIB)
    nodes = 2 if options.quick else NODES
    seconds: dict[str, dict[str, list[float]]] = {each: defaultdict(list) for each in STAGING}
    with delayed_box(nodes, options.rate_mbit or RATE_MBIT, ROUND_TRIP_MS) as box:
        cluster = slurm.Slurm(box, {node.name: 1 for node in box.nodes}, "/bin/true")
        for subject, tool, source in _sources(box, data, options.choose_runs(RUNS)):
            leave_memory(box.directory, nodes * len(data))
            elapsed_s = _run_job(box, cluster, subject, tool, source)
            seconds[subject][tool].append(elapsed_s)
            print(f"{subject}, {tool}: {elapsed_s:.2f} s", file=sys.stderr, flush=True)
    figures = []
    for subject, samples in seconds.items():
        ours = Spread.of(samples.pop(OURS))
        what = f"job start on {nodes} nodes, {subject}"
        figures += [
            Figure(what, ours, "s", tool, Spread.of(each)) for tool, each in samples.items()
        ]
    return figures


def _sources(box: Box, data: bytes, runs: int) -> Iterator[tuple[str, str, Path]]:
    """Yield the subject, the tool and a source that no node has read, for each job."""
    with tempfile.TemporaryDirectory(prefix="swarmcache-bench-") as directory:
        template = Path(directory, "venv")
        # Copies, because sshfs may reject absolute links. Debian's Python may lack ensurepip.
        subprocess.run([PYTHON, "-m", "venv", "--copies", "--without-pip", template], check=True)
        (packages,) = template.glob("lib/*/site-packages")
        shutil.copytree(Path(sysconfig.get_path("purelib"), "pip"), packages / "pip")
        for run in range(runs):
            for index, tool in enumerate(STAGING["file"]):
                file = box.put(f"file{run}-{index}", data)
                yield "file", tool, file
                file.unlink()
            for index, tool in enumerate(STAGING["venv"]):
                source = box.export / f"venv{run}-{index}"
                subprocess.run(["cp", "-a", template, source], check=True)
                yield "venv", tool, source


def _run_job(box: Box, cluster: slurm.Slurm, subject: str, tool: str, source: Path) -> float:
    """Run one job on all nodes and return its time. Raises ChildProcessError if it fails."""
    before, stage = STAGING[subject][tool]
    output = Path(tempfile.mkdtemp(dir=box.directory), "output")
    os.chown(output.parent, slurm.UID, slurm.UID)
    env = {
        **cluster.env,
        "TMPDIR": str(LOCAL),
        "SOURCE": str(source),
        "TASK": f"copy=$({stage}) && {USE[subject]}",
    }
    script = f"""date +%s.%N; {before} sh -c 'srun sh -c "$TASK" && date +%s.%N'"""
    words = ["sbatch", "--wait", f"--nodes={len(box.nodes)}", f"--output={output}"]
    job = box.head.start([*words, f"--wrap={script}"], env=env, uid=slurm.UID)
    if job.wait(TRANSFER_MAX_S) != 0:
        raise ChildProcessError(f"{tool}: {job.stderr}{output.read_text()[-2000:]}")
    for node in box.nodes:
        node.run(["rm", "-rf", COPY, f"{COPY}.out", f"{COPY}.tar"])
    began_s, ended_s = (float(x) for x in output.read_text().splitlines() if x[:1].isdigit())
    return ended_s - began_s
