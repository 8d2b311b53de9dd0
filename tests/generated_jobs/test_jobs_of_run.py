"""Generated jobs under a daemon that `run` starts."""

import pytest

from tests.generated_jobs.generator import first_seeds, generate
from tests.generated_jobs.jobs import DAEMONS_OF_RUN

pytestmark = [pytest.mark.slow, pytest.mark.smoke]


@pytest.mark.parametrize("seed", first_seeds(DAEMONS_OF_RUN, 20))
def test_a_job_gets_the_plain_result(check, seed):
    check(generate(seed), seed)
