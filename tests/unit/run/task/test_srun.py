"""Where the wrapper of srun puts the step that enters the namespace. "@" marks the place."""

import os
import re

import pytest

from swarmcache.run.logic.srun import starting_in
from swarmcache.run.task.interpreter import main_command
from swarmcache.run.task.srun import rewritten

SWARM = f"swarmcache-{os.geteuid()}-job-7-abcd"
JOB = {"SLURM_JOB_ID": "7", "_SWARMCACHE_MOUNTS": SWARM, "PATH": "/nowhere"}


@pytest.mark.parametrize(
    "line",
    [
        "@ train -n 2",
        "-n 2 -N2 -lu -J train @ train",
        "-lc 4 -K1 -K @ train",
        "--exclusive --mem 4G --pty @ train --mem 1",
        "--unbuf --job-n train --of-a-plugin=1 -- @ train",
        "-n1 @ serve : -n 4 @ train",
        "-n1 : -n4 @ train",
        "--whole --accel-bind g --cluster c --ntasks-per-tres 1 @ train",
        "--async --parsable --ignore-signals TERM --treewidth 2 @ train",
        "--kv {} --layout a=b --max-pids 9 --relay-io no --step-dependency 1 @ train",
        "--par debug --la --rela 1 --step @ train",
        "--jobid 7 @ train",
        "swarmcache exec -- train",
        "--version",
        "--mem",
    ],
)
def test_each_program_enters(line, capsys):
    words = rewritten(line.replace("@ ", "").split(), JOB)

    entering = " ".join(main_command("task", SWARM))
    assert " ".join(words) == re.sub(r"@ (\w+)", rf"{entering} \1 \1", line)
    assert rewritten(words, JOB) == words and not capsys.readouterr().err


@pytest.mark.parametrize(
    "option", ["--of-a-plugin", "-Y", "--multi-prog", "--container-image=x", "--jobid=8"]
)
def test_arguments_that_it_cannot_change_are_passed_on_with_a_message(option, capsys):
    assert rewritten([option, "a", "b"], JOB) == [option, "a", "b"]
    assert f"with {option.partition('=')[0]}, the tasks" in capsys.readouterr().err


def test_the_variable_for_multi_prog_counts_like_the_option(capsys):
    assert rewritten(["tasks.conf"], JOB | {"SLURM_SRUN_MULTI": "1"}) == ["tasks.conf"]
    assert "with $SLURM_SRUN_MULTI, the tasks" in capsys.readouterr().err


def test_a_job_that_was_submitted_from_inside_is_left_alone():
    assert rewritten(["train"], JOB | {"SLURM_JOB_ID": "8"}) == ["train"]


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("--container-image=x --container-mounts=/a ls", "--container-mounts=/a,/c:/c ls"),
        ("--container-name=x --container-mounts /a ls", "--container-mounts /a,/c:/c ls"),
        ("--container-image=x -- ls", "--container-mounts=/b,/c:/c -- ls"),
        ("-n2 ls --container-image=x", "ls --container-image=x"),
    ],
)
def test_a_container_of_pyxis_gets_the_cache_besides_its_own_mounts(line, expected):
    environ = {"_SWARMCACHE_BINDS": "/c:/c", "PYXIS_CONTAINER_MOUNTS": "/b"}

    assert rewritten(line.split(), environ)[1:] == expected.split()


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("-n2 ls -D sub", "-n2 ls -D sub"),
        ("--chdir /own ls", "--chdir /own ls"),
        ("--chd=sub ls : -D /own ls", "--chdir /d/sub ls : -D /own ls"),
        ("-lDsub -JDemo ls", "-lD /d/sub -JDemo ls"),
        ("--of-a-plugin -D /own ls", "--of-a-plugin -D /own ls"),
        ("-D", "-D"),
    ],
)
def test_the_users_directory_comes_last_and_is_relative_to_that_of_the_call(line, expected):
    assert starting_in("/d", line.split(), {}) == ["--chdir=/d", *expected.split()]


@pytest.mark.parametrize("variable", ["SLURM_WORKING_DIR", "SLURM_REMOTE_CWD"])
def test_a_directory_in_a_variable_of_srun_wins_too(variable):
    assert starting_in("/d", ["ls"], {variable: "/own"}) == ["--chdir=/own", "ls"]
