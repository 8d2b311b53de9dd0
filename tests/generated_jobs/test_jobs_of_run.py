"""Generated jobs under a daemon that `run` starts."""

import pytest

from tests.generated_jobs.generator import first_seeds, generate
from tests.generated_jobs.jobs import DAEMONS_OF_RUN

pytestmark = pytest.mark.slow


def does_not_wait(job):
    return not job.is_outside and any(way.kind == "no-wait" for way in job.ways)


# A dictionary keeps the order, and drops a seed that is chosen twice.
SEEDS = list(
    dict.fromkeys(
        first_seeds(DAEMONS_OF_RUN, 16)
        + first_seeds(DAEMONS_OF_RUN, 2, does_not_wait)
        + first_seeds(DAEMONS_OF_RUN, 2, lambda job: job.has_exclude)
        + first_seeds(DAEMONS_OF_RUN, 2, lambda job: job.is_outside)
    )
)
QUICK_SEEDS = [pytest.param(seed, marks=pytest.mark.smoke) for seed in SEEDS[:2]]


@pytest.mark.parametrize("seed", [*QUICK_SEEDS, *SEEDS[len(QUICK_SEEDS) :]])
def test_a_job_gets_the_plain_result(check, seed):
    check(generate(seed), seed)
