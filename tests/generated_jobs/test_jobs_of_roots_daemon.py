"""Generated jobs of an ordinary user under root's daemon, with and without a site copy."""

import pytest

from tests.generated_jobs.generator import first_seeds, generate
from tests.generated_jobs.jobs import DAEMONS_OF_ROOT

pytestmark = [pytest.mark.slow, pytest.mark.as_root]


@pytest.mark.parametrize("seed", first_seeds(DAEMONS_OF_ROOT, 12))
def test_a_job_gets_the_plain_result(check, seed):
    check(generate(seed), seed)
