"""Which program a job or task starts, and with which variables."""

import os
import shutil
import subprocess
import sys

import pytest

from swarmcache.run.task.interpreter import main_command
from swarmcache.run.task.wrappers import wrapper_variables
from tests.support.programs import run, write_program
from tests.support.run.inheritance import CALLER, PROBE, differences
from tests.support.run.workspaces import SWARM


def test_a_script_without_an_interpreter_line_wins_over_a_later_program(tmp_path):
    write_program(tmp_path / "first/tool", '[[ $1 ]] && echo "first $1"')
    write_program(tmp_path / "second/tool", "#!/bin/sh\necho second")

    done = run(
        main_command("command", SWARM, "tool", "a b"), PATH=f"{tmp_path}/first:{tmp_path}/second"
    )

    assert done.stdout == "first a b\n"


def test_a_binary_of_another_machine_is_not_given_to_a_shell(tmp_path):
    binary = write_program(tmp_path / "tool", "\x7fELF\0\0\0")

    done = run(main_command("command", SWARM, binary))

    assert done.returncode == 126
    assert done.stderr == f"swarmcache: cannot run {binary}: Exec format error\n"


def test_a_task_without_a_path_prefers_the_callers_program_to_the_systems(tmp_path):
    callers = write_program(tmp_path / "true", "#!/bin/sh\necho callers")

    assert run(main_command("task", SWARM, callers, "true")).stdout == "callers\n"


@pytest.mark.slow
@pytest.mark.parametrize("of_job", [{}, {"LD_LIBRARY_PATH": ""}, {"LD_LIBRARY_PATH": "/job"}])
def test_python_gets_the_libraries_of_run_and_the_task_those_of_the_job(
    tmp_path, monkeypatch, of_job
):
    # This srun shows what it is to start.
    write_program(tmp_path / "srun", '#!/bin/sh\necho "$2"; exec "$@"')
    monkeypatch.setenv("LD_LIBRARY_PATH", "/module")
    environ = wrapper_variables({"PATH": f"{tmp_path}:{os.defpath}"})
    environ |= {"SLURM_JOB_ID": "7", "_SWARMCACHE_MOUNTS": SWARM, "LD_PRELOAD": "libm.so.6"}
    python = f'#!/bin/sh\n[ "$LD_LIBRARY_PATH$LD_PRELOAD" = /module ] && exec {sys.executable} "$@"'
    environ["_SWARMCACHE_PYTHON"] = write_program(tmp_path / "python", python)

    done = run(["srun", "printenv", "LD_LIBRARY_PATH"], **environ, **of_job)

    assert done.stdout.splitlines() == ["LD_LIBRARY_PATH=/module", *of_job.values()], done.stderr


@pytest.mark.parametrize("name", ["srun", "sbatch", "apptainer"])
def test_a_wrapper_passes_on_what_it_was_given(tmp_path, name):
    for each in ("srun", "sbatch", "apptainer"):
        (tmp_path / each).symlink_to(shutil.which(PROBE[0]))
    plain = {"PATH": f"{tmp_path}:{os.defpath}", "PWD": os.getcwd(), "_SWARMCACHE_BINDS": "/a:/a"}
    plain["LC_ALL"] = "C.UTF-8"
    words = [*CALLER, name, *PROBE[1:]]

    outputs = (
        subprocess.run(words, env=environ, capture_output=True, check=False).stdout
        for environ in (plain, plain | wrapper_variables(plain))
    )

    assert differences(*outputs) == {}
