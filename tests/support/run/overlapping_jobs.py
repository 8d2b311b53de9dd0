"""Jobs of `run --share` that run until the test ends them."""

import os
import signal
import subprocess
from contextlib import ExitStack, suppress

import pytest

from swarmcache.run.logic.private_copies import PRIVATE_COPY_MAX_BYTES
from swarmcache.system.procfs import processes_of
from tests.support.run.jobs import SWARMCACHE

NOTICE = "writes through them reach the originals"


class Job:
    """A shell under `run`."""

    def __init__(self, process):
        self.process = process

    def ask(self, line):
        print(f'echo "$({line})"', file=self.process.stdin, flush=True)
        return self.process.stdout.readline().strip()

    def end(self):
        _, said = self.process.communicate()
        assert self.process.returncode == 0, said
        return said

    def kill(self):
        """As a scheduler does, without time to clean up."""
        pids = [each.pid for each in processes_of(os.geteuid()) if each.session == self.process.pid]
        for number in (signal.SIGSTOP, signal.SIGKILL):
            for pid in pids:
                with suppress(ProcessLookupError):
                    os.kill(pid, number)
        self.process.wait()


def make_large(directory):
    """Make a directory too large for private copies, with a sparse file."""
    with open(directory / ".ballast", "wb") as file:
        file.truncate(PRIVATE_COPY_MAX_BYTES + 1)


@pytest.fixture
def start(tmp_path):
    environ = {"PATH": os.defpath, "SWARMCACHE_SOCKET": "/no/daemon", "HOME": str(tmp_path)}
    pipes = dict.fromkeys(["stdin", "stdout", "stderr"], subprocess.PIPE)
    (tmp_path / "set").mkdir()
    for name in ("model", "shard", "set/a"):
        (tmp_path / name).write_text(name)

    def start(*options, wait=True):
        words = [SWARMCACHE, "run", "--share=s", "--interface=lo", "--cache-dir=cache", *options]
        process = subprocess.Popen(
            [*words, "sh"], env=environ, cwd=tmp_path, text=True, start_new_session=True, **pipes
        )
        job = Job(stack.enter_context(process))
        assert not wait or job.ask("echo up") == "up", process.stderr.read()
        return job

    with ExitStack() as stack:
        yield start
