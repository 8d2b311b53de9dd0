"""The meter of serial time, against programs whose serial time is known."""

import subprocess
import sys
from pathlib import Path

import pytest

from benchmarks.tools.gil_meter import GilMeter, serial_s

pytestmark = [pytest.mark.slow, pytest.mark.box]  # it needs a compiler

# Runs one kind of work in four threads, and prints its process id and CPU time.
THREADS = """
import hashlib, os, sys, threading, time
work = {
    "loop": lambda: sum(range(5_000_000)),
    "hash": lambda: hashlib.pbkdf2_hmac("sha1", b"", b"", 400_000),
}[sys.argv[1]]
threads = [threading.Thread(target=work) for _ in range(4)]
for thread in threads: thread.start()
for thread in threads: thread.join()
print(os.getpid(), time.process_time())
"""


@pytest.mark.parametrize(("work", "serial_share"), [("loop", 1.0), ("hash", 0.25)])
def test_threads_add_up_only_while_they_have_the_gil(
    tmp_path: Path, work: str, serial_share: float
) -> None:
    meter = GilMeter(tmp_path, Path(sys.executable))

    with meter.applied():
        pid, cpu_s = subprocess.check_output([sys.executable, "-IS", "-c", THREADS, work]).split()

    assert serial_s(meter.usages(), int(pid)) / float(cpu_s) == pytest.approx(
        serial_share, abs=0.15
    )


@pytest.mark.parametrize("close_fds", [True, False], ids=["execve", "posix_spawn"])
def test_a_child_with_an_empty_environment_counts(tmp_path: Path, close_fds: bool) -> None:
    meter = GilMeter(tmp_path, Path(sys.executable))
    child = [sys.executable, "-IS", "-c", THREADS, "loop"]
    program = f"import subprocess; subprocess.run({child}, env={{}}, close_fds={close_fds})"

    with meter.applied():
        parent = subprocess.Popen([sys.executable, "-IS", "-c", program], stdout=subprocess.PIPE)
    _, child_s = parent.communicate()[0].split()

    assert serial_s(meter.usages(), parent.pid) == pytest.approx(float(child_s), rel=0.15)
