"""A whole training job under Slurm, on a file server of limited rate: with swarmcache, with
``rsync`` on each node, and with neither.

swarmcache and the home directory are on that server too. An earlier job has built the code archive,
but no node has read either. The server's bytes are those on its link, with headers. Its operations
are SFTP requests, of which a read has at most 32 KiB.

One job's dataset fits into the page cache. Another stands for a job whose dataset is far larger
than its memory: it drops each sample from the page cache after reading it, and its copies are on
this machine's disk instead of a tmpfs. Names and attributes stay cached.

In those cases this machine's cores limit a run on many nodes. A third case has a larger model and a
slower server, which is then the limit.
"""

from __future__ import annotations

import os
import re
import shutil
import tempfile
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import product
from pathlib import Path

from benchmarks.cases.job_start import run_job
from benchmarks.tools import training
from benchmarks.tools.box_cluster import ROUND_TRIP_MS, delayed_box
from benchmarks.tools.report import Figure, Options, Skipped, Spread
from benchmarks.tools.rivals import LOCAL
from benchmarks.tools.stopwatch import busy_percent
from benchmarks.tools.training import BASELINE, KIB, MIB, NO_WAIT, RSYNC, Case, Job, Result
from benchmarks.tools.used_memory import leave_memory
from testbed import slurm
from testbed.box import SFTP_PORT, Box
from testbed.installation import install

NODE_MBIT, SERVER_MBIT = 1000, 400
# NFS's longest by default (acregmax), which favours the baseline.
ATTR_TIMEOUT_S = 60.0
# Over 3,000 samples, so that their directory is mounted whole, like that of a real dataset.
JOB = Job(model_mib=32, samples=3200, sample_kib=8, modules=training.NUMPY)
LONG_JOB = replace(JOB, sample_kib=110, epochs=10, fits_memory=False)
# Of its samples. Where two epochs meet, two loaders may read one sample at the same moment.
REREAD_MIN = 0.95
# All hosts share this machine's cores. Above this mean load, they limit much of a run.
CORES_BUSY_MAX_PERCENT = 75

_CPU_TIMES = "head -n 1 /proc/stat"


@dataclass(frozen=True, slots=True)
class Series:
    """A job, and how it is measured by default. The names of its figures begin with ``prefix``."""

    job: Job
    node_counts: Sequence[int]
    runs: int
    prefix: str = ""
    server_mbit: int = SERVER_MBIT
    with_installation: bool = False  # also measure the load of swarmcache's own files


JOBS = {
    "fits_memory": Series(JOB, (1, 4, 16), training.RUNS, with_installation=True),
    "exceeds_memory": Series(LONG_JOB, (1, 4), 1, "beyond memory, "),
    "slow_server": Series(
        replace(JOB, model_mib=64), (8,), training.RUNS, "slow server, ", server_mbit=50
    ),
}


def measure(options: Options) -> list[Figure]:
    """For each case and variant: two times, and the load on the server and on the cores."""
    lacks = slurm.missing_programs() + ([] if shutil.which("rsync") else ["rsync"])
    if lacks:
        raise Skipped(f"not installed: {', '.join(lacks)}; use `make bench`")
    return [
        figure for name in options.choose_cases(JOBS) for figure in _measure(options, JOBS[name])
    ]


def _measure(options: Options, series: Series) -> list[Figure]:
    job = series.job
    if options.quick:
        job = replace(training.QUICK, epochs=job.epochs, fits_memory=job.fits_memory)
    job = replace(
        job, model_mib=options.size_mib or job.model_mib, samples=options.files or job.samples
    )
    node_counts = options.nodes or ([2] if options.quick else series.node_counts)
    rates_mbit = options.server_rates_mbit or [options.rate_mbit or series.server_mbit]
    left_out = {NO_WAIT: not options.no_wait, RSYNC: options.no_rsync}
    variants = [each for each in training.VARIANTS if not left_out.get(each)]
    runs = options.choose_runs(series.runs)

    with (
        tempfile.TemporaryDirectory(prefix="swarmcache-bench-") as disk,
        delayed_box(max(node_counts), NODE_MBIT, ROUND_TRIP_MS, ATTR_TIMEOUT_S) as box,
    ):
        site = _Site(box, job, LOCAL if job.fits_memory else _mount_disks(box, Path(disk)))
        installation_load = site.installation_load() if series.with_installation else []

        cases = []
        for mbit, nodes in product(rates_mbit, node_counts):
            rate = f" at {mbit} Mbit/s" if len(rates_mbit) > 1 else ""
            name = series.prefix + training.case_name(nodes) + rate
            cases.append(Case(name, partial(site.run, nodes, mbit)))
        figures = training.compare(job, box.export, cases, variants, runs)
    return [*map(_with_bottleneck, figures), *installation_load]


def _mount_disks(box: Box, disk: Path) -> Path:
    """Give each node its own part of ``disk``. Returns the path at which all nodes have theirs."""
    mount_point = box.directory / "local"
    mount_point.mkdir()
    for node in box.nodes:
        part = disk / node.name
        part.mkdir()
        part.chmod(0o1777)
        node.run(["mount", "--bind", part, mount_point])
    return mount_point


