"""Time swarmcache on your Slurm cluster. Needs no root.

Run it once in an allocation, from a checkout, with swarmcache in PATH:

    salloc --nodes=4 --exclusive python3 -m benchmarks.my_cluster /nfs/scratch/me

The case whole_job is a training job with swarmcache, rsync and neither. In the case one_file, 1, 2,
4 ... nodes get only the model, with `swarmcache get` and with cp. The last node takes no part: it
times another user's small reads from the same server.

Each run gets new files, which are removed afterwards. The server may have them in memory, and the
host that writes them may keep their attributes. The nodes' clocks must agree, as with NTP.
"""

from __future__ import annotations

import argparse
import importlib.util
import json
import os
import shutil
import signal
import sys
from functools import partial
from pathlib import Path

from benchmarks.tools import allocation, training
from benchmarks.tools.report import Figure, table
from benchmarks.tools.training import RSYNC, Job, Result

WHOLE_JOB, ONE_FILE = "whole_job", "one_file"
JOB = Job(model_mib=2048, samples=20_000, sample_kib=110, modules=training.NUMPY)


def main() -> None:
    """Print the comparison, or exit with the reason why there is none."""
    arguments = _parse()
    nodes = int(os.environ.get("SLURM_JOB_NUM_NODES", "0"))
    if not nodes:
        sys.exit("my_cluster: not in a Slurm job; start it with salloc or sbatch")
    if not shutil.which("swarmcache"):
        sys.exit("my_cluster: swarmcache is not in PATH")
    for number in (signal.SIGHUP, signal.SIGINT, signal.SIGTERM):
        signal.signal(number, _interrupt)

    measure = _one_file if arguments.case == ONE_FILE else _whole_job
    try:
        figures = measure(arguments, nodes)
    except OSError as error:
        sys.exit(f"my_cluster: {error}")

    as_json = json.dumps({"figures": [figure.as_dict() for figure in figures]})
    print(as_json if arguments.json else table(figures))


def _one_file(arguments: argparse.Namespace, nodes: int) -> list[Figure]:
    if nodes < 2:
        sys.exit(f"my_cluster: {ONE_FILE} needs at least 2 nodes, since one is the other user's")

    size_mib = training.QUICK.model_mib if arguments.quick else arguments.model_mib
    directory = arguments.directory.resolve()
    return allocation.compare(directory, size_mib, arguments.cache_dir, arguments.runs)


def _whole_job(arguments: argparse.Namespace, nodes: int) -> list[Figure]:
    job = training.QUICK
    if not arguments.quick:
        modules = JOB.modules if importlib.util.find_spec("numpy") else training.STANDARD_MODULES
        job = Job(arguments.model_mib, arguments.files, arguments.file_kib, modules)
    if job.samples < nodes:
        sys.exit(f"my_cluster: {job.samples} files are too few for {nodes} nodes")

    print(
        f"a model of {job.model_mib} MiB, {job.samples} files of {job.sample_kib} KiB,"
        f" and imports of {', '.join(job.modules)}",
        file=sys.stderr,
    )
    run = partial(_run, job, nodes, arguments.cache_dir)
    cases = [training.Case(training.case_name(nodes), run)]
    variants = [each for each in training.VARIANTS if each != RSYNC or shutil.which("rsync")]
    return training.compare(job, arguments.directory.resolve(), cases, variants, arguments.runs)


def _interrupt(number: int, _frame: object) -> None:
    """Unwind, so that the inputs are removed even if the signal comes again."""
    signal.signal(number, signal.SIG_IGN)
    sys.exit(128 + number)


def _run(job: Job, nodes: int, cache_dir: Path | None, variant: str, inputs: Path) -> Result:
    output = allocation.run_script(job.script(variant, inputs, nodes, cache_dir))
    return training.times(output, nodes)


def _parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python3 -m benchmarks.my_cluster",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("directory", type=Path, help="a writable directory on the file server")
    parser.add_argument(
        "--case", choices=(WHOLE_JOB, ONE_FILE), default=WHOLE_JOB, help=f"default {WHOLE_JOB}"
    )
    numbers = {
        "--model-mib": (JOB.model_mib, "size of the model"),
        "--files": (JOB.samples, "number of small files"),
        "--file-kib": (JOB.sample_kib, "size of a small file"),
        "--runs": (training.RUNS, "repetitions"),
    }
    for option, (default, text) in numbers.items():
        parser.add_argument(option, type=_count, default=default, help=f"{text}; default {default}")
    parser.add_argument("--cache-dir", type=Path, help="for the copies of all variants")
    parser.add_argument("--json", action="store_true", help="print one JSON object")
    parser.add_argument("--quick", action="store_true", help="tiny sizes instead, as a smoke test")
    arguments = parser.parse_args()
    if not arguments.directory.is_dir():
        parser.error(f"{arguments.directory}: not a directory")
    return arguments


def _count(text: str) -> int:
    if not text.isdecimal() or int(text) < 1:
        raise argparse.ArgumentTypeError("expected a whole number of at least 1")
    return int(text)


if __name__ == "__main__":
    main()
