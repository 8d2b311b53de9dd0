"""Generated jobs under the user's own daemon, which stays up."""

import pytest

from tests.generated_jobs.generator import first_seeds, generate

pytestmark = [pytest.mark.slow, pytest.mark.smoke]


@pytest.mark.parametrize("seed", first_seeds(["permanent"], 30))
def test_a_job_gets_the_plain_result(check, seed):
    check(generate(seed), seed)
