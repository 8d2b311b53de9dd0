"""From the start of a Slurm job until all nodes have used their copy of something that was cold.

Unlike in ``compare``, no daemon runs beforehand: the time includes the start of the swarm. The
clock stops when the job's step ends, so no tool's clean-up counts. Then each node compares its copy
with the source.
"""

from __future__ import annotations

import hashlib
import os
import re
import shutil
import subprocess
import sys
import sysconfig
import tempfile
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from itertools import product
from pathlib import Path
from typing import NamedTuple

from benchmarks.tools.box_cluster import ROUND_TRIP_MS, TRANSFER_MAX_S, delayed_box
from benchmarks.tools.datasets import MIB
from benchmarks.tools.one_file import OURS
from benchmarks.tools.report import Figure, Options, Skipped, Spread
from benchmarks.tools.rivals import LOCAL, Sbcast
from benchmarks.tools.used_memory import leave_memory
from swarmcache.engine.wire.layers import LAYER_NAME
from testbed import slurm
from testbed.box import Box, wait_until

NODES = 4
RATE_MBIT = 1000
SIZE_MIB = 256
RUNS = 3
BARE_NODES, BARE_RUNS, BARE_MAX_S = 2, 5, 1.0
# As on NFS by default. Without it sshfs asks for each directory of a path in every operation.
ATTR_TIMEOUT_S = 3.0
# The node's own. swarmcache would cache any other base Python too, unlike the other tools.
PYTHON = "/usr/bin/python3"
COPY = LOCAL / "copy"
# Named, because LOCAL is a tmpfs and the hosts share /tmp.
RUN = f'swarmcache run --cache-dir {LOCAL} --prefetch "$SOURCE" --'
_SBCAST = f"sbcast {' '.join(Sbcast.OPTIONS)}"

_NOW = "date +%s.%N"

Maker = Callable[[Path, int], None]  # creates a source, of this size if it has a choice


class Staging(NamedTuple):
    """The job's commands before its step, and those of a task that print its copy."""

    before: str
    task: str


_TAR_AND_SBCAST = Staging(
    f'tar -cf {COPY}.out -C "$SOURCE" . && {_SBCAST} {COPY}.out {COPY}.tar &&',
    f"mkdir {COPY} && tar -xf {COPY}.tar -C {COPY} && echo {COPY}",
)
_CP = Staging("", f'cp -r "$SOURCE" {COPY} && echo {COPY}')
_GET = Staging(RUN, 'swarmcache get --strict "$SOURCE"')
_ENV = Staging(RUN, 'swarmcache env --strict "$SOURCE"')
_IMPORT = f'"$copy/bin/python" -Bc "import pip; assert pip.__file__.startswith(\'{LOCAL}/\')"'

TOOLS = {
    "file": {
        OURS: _GET,
        "sbcast": Staging(f'{_SBCAST} "$SOURCE" {COPY} &&', f"echo {COPY}"),
        "cp -r": _CP,
    },
    "venv": {OURS: _ENV, "tar and sbcast": _TAR_AND_SBCAST, "cp -r": _CP},
}
# What a task does with its copy while the clock runs.
USE = {"file": "true", "venv": _IMPORT}
# Afterwards. The layer of an environment has relocated files, so the copy around it is compared.
_CHECK = f"""
    copy=$(cat {COPY}.path); copy=${{copy%/{os.fsdecode(LAYER_NAME)}}}
    case $copy in {LOCAL}/*) ;; *) exit 1 ;; esac
    if [ -d "$copy" ]; then cd "$copy"; else exec <"$copy"; fi
    md5sum --quiet -c "$SUMS"
"""


def measure(options: Options) -> list[Figure]:
    """For a command that needs nothing, a file and a venv: the time of each tool."""
    runs = options.choose_runs(RUNS)
    with _cluster(options, BARE_NODES) as (box, cluster):
        bare = _bare_start(box, cluster, options.choose_runs(BARE_RUNS))
    return [bare, *_compare(options, {"file": _make_file, "venv": _make_venv}, runs)]


@contextmanager
def _cluster(options: Options, nodes: int) -> Iterator[tuple[Box, slurm.Slurm]]:
    programs = (*Sbcast.programs, PYTHON)
    if lacks := [each for each in programs if not shutil.which(each, path=slurm.PATH)]:
        raise Skipped(f"not installed: {', '.join(lacks)}; use `make bench`")
    with delayed_box(nodes, options.rate_mbit or RATE_MBIT, ROUND_TRIP_MS, ATTR_TIMEOUT_S) as box:
        yield box, slurm.Slurm(box, {node.name: 1 for node in box.nodes}, "/bin/true")


def _bare_start(box: Box, cluster: slurm.Slurm, runs: int) -> Figure:
    """The whole of ``swarmcache run -- true``, with its clean-up, beside ``srun true``."""
    turn = f"{_NOW}; swarmcache run --cache-dir {LOCAL} -- true; {_NOW}; srun true; {_NOW}"
    output = run_job(box, cluster, f"for _ in $(seq {runs}); do {turn}; done", {})
    if "no daemon" in output:
        raise ChildProcessError(output[-2000:])
    times = _times(output)
    ours, srun = (
        [b - a for a, b in zip(times[n::3], times[n + 1 :: 3], strict=True)] for n in (0, 1)
    )
    what, spread = f"run -- true on {len(box.nodes)} nodes", Spread.of(ours)
    target, met = f"<= {BARE_MAX_S:g} s", spread.median <= BARE_MAX_S
    return Figure(what, spread, "s", "srun true", Spread.of(srun), target, met)


