"""Trees for `run --mount`, and jobs that tell which of their files are copies."""

import json
import os
import subprocess
import sys
from contextlib import contextmanager

from swarmcache.run.logic.mounts import BUDGET
from swarmcache.system.job_mounts import find_record
from tests.support.run.jobs import SWARMCACHE, run
from tests.support.run.overlapping_jobs import Job

LARGE = (1 << 20) + 1
LIST = """
import json, os, sys, zlib
files = [f"{top}/{name}" for top, _, names in os.walk("nfs", followlinks=True) for name in names]
print(json.dumps({
    path: [zlib.crc32(open(path, "rb").read()), bool(os.statvfs(path).f_flag & os.ST_RDONLY)]
    if os.path.isfile(path) else [os.path.exists(path), False]
    for path in files
}))
"""


def put(top, *names, size=10):
    for name in names:
        (top / name).parent.mkdir(parents=True, exist_ok=True)
        (top / name).write_bytes(os.urandom(size))
        (top / name).chmod(0o644)


def crowd(directory):
    put(directory, *(f"{number}.jpg" for number in range(BUDGET + 1)))


def originals_under(directory, *options, **keywords):
    """Check that a job sees all files below `nfs` as they are. Returns the unmounted ones."""
    command = [sys.executable, "-IS", "-c", LIST]
    expected = json.loads(subprocess.check_output(command, cwd=directory))
    done = run(directory, *options, "--", *command, **keywords)
    assert done.returncode == 0, done.stderr
    seen = json.loads(done.stdout)
    assert {path: it[0] for path, it in seen.items()} == {p: it[0] for p, it in expected.items()}
    return {path.removeprefix("nfs/") for path, it in seen.items() if not it[1]}, done.stderr


@contextmanager
def started(directory, *options, socket="/no/daemon"):
    environ = {"PATH": os.defpath, "SWARMCACHE_SOCKET": str(socket)}
    pipes = dict.fromkeys(["stdin", "stdout", "stderr"], subprocess.PIPE)
    words = [SWARMCACHE, "run", "--cache-dir=cache", *options, "sh"]
    with subprocess.Popen(words, env=environ, cwd=directory, text=True, **pipes) as process:
        yield Job(process)


def unmount(job, paths):
    """As the kernel does when a lookup above them fails."""
    record = find_record(job.ask("echo $_SWARMCACHE_MOUNTS"))
    program = "from swarmcache.run.mounts.namespace import Namespace;"
    program += f"Namespace(*{record}).unmount({list(map(bytes, paths))})"
    subprocess.run([SWARMCACHE.with_name("python"), "-c", program], check=True)
