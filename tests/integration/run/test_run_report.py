"""`run` says in the end what its job has opened, and has freed its buffers by the start."""

import shutil
import sys
import venv

import pytest

from tests.support.patient_command import PATIENT_WORDS
from tests.support.run.jobs import node, pack, run
from tests.support.run.reports import closing_lines, write

__all__ = ["node"]  # fixture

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


@pytest.mark.usefixtures("user_namespaces")
def test_each_kind_of_input_is_reported_with_what_the_job_has_opened(tmp_path):
    write(tmp_path, "used/a", "used/b", "used/below/c", "unused/a", "tree/a", "tree/b")
    write(tmp_path, "files/first", "files/second", "some/kept", "some/left-out")
    mounts = ["used", "unused", "some", "files/second"]
    options = [*(f"--mount={each}" for each in mounts), "--exclude=left-out"]
    options += ["--data=T=tree", "--data=F=files/first"]
    command = ["cksum", "used/a", "used/below/c", "{T}/b", "{F}", "some/left-out"]

    done = run(tmp_path, *options, *command, program=PATIENT_WORDS)

    waited, *lines = closing_lines(done, tmp_path)
    assert waited.startswith("the job waited ")
    assert sorted(lines) == [
        "files/first: opened 1 of 1 file",
        "tree: opened 1 of 2 files",
        "unused, some, files/second: no cached file was seen to be opened",
        "used: opened 2 of 3 files",
    ]
    assert str(tmp_path) not in done.stderr.partition("the job waited")[2]


def test_all_files_of_a_packed_environment_are_counted(tmp_path):
    venv.create(tmp_path / "env", symlinks=True)
    write(tmp_path, "env/share/a", "env/share/b", "env/share/c")
    shutil.make_archive(tmp_path / "env", "tar", tmp_path / "env")
    command = ["sh", "-c", "cksum $VIRTUAL_ENV/share/*"]

    done = run(tmp_path, "--env=env.tar", *command, program=PATIENT_WORDS)

    assert closing_lines(done, tmp_path)[1].startswith("env.tar: opened 3 of ")


def test_a_setting_turns_the_observer_off(tmp_path, node):
    write(tmp_path, "file")
    off = {"SWARMCACHE_RUN__OBSERVE": "false"}

    own = run(tmp_path, "--data=F=file", "cksum", "{F}", **off)
    bare = run(tmp_path, "echo", "done", socket=node.socket, **off)

    assert "1 node got 1.0 KiB" in own.stderr and closing_lines(own, tmp_path) == []
    assert (bare.returncode, bare.stdout, bare.stderr) == (0, "done\n", "")


@pytest.mark.parametrize(
    ("options", "count"),
    [(["--data=A=a", "--data=B=b"], 1), (["--extract=I=images.tar"], 1), (["--data=F=a/1"], 0)],
)
def test_a_job_with_copied_directories_is_told_once_to_sort_listings(tmp_path, options, count):
    write(tmp_path, "a/1", "b/1")
    pack(tmp_path)

    assert run(tmp_path, *options, "true").stderr.count("sort your listings") == count


def test_the_buffers_of_the_transfers_are_gone_when_the_command_starts(tmp_path):
    write(tmp_path, *(f"data/{number}" for number in range(120)), size_bytes=300_000)
    write(tmp_path, "data/large", size_bytes=32 << 20)

    idle, used = (
        int(run(tmp_path, *options, sys.executable, "-c", MEMORY).stdout)
        for options in ([], ["--data=D=data"])
    )

    assert used < idle + 20
