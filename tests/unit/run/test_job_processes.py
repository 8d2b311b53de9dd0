"""Which processes count as those of a job's command."""

import subprocess

import pytest

from swarmcache.run.job_processes import SWARM_VARIABLE, processes_of_command
from swarmcache.values.locations import SANDBOX_VARIABLE


@pytest.mark.parametrize(
    ("is_of_swarm", "sandbox", "belongs"),
    [
        (True, {SANDBOX_VARIABLE: "/own"}, True),
        (True, {}, True),
        (True, {SANDBOX_VARIABLE: "/other"}, False),
        (False, {SANDBOX_VARIABLE: "/own"}, False),
    ],
)
def test_a_process_of_the_command_names_its_swarm_and_no_other_sandbox(
    monkeypatch, tmp_path, is_of_swarm, sandbox, belongs
):
    name = str(tmp_path)
    monkeypatch.setenv(SANDBOX_VARIABLE, "/own")
    environ = {SWARM_VARIABLE: name if is_of_swarm else "another", **sandbox}

    with subprocess.Popen(["/bin/cat"], env=environ, stdin=-1, stdout=-1, bufsize=0) as process:
        process.stdin.write(b"!")
        process.stdout.read(1)  # by now the kernel shows its variables

        assert processes_of_command(name).exist() == belongs
