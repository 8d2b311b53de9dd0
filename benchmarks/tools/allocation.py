"""The case of ``one_file.py`` in a user's Slurm allocation. Its last node is the other user's.

It needs only the standard library, and no root. So it has no tool that needs a process on the file
server or a port of its own, and cannot count the bytes that the server sends.
"""

from __future__ import annotations

import hashlib
import os
import re
import shlex
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from signal import SIGTERM

from benchmarks.tools import one_file, small_reads, training
from benchmarks.tools.one_file import LAST_NODE, NO_CACHE, OURS, WHOLE_RUN, OtherUser
from benchmarks.tools.report import Figure
from benchmarks.tools.training import MIB, Result

# A node's task. Its arguments: the file, the file's SHA-256, and a local directory or "".
_TASK = """
    {prepare}
    date '+clock: start %s.%N'
    {fetch}
    date '+clock: end %s.%N'
    if [ "$copy" -ef "$1" ]; then echo "$1 was not cached" >&2; exit 1; fi
    if [ "$(sha256sum <"$copy")" != "$2  -" ]; then echo "$copy is corrupt" >&2; exit 1; fi
"""
TASKS = {
    NO_CACHE: _TASK.format(
        prepare="""copy=$(mktemp -p "${3:-${TMPDIR:-/tmp}}"); trap 'rm -f "$copy"' EXIT""",
        fetch='cp "$1" "$copy"',
    ),
    OURS: _TASK.format(prepare="", fetch='copy=$(swarmcache get "$1")'),
}


def run_script(script: str) -> str:
    """Return the output of shell commands. If this process must exit, they end first."""
    with subprocess.Popen(
        ["sh", "-c", script],
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        text=True,
        start_new_session=True,
    ) as process:
        try:
            output, _ = process.communicate()
        except SystemExit:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, SIGTERM)
            process.communicate()  # NFS cannot remove a directory while its files are open
            raise
    return output


def compare(directory: Path, size_mib: int, cache_dir: Path | None, runs: int) -> list[Figure]:
    """Measure on 1, 2, 4 ... nodes, with new files below ``directory``. Raises OSError."""
    *hosts, other_host = _hosts()
    doublings = {2**power for power in range(len(hosts).bit_length())}

    figures = []
    with (
        tempfile.TemporaryDirectory(prefix="swarmcache-bench-", dir=directory) as inputs,
        _other_user(Path(inputs), other_host) as other_user,
    ):
        for nodes in sorted({*doublings, len(hosts)}):
            crowd = _Crowd(hosts[:nodes], Path(inputs), size_mib, cache_dir, other_user)
            tools = {name: partial(crowd.run, name) for name in TASKS}
            case = one_file.case_name(size_mib, nodes)
            figures += one_file.compare(case, size_mib, tools, other_user, runs)
    return figures


@dataclass(frozen=True, slots=True)
class _Crowd:
    """The hosts that need a file at once."""

    hosts: Sequence[str]
    inputs: Path
    size_mib: int
    cache_dir: Path | None
    other_user: OtherUser

    def run(self, tool: str) -> Result:
        """Give each host a checked copy of a new file. Raises ChildProcessError."""
        file = self.inputs / os.urandom(6).hex()
        digest = _write_cold(file, self.size_mib)
        task = ["sh", "-ec", TASKS[tool], "sh", str(file), digest, str(self.cache_dir or "")]
        words = [*_srun(self.hosts), *task]
        if tool == OURS:
            options = [f"--cache-dir={self.cache_dir}"] if self.cache_dir else []
            words = ["swarmcache", "run", *options, "--", *words]

        launched_s = time.monotonic()
        output = run_script(f"{shlex.join(words)} && echo checked")
        whole_s = time.monotonic() - launched_s
        file.unlink()
        if not output.endswith("checked\n"):
            raise ChildProcessError(f"{tool} did not give each node a copy of {file}")

        began_s, ended_s = min(_clocks(output, "start")), max(_clocks(output, "end"))
        result = {LAST_NODE: ended_s - began_s}
        if tool == OURS:
            result[WHOLE_RUN] = whole_s
        return result | self.other_user.reads_between(began_s, ended_s)


def _clocks(output: str, event: str) -> list[float]:
    return [float(each) for each in re.findall(rf"clock: {event} ([\d.]+)", output)]


def _hosts() -> list[str]:
    """The names of the allocation's nodes."""
    hosts = run_script("scontrol show hostnames").split()
    if len(hosts) < 2:
        raise ChildProcessError("scontrol did not list the job's nodes")
    return hosts


def _srun(hosts: Sequence[str]) -> list[str]:
    """Starts one task on each host, beside other steps. Slurm before 20.11 lacks ``--overlap``."""
    counts = [f"--nodes={len(hosts)}", f"--ntasks={len(hosts)}", "--ntasks-per-node=1"]
    where = f"--nodelist={','.join(hosts)}"
    return ["env", "SLURM_OVERLAP=1", "srun", *counts, where, "--kill-on-bad-exit"]


def _write_cold(file: Path, size_mib: int) -> str:
    """Write random bytes that no node has in memory, and return their SHA-256."""
    digest = hashlib.sha256()
    with file.open("wb") as stream:
        for _ in range(size_mib):
            block = os.urandom(MIB)
            digest.update(block)
            stream.write(block)

    training.drop_pages(file)
    return digest.hexdigest()


@contextmanager
def _other_user(inputs: Path, host: str) -> Iterator[OtherUser]:
    """Run ``small_reads.py`` on a host. It ends when the block closes its stdin."""
    script = shutil.copy(small_reads.__file__, inputs)  # the host may not see this checkout
    files = one_file.write_small_files(inputs / "small")
    for file in files.iterdir():
        training.drop_pages(file)

    words = [*_srun([host]), sys.executable, "-IS", str(script), str(files)]
    with (
        tempfile.NamedTemporaryFile(prefix="swarmcache-bench-") as output,
        subprocess.Popen(
            words, stdin=subprocess.PIPE, stdout=output, start_new_session=True
        ) as process,
    ):
        yield OtherUser(Path(output.name), lambda: process.poll() is None)
