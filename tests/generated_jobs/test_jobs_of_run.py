"""Generated jobs under a daemon that `run` starts."""

import pytest

from tests.generated_jobs.generator import first_seeds, generate
from tests.generated_jobs.jobs import DAEMONS_OF_RUN

pytestmark = pytest.mark.slow

SEEDS = first_seeds(DAEMONS_OF_RUN, 20)
QUICK_SEEDS = [pytest.param(seed, marks=pytest.mark.smoke) for seed in SEEDS[:2]]


@pytest.mark.parametrize("seed", [*QUICK_SEEDS, *SEEDS[len(QUICK_SEEDS) :]])
def test_a_job_gets_the_plain_result(check, seed):
    check(generate(seed), seed)