class _Site:
    """A cluster with Slurm, and a user whose home directory has swarmcache.

    The job's copies go into ``local``, which each node has for itself.
    """

    def __init__(self, box: Box, job: Job, local: Path) -> None:
        self._box, self._job, self._local = box, job, local
        self._slurm = slurm.Slurm(box, {node.name: 1 for node in box.nodes}, "/bin/true")

        self._home = box.directory / "home"  # a mount of its own on each node
        self._home.mkdir()
        self._swarmcache = str(self._home / "venv/bin/swarmcache")
        install(box.export / "home/venv")

        self._run_idle_job(self._home)  # builds the code archive

    def installation_load(self) -> list[Figure]:
        """What a node asks of the server in a job whose only input is local."""
        with_archive = self._run_idle_job(self._home)
        without_archive = self._run_idle_job(Path("/nonexistent"))
        return [
            Figure(
                f"swarmcache's installation, per node: {what}",
                Spread.of([with_archive[what]]),
                training.UNITS[what],
                "no code archive",
                Spread.of([without_archive[what]]),
            )
            for what in with_archive
        ]

    def run(self, nodes: int, server_mbit: int, variant: str, inputs: Path) -> Result:
        """Run the job once. Raises ChildProcessError."""
        self._box.fs.shape(up_mbit=server_mbit, down_mbit=server_mbit)
        input_bytes = sum(each.lstat().st_size for each in inputs.rglob("*"))
        leave_memory(self._box.directory, nodes * input_bytes)
        os.truncate(self._box.fs.logs / "journal", 0)  # or else each check parses all earlier runs

        # The cache's directory is named, because the hosts share /tmp.
        script = self._job.script(variant, inputs, nodes, self._local, self._swarmcache)
        output, load = self._run_script(
            f"{_CPU_TIMES}; {script} && {_CPU_TIMES}", nodes, self._home
        )

        models = nodes if variant in (BASELINE, RSYNC) else 1
        rereads = variant == BASELINE and not self._job.fits_memory
        self._check_cold(inputs, models, datasets=REREAD_MIN * self._job.epochs if rereads else 1)

        cores_busy = busy_percent(*re.findall(r"^cpu .*", output, re.M))
        return {**training.times(output, nodes), training.CORES_BUSY: cores_busy, **load}

    def _mount_home(self, nodes: int) -> None:
        """Mount it again, so that nothing is cached.

        The server creates files as root, so this mount shows them as the user's.
        """
        options = f"directport={SFTP_PORT},allow_other,uid={slurm.UID},auto_cache,dir_cache=no"
        options += f",attr_timeout={ATTR_TIMEOUT_S},entry_timeout={ATTR_TIMEOUT_S}"
        script = 'umount --quiet --lazy "$1"; exec sshfs "$0" "$1" -o "$2"'
        words = ["sh", "-c", script, f"fs:{self._box.export}/home", str(self._home), options]

        for mount in [node.start(words) for node in self._box.nodes[:nodes]]:
            if mount.wait(slurm.TIMEOUT_S) != 0:
                raise ChildProcessError(f"cannot mount the home directory: {mount.stderr}")

    def _run_idle_job(self, home: Path) -> Result:
        local_input = self._box.directory / "local_input"
        local_input.write_text("data")
        run = f"{self._swarmcache} run --cache-dir={LOCAL} --mount={local_input}"
        _, load = self._run_script(f"{run} -- srun true", 1, home)
        return load

    def _run_script(self, script: str, nodes: int, home: Path) -> tuple[str, Result]:
        """Return a job's output, and its load on the server."""
        self._mount_home(nodes)
        box = self._box

        sent_bytes, operations = box.fs.bytes_sent(), box.file_server.operations()
        output = run_job(box, self._slurm, script, {"HOME": str(home)}, nodes)
        return output, {
            training.SERVER_BYTES: (box.fs.bytes_sent() - sent_bytes) / MIB,
            training.SERVER_OPERATIONS: box.file_server.operations() - operations,
        }

    def _check_cold(self, inputs: Path, models: int, datasets: float) -> None:
        """Raise ChildProcessError unless the server has sent the inputs so many times."""
        job, reads = self._job, self._box.file_server.reads()
        least = {
            "model": models * job.model_mib * MIB,
            "samples": datasets * job.samples * job.sample_kib * KIB,
        }
        for name, least_bytes in least.items():
            path = str(inputs / name)
            read_bytes = sum(read.length for read in reads if read.path.startswith(path))
            if read_bytes < least_bytes:
                raise ChildProcessError(
                    f"{path} was not cold: {read_bytes} of {least_bytes:.0f} bytes"
                )


def _with_bottleneck(figure: Figure) -> Figure:
    """A figure of the cores' load says whether they limited the variant or its baseline."""
    if not figure.what.endswith(training.CORES_BUSY) or figure.compared_value is None:
        return figure

    busiest_percent = max(figure.value.median, figure.compared_value.median)
    target = f"cores are no bottleneck: both <= {CORES_BUSY_MAX_PERCENT} %"
    return replace(figure, target=target, met=busiest_percent <= CORES_BUSY_MAX_PERCENT)
