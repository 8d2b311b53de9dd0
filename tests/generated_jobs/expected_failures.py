"""Known differences that the manual's table does not allow, each with a shrunk job.

They are strict: the job, and each seed that is listed with it, must fail in just this way.
"""

from dataclasses import dataclass

from tests.generated_jobs.jobs import Job


@dataclass(frozen=True)
class ExpectedFailure:
    """``kind``: that of the job's fault. ``seeds``: the step and kind of each one's fault."""

    reason: str
    job: Job
    kind: str
    seeds: dict[int, tuple[int, str]]


EXPECTED_FAILURES: dict[str, ExpectedFailure] = {}


def expected_of(seed):
    """The expected failure that lists a seed, or None."""
    return next((each for each in EXPECTED_FAILURES.values() if seed in each.seeds), None)
