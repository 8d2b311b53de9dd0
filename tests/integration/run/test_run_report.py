"""`run` says in the end what its job has opened, and has freed its buffers by the start."""

import os
import sys

import pytest

from tests.integration.run.test_run_inputs import run

pytestmark = pytest.mark.slow

# Prints the anonymous memory, in MiB, of the largest process of its swarm.
MEMORY = """
import os, re
def status(pid, key):
    try:
        return int(re.search(key + r":\\s*(\\d+)", open(f"/proc/{pid}/status").read())[1])
    except (OSError, TypeError):
        return 0
parents = {int(pid): status(pid, "PPid") for pid in os.listdir("/proc") if pid.isdigit()}
swarm = [os.getppid()]
for pid in swarm:
    swarm += [child for child in parents if parents[child] == pid]
print(max(status(pid, "RssAnon") for pid in swarm) >> 10)
"""


def write(directory, *names, size_bytes=1024):
    for name in names:
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_bytes(os.urandom(size_bytes))


def closing_lines(done, directory):
    assert done.returncode == 0, done.stderr
    after_summary = done.stderr.partition(" from the cache\n")[2]
    return after_summary.replace(f"{directory}/", "").replace("swarmcache: ", "").splitlines()


@pytest.mark.usefixtures("user_namespaces")
def test_each_kind_of_input_is_reported_with_what_the_job_has_opened(tmp_path):
    write(tmp_path, "used/a", "used/b", "used/below/c", "unused/a", "tree/a", "tree/b")
    write(tmp_path, "files/first", "files/second", "some/kept", "some/left-out")
    mounts = ["used", "unused", "some", "files/second"]
    options = [*(f"--mount={each}" for each in mounts), "--exclude=left-out"]
    options += ["--data=T=tree", "--data=F=files/first"]

    done = run(
        tmp_path, *options, "cksum", "used/a", "used/below/c", "{T}/b", "{F}", "some/left-out"
    )

    waited, *lines = closing_lines(done, tmp_path)
    assert waited.startswith("the job waited ")
    assert sorted(lines) == [
        "files/first: opened 1 of 1 file (1.0 of 1.0 KiB)",
        "some: no cached file was seen to be opened",
        "tree: opened 1 of 2 files (1.0 of 2.0 KiB)",
        "unused, files/second: never opened; drop these --mount options",
        "used: opened 2 of 3 files (2.0 of 3.0 KiB)",
    ]


def test_the_buffers_of_the_transfers_are_gone_when_the_command_starts(tmp_path):
    write(tmp_path, *(f"data/{number}" for number in range(120)), size_bytes=300_000)
    write(tmp_path, "data/large", size_bytes=32 << 20)

    idle, used = (
        int(run(tmp_path, *options, sys.executable, "-c", MEMORY).stdout)
        for options in ([], ["--data=D=data"])
    )

    assert used < idle + 20
