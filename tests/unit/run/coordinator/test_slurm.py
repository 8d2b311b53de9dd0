"""Which commands get a warning outside a Slurm allocation."""

import pytest

from swarmcache.run.coordinator.slurm import warning_outside_allocation


@pytest.mark.parametrize(
    ("program", "remedy"), [("srun", "salloc"), ("/usr/bin/sbatch", "into the batch script")]
)
def test_a_command_that_starts_a_job_is_told_what_works(program, remedy):
    assert remedy in warning_outside_allocation(program, {})
    assert warning_outside_allocation(program, {"SLURM_JOB_ID": "7"}) is None


def test_other_commands_get_no_warning():
    assert warning_outside_allocation("/opt/srun/python", {}) is None
