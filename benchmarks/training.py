"""The job of ``whole_job`` and ``my_cluster``: its variants, inputs, script and figures.

Only the standard library is needed. Every run gets new files, which no node has read.
"""

from __future__ import annotations

import compileall
import importlib.util
import os
import re
import shlex
import shutil
import subprocess
import sys
import tempfile
import venv
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from benchmarks import training_task
from benchmarks.report import Figure, Spread

BASELINE = "no cache"
# The words before srun. {options} has a --mount for each input.
VARIANTS = {
    BASELINE: "",
    "run --mount": "swarmcache run {options} --",
    "run --mount --no-wait": "swarmcache run --no-wait {options} --",
}
FIRST_STEP, END = "time to the first step", "time to the end"
SERVER_BYTES, SERVER_OPERATIONS = "server sends", "server operations"
UNITS = {FIRST_STEP: "s", END: "s", SERVER_BYTES: "MiB", SERVER_OPERATIONS: ""}
RUNS = 3
KIB, MIB = 1 << 10, 1 << 20
NUMPY = ("numpy", "numpy.fft", "numpy.random")
# Where NumPy is missing, the environment has copies of these.
STANDARD_MODULES = ("asyncio", "email.parser", "http.client", "json", "unittest", "xml.dom.minidom")

Result = dict[str, float]  # by the keys of UNITS


@dataclass(frozen=True, slots=True)
class Job:
    """What the job reads, and the modules that it imports from its environment."""

    model_mib: int
    samples: int
    sample_kib: int
    modules: Sequence[str]

    def script(self, variant: str, inputs: Path, nodes: int, cache_dir: Path | None) -> str:
        """The shell commands of one run in an allocation; ``times`` parses their output."""
        options = [f"--mount={inputs / each}" for each in ("venv", "model", "samples")]
        options += [f"--cache-dir={cache_dir}"] if cache_dir else []
        step = ["srun", f"--nodes={nodes}", f"--ntasks={nodes}", "--ntasks-per-node=1"]
        step += ["--kill-on-bad-exit", f"{inputs}/venv/bin/python", "-IB", f"{inputs}/train.py"]
        step += [str(inputs), str(self.samples), *self.modules]
        command = f"{VARIANTS[variant].format(options=shlex.join(options))} {shlex.join(step)}"
        return f"date '+clock: start %s.%N' && {command} && date '+clock: end %s.%N'"


QUICK = Job(model_mib=1, samples=40, sample_kib=4, modules=["json"])


def times(output: str, nodes: int) -> Result:
    """Until the last node's first step, and until the end of swarmcache's clean-up.

    Passes swarmcache's messages on to stderr, since they tell whether a node had no copy.
    """
    sys.stderr.writelines(re.findall(r"^swarmcache.*\n", output, re.M))
    start, steps, end = (
        [float(each) for each in re.findall(rf"clock: {event} ([\d.]+)", output)]
        for event in ("start", "step", "end")
    )
    if (len(start), len(steps), len(end)) != (1, nodes, 1):
        raise ChildProcessError(f"the job did not finish on all nodes: {output[-2000:]}")
    return {FIRST_STEP: max(steps) - start[0], END: end[0] - start[0]}


def compare(
    job: Job, directory: Path, nodes: int, runs: int, run: Callable[[str, Path], Result]
) -> list[Figure]:
    """Call ``run`` with each variant and new inputs below ``directory``. The order rotates."""
    case, names = f"{nodes} node{'s' * (nodes > 1)}", list(VARIANTS)
    values: defaultdict[tuple[str, str], list[float]] = defaultdict(list)
    with tempfile.TemporaryDirectory(prefix="swarmcache-bench-") as packages:
        _collect_packages(job.modules, Path(packages))
        for _ in range(runs):
            for name in names:
                with _inputs(job, Path(packages), directory) as inputs:
                    result = run(name, inputs)
                print(f"{case}, {name}: {result[END]:.2f} s", file=sys.stderr, flush=True)
                for what, value in result.items():
                    values[name, what].append(value)
            names.append(names.pop(0))
    spreads = {key: Spread.of(each) for key, each in values.items()}
    return [
        Figure(f"{case}, {name}: {what}", spread, UNITS[what], BASELINE, spreads[BASELINE, what])
        for (name, what), spread in spreads.items()
        if name != BASELINE
    ]


def _collect_packages(modules: Sequence[str], directory: Path) -> None:
    """Copy this Python's packages, with a wheel's libraries, and compile them as pip does."""
    ignored = shutil.ignore_patterns("*.pyc", "tests")  # 16 nodes may share two cores
    for name in {module.partition(".")[0] for module in modules}:
        spec = importlib.util.find_spec(name)
        assert spec is not None, f"{name} is not installed"
        package = Path(str(spec.origin)).parent
        for each in filter(Path.exists, (package, package.with_suffix(".libs"))):
            shutil.copytree(each, directory / each.name, ignore=ignored)
    compileall.compile_dir(directory, quiet=2)


@contextmanager
def _inputs(job: Job, packages: Path, directory: Path) -> Iterator[Path]:
    inputs = directory / f"swarmcache-bench-{os.urandom(6).hex()}"
    inputs.mkdir()
    try:
        _make_venv(inputs / "venv", packages)
        shutil.copyfile(training_task.__file__, inputs / "train.py")
        training_task.write_checked(inputs / "model", job.model_mib * MIB)
        (inputs / "samples").mkdir()
        files = [inputs / "samples" / str(index) for index in range(job.samples)]
        with ThreadPoolExecutor(training_task.LOADERS) as pool:
            list(pool.map(training_task.write_checked, files, [job.sample_kib * KIB] * len(files)))
            list(pool.map(_drop_pages, inputs.rglob("*")))
        yield inputs
    finally:
        shutil.rmtree(inputs)


def _make_venv(directory: Path, packages: Path) -> None:
    # A copy of Python, because sshfs may reject absolute links, unless that misses its libraries.
    venv.create(directory)
    for alias in list(directory.glob("bin/python3*")):
        alias.unlink()  # further copies, which a usual venv does not have
    tried = subprocess.run([directory / "bin/python", "-Ic", ""], capture_output=True, check=False)
    if tried.returncode != 0:
        venv.create(directory, clear=True, symlinks=True)
    (site,) = directory.glob("lib/*/site-packages")
    for package in packages.iterdir():
        shutil.copytree(package, site / package.name)


def _drop_pages(file: Path) -> None:
    """The host that wrote a file may be one of the nodes. This needs no root."""
    if not file.is_symlink() and file.is_file():
        with file.open("rb") as stream:
            os.fsync(stream)
            os.posix_fadvise(stream.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
