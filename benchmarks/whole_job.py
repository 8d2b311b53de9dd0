"""A whole training job under Slurm, with and without swarmcache, on a file server of limited rate.

The server's bytes are those on its link, with headers. Its operations are SFTP requests.
"""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from pathlib import Path

from benchmarks import training
from benchmarks.box_cluster import ROUND_TRIP_MS, delayed_box
from benchmarks.job_start import run_job
from benchmarks.report import Figure, Options, Skipped
from benchmarks.tools import LOCAL
from benchmarks.training import KIB, MIB, Job, Result
from benchmarks.used_memory import leave_memory
from tests.support import slurm
from tests.support.box import Box

NODES = (1, 4, 16)
NODE_MBIT, SERVER_MBIT = 1000, 400
# NFS's longest by default (acregmax), which favours the baseline.
ATTR_TIMEOUT_S = 60.0
# Over 3,000 samples, so that their directory is mounted whole, like that of a real dataset.
JOB = Job(model_mib=32, samples=3200, sample_kib=8, modules=training.NUMPY)


def measure(options: Options) -> list[Figure]:
    """For each number of nodes and each variant: two times, and the load on the server."""
    if lacks := slurm.missing_programs():
        raise Skipped(f"not installed: {', '.join(lacks)}; use `make bench`")
    job = training.QUICK if options.quick else JOB
    job = replace(
        job, model_mib=options.size_mib or job.model_mib, samples=options.files or job.samples
    )
    server_mbit, runs = options.rate_mbit or SERVER_MBIT, options.choose_runs(training.RUNS)
    figures = []
    for nodes in options.nodes or ([2] if options.quick else NODES):
        with delayed_box(nodes, NODE_MBIT, ROUND_TRIP_MS, ATTR_TIMEOUT_S) as box:
            box.fs.shape(up_mbit=server_mbit, down_mbit=server_mbit)
            cluster = slurm.Slurm(box, {node.name: 1 for node in box.nodes}, "/bin/true")
            run = partial(_run, box, cluster, job)
            figures += training.compare(job, box.export, nodes, runs, run)
    return figures


def _run(box: Box, cluster: slurm.Slurm, job: Job, variant: str, inputs: Path) -> Result:
    nodes = len(box.nodes)
    leave_memory(box.directory, nodes * sum(each.lstat().st_size for each in inputs.rglob("*")))
    sent_bytes, operations = box.fs.bytes_sent(), box.file_server.operations()
    # The cache's directory is named, because the hosts share /tmp.
    output = run_job(box, cluster, job.script(variant, inputs, nodes, LOCAL), {})
    result = training.times(output, nodes)
    result[training.SERVER_BYTES] = (box.fs.bytes_sent() - sent_bytes) / MIB
    result[training.SERVER_OPERATIONS] = box.file_server.operations() - operations
    _check_cold(box, job, inputs, models=nodes if variant == training.BASELINE else 1)
    return result


def _check_cold(box: Box, job: Job, inputs: Path, models: int) -> None:
    reads = box.file_server.reads()
    least = {"model": models * job.model_mib * MIB, "samples": job.samples * job.sample_kib * KIB}
    for name, least_bytes in least.items():
        path = str(inputs / name)
        if sum(read.length for read in reads if read.path.startswith(path)) < least_bytes:
            raise ChildProcessError(f"{path} was not cold: under {least_bytes} bytes were read")
