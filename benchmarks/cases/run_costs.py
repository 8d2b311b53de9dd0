"""What ``run --mount DIR`` costs one node without a daemon, beside a copy by hand.

The job does nothing, and the settings are the defaults. Memory is the sum of the proportional set
sizes of all the processes of ``run``. CPU time is that of the whole machine, file server included,
so nothing else may run. The copies are in the temporary directory, which ``TMPDIR`` selects.
"""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import ExitStack
from functools import partial
from pathlib import Path

from benchmarks.tools.datasets import IMAGE_BYTES, MIB, Dataset
from benchmarks.tools.processes import family_memory_bytes, others_cpu_s
from benchmarks.tools.report import Figure, Options, Spread, in_turns
from testbed.slow_server import SlowServer

IMAGES, FEW_FILES, IMAGENET_FILES, QUICK_FILES = 20_000, 5, 1_281_167, 50
TINY_FILE_BYTES = 200
PARALLEL_COPIES = 16
FEW_RUNS = 5
RATIO_MAX_BY_LATENCY_MS = {0.5: 1.2, 5.0: 0.7}
JOB_MEMORY_MAX_MIB, PEAK_MEMORY_MAX_MIB = 70, 500
SAMPLE_PAUSE_S = 0.5
SETTLING_S = 1.0  # until the processes that only start the job have ended

COPIED, END, CPU = "time until the copy is ready", "time with clean-up", "CPU time"
PEAK_MEMORY, JOB_MEMORY = "peak memory", "memory during the job"
_PARALLEL_CP = f'printf "%s\\0" "$0"/* | xargs -0 -n1 -P{PARALLEL_COPIES} cp -r -t "$1"'
_ONE_CP = 'cp -r "$0" "$1"'
# Prints which file it sees at a path, and ends with its stdin.
_JOB = 'stat -c %d:%i "$0" && cat'

Sample = dict[str, float]  # seconds or MiB, by the name of the figure


def measure_images(options: Options) -> list[Figure]:
    """Files like ImageNet's on a file server with latency. Each run has a new mount of it."""
    files = options.files or (QUICK_FILES if options.quick else IMAGES)
    figures = []
    for latency_ms in options.round_trips_ms or RATIO_MAX_BY_LATENCY_MS:
        with ExitStack() as stack:
            directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="swarmcache-")))
            server = SlowServer(directory, round(latency_ms * 1000), stack)
            Dataset.of_classes(server.backing / "images", files, IMAGE_BYTES)
            last = _last_file(server.backing / "images")

            source = server.mount_point / "images"
            ours, theirs = in_turns(
                partial(_on_new_host, server, partial(_run, options.command, source, last)),
                partial(_on_new_host, server, partial(_by_hand, _PARALLEL_CP, source)),
                options.choose_runs(1),
            )

        label = f"{files} images at {latency_ms:g} ms"
        by_name = _figures(label, ours, f"{PARALLEL_COPIES} parallel cp -r", theirs)
        if latency_ms in RATIO_MAX_BY_LATENCY_MS:
            by_name[END] = by_name[END].with_ratio_max(RATIO_MAX_BY_LATENCY_MS[latency_ms])
        figures += [by_name[name] for name in (COPIED, END, CPU, PEAK_MEMORY)]
    return figures


def measure_few(options: Options) -> list[Figure]:
    """A few local files, which leaves the fixed costs."""
    by_name = _measure_local(options, FEW_FILES, options.choose_runs(FEW_RUNS))
    return [by_name[END], by_name[CPU], by_name[JOB_MEMORY].with_value_max(JOB_MEMORY_MAX_MIB)]


def measure_million(options: Options) -> list[Figure]:
    """As many tiny local files as ImageNet has images."""
    files = options.files or (QUICK_FILES if options.quick else IMAGENET_FILES)
    by_name = _measure_local(options, files, options.choose_runs(1))
    memory = by_name[PEAK_MEMORY].with_value_max(PEAK_MEMORY_MAX_MIB)
    return [by_name[COPIED].with_ratio_max(1), by_name[END], by_name[CPU], memory]


