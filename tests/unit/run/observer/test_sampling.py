"""Samples do not take the files of swarmcache's own processes for the job's."""

import os
import subprocess
import sys

import pytest

from swarmcache.run.observer import sampling
from swarmcache.run.observer.own_reads import is_swarmcache
from swarmcache.run.observer.sampling import OpenFile, Sampler

TASK = "/v/lib/python3.11/site-packages/swarmcache/run/task/__main__.py"


@pytest.mark.parametrize("wrapper", ["", "/bin/bash -p"])
@pytest.mark.parametrize(
    ("arguments", "is_own"),
    [
        (f"-IS {TASK} task", True),
        ("-IS /v/bin/swarmcache get", True),
        ("-V", True),
        ("-I train.py swarmcache", False),
        ("train.py -V", False),
        ("", False),
    ],
)
def test_own_commands_are_known_also_if_python_is_a_script(wrapper, arguments, is_own):
    words = f"{wrapper} /v/bin/python {arguments}".encode().split()

    assert is_swarmcache(words) is is_own


@pytest.mark.parametrize(("name", "is_own"), [("swarmcache", True), ("train", False)])
def test_files_belong_to_the_program_that_started_during_a_sample(
    tmp_path, monkeypatch, name, is_own
):
    program = tmp_path / name
    program.write_text("with open(__file__):\n    print(flush=True)\n    input()\n")
    command = ["sh", "-c", 'echo; read line; exec "$@"', "sh", sys.executable, "-IS", program]
    newly_opened = sampling._newly_opened

    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:

        def start_program_first(*arguments):
            monkeypatch.setattr(sampling, "_newly_opened", newly_opened)
            os.write(process.stdin.fileno(), b"\n")
            process.stdout.readline()
            return newly_opened(*arguments)

        process.stdout.readline()
        monkeypatch.setattr(sampling, "_newly_opened", start_program_first)
        monkeypatch.setattr(Sampler, "_belongs", lambda _, other: other.pid == process.pid)
        sampler = Sampler("swarm")
        found = [*sampler.sample(0.0), *sampler.sample(1.0)]
        process.communicate(b"\n")

    paths = [each.path for each in found if isinstance(each, OpenFile)]
    assert (bytes(program) not in paths) is is_own
