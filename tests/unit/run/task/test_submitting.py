"""What a job inherits if it is submitted from inside `run`."""

import os
import subprocess

import pytest

from swarmcache.run.coordinator.handing_over import bind_variables
from swarmcache.run.coordinator.invocation import activated_here, invocation
from swarmcache.run.inputs import ENVIRONMENT
from swarmcache.run.job import Context
from swarmcache.run.logic.changed_variables import callers_variables
from swarmcache.run.logic.protocol import Input, InputKind
from testbed import no_cloud

INPUTS = [
    Input(InputKind.ENVIRONMENT, b"/nfs/venv", ENVIRONMENT),
    *(Input(InputKind.DATA, b"/nfs/data", name) for name in ("DATA", "EMPTY", "NEW")),
]


@pytest.fixture
def caller(tmp_path):
    for name in ("srun", "sbatch", "qsub", "bsub", "swarmcache"):
        (tmp_path / name).symlink_to("/usr/bin/env")
    return {
        "PATH": f"{tmp_path}:{os.defpath}",
        "VIRTUAL_ENV": "/nfs/venv",
        "PYTHONHOME": "/removed/by/the/activation",
        "DATA": "=a '\"$(false)*\n\udcff",
        "EMPTY": "",
        "SLURM_EXPORT_ENV": "NONE",
    }


def under_run(environ, links=b"/links"):
    own = {"SWARMCACHE_SOCKET": "/socket", **bind_variables([(links, links)], environ)}
    _, context = invocation(["job"], INPUTS, links, Context(environ, {}), own, activated_here)
    return dict(context.environ)


def submitted(environ, program="sbatch"):
    output = os.fsdecode(subprocess.check_output([program, "-0"], env=environ))
    pairs = (entry.split("=", 1) for entry in output.split("\0")[:-1])
    added = {"_", "SHLVL", "PWD", *no_cloud.variables()}
    return {name: value for name, value in pairs if name not in added}


@pytest.mark.parametrize("program", ["sbatch", "qsub", "bsub"])
def test_a_submitted_job_gets_the_callers_variables(caller, program):
    job = under_run(caller)

    assert job["VIRTUAL_ENV"].startswith("/links/")
    assert submitted(job, program) == callers_variables(job) == caller


def test_what_the_script_has_set_or_unset_stays(caller):
    changes = {"NEW": "own", "PYTHONHOME": "", "ROUND": "2"}
    job = under_run(caller) | changes
    del job["DATA"], caller["DATA"]

    assert submitted(job) == callers_variables(job) == caller | changes


def test_the_changes_of_nested_runs_are_all_undone(caller):
    job = under_run(under_run(caller) | {"DATA": "own"}, b"/inner")

    assert submitted(job) == caller | {"DATA": "own"}


def test_a_task_with_a_restricted_export_can_submit_too(caller):
    job = under_run(caller)
    task = {name: job[name] for name in job["SLURM_EXPORT_ENV"].split(",")}

    assert submitted(task).items() <= caller.items()


def test_a_submitted_job_still_finds_a_swarmcache_that_run_has_provided(caller, tmp_path):
    (tmp_path / "swarmcache").unlink()

    inherited = submitted(under_run(caller))

    assert inherited["PATH"].startswith(caller["PATH"])
    assert inherited["PATH"].endswith("/run/bin") and "_SWARMCACHE_COMMAND" in inherited
