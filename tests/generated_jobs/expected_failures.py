"""Known differences that the manual's table does not allow, each with a shrunk job.

They are strict: the job, and each seed that is listed with it, must fail in just this way.
"""

from dataclasses import dataclass, field

from tests.generated_jobs.generator import SET
from tests.generated_jobs.jobs import Entry, Job, Step, Way, request, start

DATA = f"{SET}/ref.fa"


@dataclass(frozen=True)
class ExpectedFailure:
    """``kind``: that of the job's fault. ``seeds``: the step and kind of each one's fault.

    ``plain_with``: for a seed whose only fault is that a release did better, that release.
    """

    reason: str
    job: Job
    kind: str
    seeds: dict[int, tuple[int, str]]
    plain_with: dict[int, str] = field(default_factory=dict)


EXPECTED_FAILURES = {
    "hidden edit of a shared copy": ExpectedFailure(
        "`get` discards an edit that keeps the size and mtime of a copy, but not its mode",
        Job(
            "shared",
            (Entry(DATA, size=40),),
            (
                start(Way("data-directory", "D", (SET,))),
                request("get-directory", "G", SET),
                Step("replace", "G", DATA, ("same-size", "same-mtime")),
                request("get-file", "F", DATA),
            ),
        ),
        "a lost replace through get-directory",
        {1798733242: (70, "a lost replace through get-long-list")},
    ),
}


def expected_of(seed):
    """The expected failure that lists a seed, or None."""
    return next((each for each in EXPECTED_FAILURES.values() if seed in each.seeds), None)
