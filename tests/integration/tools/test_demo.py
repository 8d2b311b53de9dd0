"""The demo end to end. It must leave no process or file behind, even when it fails."""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
import sys
import urllib.request
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import IO

import pytest

import swarmcache
from testbed.box import wait_until

pytestmark = pytest.mark.slow

NOTHING_LEFT = "Nothing is left behind: all processes have ended, all files are removed."
# The disk needs 15 s for a large file, which is longer than a daemon may take to end.
SLOW_DISK = """
import os, time

def fsync(fd):
    status = os.fstat(fd)
    if status.st_size > 10_000_000:
        time.sleep(max(0, status.st_ctime + 15 - time.time()))

os.fsync = fsync
"""


@pytest.fixture
def place(tmp_path: Path) -> Iterator[Path]:
    """The demo's TMPDIR. Afterwards it must be empty, and no process may refer to it."""
    place = tmp_path / "tmp"
    place.mkdir()
    yield place
    assert list(place.iterdir()) == []
    assert processes_that_mention(place) == []


def processes_that_mention(place: Path) -> list[str]:
    found = []
    for directory in Path("/proc").glob("[0-9]*"):
        try:
            command = (directory / "cmdline").read_bytes()
        except OSError:  # the process has exited
            continue
        if bytes(place) in command:
            found.append(os.fsdecode(command.replace(b"\0", b" ")))
    return found


def start_demo(
    place: Path,
    *options: str,
    stdout: int | IO[str] = subprocess.PIPE,
    stderr: int = subprocess.STDOUT,
    modules: Path | None = None,
) -> subprocess.Popen[str]:
    environment = {
        "TMPDIR": str(place),
        "COLUMNS": "120",
        "PYTHONPATH": str(modules or Path(swarmcache.__path__[0]).parent),
        "PYTHONUNBUFFERED": "1",
        # Settings of the user must not reach the demo.
        "SWARMCACHE_CLUSTER__TRACKER": "nowhere.invalid:1",
        "SWARMCACHE_SOCKET": "/nowhere/daemon.sock",
    }
    return subprocess.Popen(
        [sys.executable, "-m", "swarmcache", "demo", *options],
        stdout=stdout,
        stderr=stderr,
        text=True,
        env=environment,
    )


@pytest.mark.parametrize("size", ["20MB", "1", "0"])
def test_four_nodes_print_different_paths_of_identical_copies(place: Path, size: str) -> None:
    with start_demo(place, "--size", size) as demo:
        output, _ = demo.communicate(timeout=100)

    assert demo.returncode == 0, output
    paths = re.findall(r"^node \d printed (/.*)$", output, re.MULTILINE)
    digests = re.findall(r"^node \d SHA-256 ([0-9a-f]{64})$", output, re.MULTILINE)
    assert len(set(paths)) == len(digests) == 4
    assert len(set(digests)) == 1
    assert "1.00 x the file" in output
    assert "Dashboard: http://127.0.0.1:" in output
    assert output.splitlines()[-1] == NOTHING_LEFT


@pytest.mark.long
@pytest.mark.parametrize(
    ("moment", "number"),
    [
        ("Writing", signal.SIGINT),
        ("Writing", signal.SIGTERM),
        ("Starting a tracker", signal.SIGTERM),
        ("On each of the 4 nodes", signal.SIGINT),
    ],
)
def test_an_interrupted_demo_cleans_up(place: Path, moment: str, number: signal.Signals) -> None:
    with start_demo(place, "--size", "300MB") as demo:
        assert demo.stdout is not None
        while moment not in demo.stdout.readline():
            pass
        demo.send_signal(number)
        output, _ = demo.communicate(timeout=60)

    assert demo.returncode == (-number if number == signal.SIGINT else 128 + number), output
    assert "Interrupted." in output
    assert output.splitlines()[-1] == NOTHING_LEFT


@pytest.mark.long
def test_a_demo_that_stays_keeps_its_dashboard_busy_until_ctrl_c(place: Path) -> None:
    with start_demo(place, "--size", "100kB", "--stay") as demo:
        try:
            command = next(line for line in demo.stdout if "SWARMCACHE_SOCKET=" in line)
            line = next(line for line in demo.stdout if "until Ctrl-C" in line)
            environment = {"PATH": f"{Path(sys.executable).parent}:{os.defpath}"}
            subprocess.run(["sh", "-c", command], env=environment, check=True, timeout=60)

            def requests() -> int:
                with urllib.request.urlopen(f"{line.split()[-1]}dashboard.json") as answer:
                    return sum(json.load(answer)["periods"][0]["series"]["requests"])

            wait_until(lambda: requests() > 4, 60, "requests after those for the first file")
        finally:
            demo.send_signal(signal.SIGINT)
            output, _ = demo.communicate(timeout=60)

    assert demo.returncode == 0, output
    assert output.splitlines() == [NOTHING_LEFT]


@pytest.mark.long
def test_a_node_that_dies_makes_the_demo_fail_and_clean_up(place: Path) -> None:
    with start_demo(place, "--size", "150MB") as demo:
        assert demo.stdout is not None
        while "On each of the 4 nodes" not in demo.stdout.readline():
            pass
        os.kill(pid_of_node(place, 3), signal.SIGKILL)
        output, _ = demo.communicate(timeout=100)

    assert demo.returncode == 1, output
    assert "The demo failed: get on node 3 did not print a cached path" in output
    assert "node 3 ended with exit code -9" in output
    assert NOTHING_LEFT in output and "Cleanup failed" not in output


def pid_of_node(place: Path, number: int) -> int:
    for directory in Path("/proc").glob("[0-9]*"):
        with suppress(FileNotFoundError, ProcessLookupError):  # the process has exited
            command = (directory / "cmdline").read_bytes()
            if f"{place}/".encode() in command and f"/node{number}/cache".encode() in command:
                return int(directory.name)
    raise AssertionError(f"node {number} does not run")


def test_a_slow_disk_does_not_make_the_demo_fail(place: Path, tmp_path: Path) -> None:
    (tmp_path / "sitecustomize.py").write_text(SLOW_DISK)

    with start_demo(place, "--size", "20MB", modules=tmp_path) as demo:
        output, _ = demo.communicate()

    assert demo.returncode == 0, output


def test_a_demo_without_disk_space_reports_it(place: Path) -> None:
    with start_demo(place, "--size", "4PiB") as demo:
        output, _ = demo.communicate(timeout=60)

    assert demo.returncode == 1
    assert "20.0 PiB are needed" in output


def test_a_demo_with_a_broken_stdout_reports_it_and_cleans_up(place: Path) -> None:
    with open("/dev/full", "w") as full:
        demo = start_demo(place, "--size", "1", stdout=full, stderr=subprocess.PIPE)
        with demo:
            _, said = demo.communicate(timeout=60)

    assert demo.returncode == 1
    assert said == "swarmcache: cannot write the result: No space left on device\n"