def _compare(options: Options, makers: Mapping[str, Maker], runs: int) -> list[Figure]:
    figures = []
    size_bytes = (options.size_mib or (1 if options.quick else SIZE_MIB)) * MIB
    with _cluster(options, 2 if options.quick else NODES) as (box, cluster):
        for subject, make in makers.items():
            source, sums = box.export / subject, box.directory / f"{subject}.md5"
            make(source, size_bytes)
            files, total_bytes = _write_sums(source, sums)
            seconds = defaultdict(list)
            for run, (index, tool) in product(range(runs), enumerate(TOOLS[subject])):
                source = source.rename(
                    box.export / f"{subject}{run}-{index}"
                )  # no node has read it
                leave_memory(box.directory, len(box.nodes) * total_bytes)
                seconds[tool].append(_stage(box, cluster, subject, tool, source, sums))
                print(f"{subject}, {tool}: {seconds[tool][-1]:.2f} s", file=sys.stderr, flush=True)
            ours = Spread.of(seconds.pop(OURS))
            what = f"job start on {len(box.nodes)} nodes, {subject}"
            what += f" ({files} files, {total_bytes // MIB} MiB)" if files > 1 else ""
            figures += [Figure(what, ours, "s", tool, Spread.of(x)) for tool, x in seconds.items()]
    return figures


# --- sources -------------------------------------------------------------------------------------


def _make_file(source: Path, size_bytes: int) -> None:
    source.write_bytes(os.urandom(size_bytes))


def _make_venv(source: Path, _size_bytes: int) -> None:
    # Copies, because sshfs may reject absolute links. Debian's Python may lack ensurepip.
    subprocess.run([PYTHON, "-m", "venv", "--copies", "--without-pip", source], check=True)
    (packages,) = source.glob("lib/*/site-packages")
    shutil.copytree(Path(sysconfig.get_path("purelib"), "pip"), packages / "pip")


def _write_sums(source: Path, sums: Path) -> tuple[int, int]:
    """List the checksums for ``md5sum -c``. Returns the number of files and their bytes."""
    if source.is_dir():
        files = {
            str(each.relative_to(source)): each for each in source.rglob("*") if each.is_file()
        }
    else:
        files = {"-": source}
    with sums.open("w") as lines:
        for name, file in files.items():
            lines.write(f"{hashlib.md5(file.read_bytes()).hexdigest()}  {name}\n")
    sizes = [each.stat().st_size for each in files.values() if not each.is_symlink()]
    return len(sizes), sum(sizes)


# --- jobs ----------------------------------------------------------------------------------------


def _stage(
    box: Box, cluster: slurm.Slurm, subject: str, tool: str, source: Path, sums: Path
) -> float:
    """Run one job on all nodes and return its time. Raises ChildProcessError if it fails."""
    staging = TOOLS[subject][tool]
    env = {
        "SOURCE": str(source),
        "SUMS": str(sums),
        "TASK": f'copy=$({staging.task}) && {USE[subject]} && echo "$copy" >{COPY}.path',
        "CHECK": _CHECK,
    }
    steps = f'srun sh -c "$TASK" && {_NOW} && srun sh -ec "$CHECK"'
    began_s, ended_s = _times(
        run_job(box, cluster, f"{_NOW}; {staging.before} sh -c '{steps}'", env)
    )
    for node in box.nodes:
        node.run(["rm", "-rf", COPY, *(f"{COPY}.{each}" for each in ("out", "tar", "path"))])
    return ended_s - began_s


def run_job(
    box: Box, cluster: slurm.Slurm, script: str, env: Mapping[str, str], nodes: int | None = None
) -> str:
    """Return the output of a batch script, by default on all nodes. Raises ChildProcessError."""
    output = Path(tempfile.mkdtemp(dir=box.directory), "output")
    os.chown(output.parent, slurm.UID, slurm.UID)
    ended = f"trap 'echo exit $?' EXIT; set -e; {script}"
    names = [node.name for node in box.nodes[:nodes]]
    words = ["sbatch", f"--nodes={len(names)}", f"--nodelist={','.join(names)}"]
    words += [f"--output={output}", f"--wrap={ended}"]
    box.head.run(words, env={**cluster.env, "TMPDIR": str(LOCAL), **env}, uid=slurm.UID)

    def exit_code() -> list[str]:
        """``sbatch --wait`` polls, up to half a minute apart."""
        return re.findall(r"^exit (\d+)$", output.read_text(), re.M) if output.exists() else []

    wait_until(exit_code, TRANSFER_MAX_S, "the job")
    if exit_code() != ["0"]:
        raise ChildProcessError(f"{script}: {output.read_text()[-2000:]}")
    return output.read_text()


def _times(output: str) -> list[float]:
    return [float(each) for each in re.findall(r"^\d+\.\d+$", output, re.M)]