def _measure_local(options: Options, files: int, runs: int) -> dict[str, Figure]:
    with tempfile.TemporaryDirectory(prefix="swarmcache-") as directory:
        source = Dataset.of_classes(Path(directory, "files"), files, TINY_FILE_BYTES).path
        run = partial(_run, options.command, source, _last_file(source))
        ours, theirs = in_turns(run, partial(_by_hand, _ONE_CP, source), runs)
    return _figures(f"{files} tiny files", ours, "cp -r", theirs)


def _last_file(source: Path) -> Path:
    """Relative to ``source``."""
    return max(max(source.iterdir()).iterdir()).relative_to(source)


def _on_new_host(server: SlowServer, work: Callable[[], Sample]) -> Sample:
    return server.add_host().submit(work).result()


def _run(command: Path, source: Path, file: Path) -> Sample:
    """Raises ChildProcessError, also if the job sees the original of ``file``."""
    os.sync()
    with tempfile.TemporaryDirectory(prefix="swarmcache-") as cache:
        words = [str(command), "run", f"--cache-dir={cache}", f"--mount={source}", "--"]
        words += ["sh", "-c", _JOB, str(source / file)]

        began_s, cpu_s = time.monotonic(), others_cpu_s()
        with subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as run:
            seen, copied_at_s, peak_bytes = _wait_for_job(run)

            paused_at_s = time.monotonic()
            time.sleep(SETTLING_S)
            job_bytes = family_memory_bytes(run.pid)
            paused_s = time.monotonic() - paused_at_s
        end_s, cpu_s = time.monotonic() - began_s - paused_s, others_cpu_s() - cpu_s

    original = (source / file).stat()
    if run.returncode or seen == f"{original.st_dev}:{original.st_ino}":
        raise ChildProcessError(f"{source} was not mounted; the reason is above")
    print(f"  run: {end_s:.1f} s", file=sys.stderr, flush=True)
    return {
        COPIED: copied_at_s - began_s,
        END: end_s,
        CPU: cpu_s,
        PEAK_MEMORY: max(peak_bytes, job_bytes) / MIB,
        JOB_MEMORY: job_bytes / MIB,
    }


def _wait_for_job(run: subprocess.Popen[bytes]) -> tuple[str, float, int]:
    """The job's first line, its time, and the peak memory until then."""
    assert run.stdout is not None
    peak_bytes = 0
    with ThreadPoolExecutor(1) as reader:
        line = reader.submit(run.stdout.readline)
        while not wait([line], SAMPLE_PAUSE_S).done:
            peak_bytes = max(peak_bytes, family_memory_bytes(run.pid))
    return line.result().decode().strip(), time.monotonic(), peak_bytes


def _by_hand(script: str, source: Path) -> Sample:
    """Copy with ``script``, and remove the copy with ``rm -r``."""
    os.sync()
    with tempfile.TemporaryDirectory(prefix="swarmcache-") as directory:
        target = tempfile.mkdtemp(dir=directory)
        began_s, cpu_s = time.monotonic(), others_cpu_s()
        subprocess.run(["sh", "-c", script, source, target], check=True)
        copied_s = time.monotonic() - began_s

        subprocess.run(["rm", "-r", target], check=True)
        return {COPIED: copied_s, END: time.monotonic() - began_s, CPU: others_cpu_s() - cpu_s}


def _figures(
    label: str, ours: Sequence[Sample], baseline: str, theirs: Sequence[Sample]
) -> dict[str, Figure]:
    figures = {}
    for name in ours[0]:
        what, value = f"run --mount of {label}: {name}", Spread.of([each[name] for each in ours])
        if name in theirs[0]:
            by_hand = Spread.of([each[name] for each in theirs])
            figures[name] = Figure(what, value, "s", baseline, by_hand)
        else:
            figures[name] = Figure(what, value, "MiB")
    return figures
