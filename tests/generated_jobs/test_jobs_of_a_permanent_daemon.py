"""Generated jobs under the user's own daemon, which stays up."""

import pytest

from tests.generated_jobs.generator import first_seeds, generate

pytestmark = pytest.mark.slow

SEEDS = first_seeds(["permanent"], 30)
QUICK_SEEDS = [pytest.param(seed, marks=pytest.mark.smoke) for seed in SEEDS[:2]]


@pytest.mark.parametrize("seed", [*QUICK_SEEDS, *SEEDS[len(QUICK_SEEDS) :]])
def test_a_job_gets_the_plain_result(check, seed):
    check(generate(seed), seed)
