"""The parts of the test of generated jobs that need no daemon."""

import re

from testbed.box import REPOSITORY
from tests.generated_jobs.comparison import Fault
from tests.generated_jobs.differences import ROWS
from tests.generated_jobs.generator import PAIRS, SEEDS_FOR_ALL_PAIRS, generate, pair_of
from tests.generated_jobs.jobs import Step
from tests.generated_jobs.shrinking import shrink


def test_the_manual_lists_exactly_the_differences_that_the_test_allows():
    page = (REPOSITORY / "docs/reference/differences.md").read_text()

    rows = re.findall(r"^\| (?!difference |--- )(.+?) \|", page, re.MULTILINE)

    assert sorted(rows) == sorted(ROWS)


def test_consecutive_seeds_cover_every_ordered_pair_of_ways():
    seeds = range(12_345, 12_345 + SEEDS_FOR_ALL_PAIRS)

    assert set(map(pair_of, seeds)) == set(PAIRS)


def test_a_seed_gives_one_job_which_starts_with_its_pair():
    for seed in range(40):
        job = generate(seed)

        assert job == generate(seed)
        assert tuple(way.kind for way in job.ways[:2]) == pair_of(seed)


def test_most_jobs_end_by_reading_a_changed_file_from_a_repeated_request():
    def does_so(job):
        *_, read = (step for step in job.steps if step.action != "copy-back")
        *earlier, last = job.ways
        change = job.steps[job.steps.index(Step("request", ways=(last,))) - 1]
        is_repeated = any(way.names[0] == last.names[0] for way in earlier)
        is_changed = change.action.startswith("source-")
        return is_repeated and is_changed and read == Step("read", last.place, change.name)

    assert sum(does_so(generate(seed)) for seed in range(100)) >= 90


def test_a_failing_job_shrinks_to_the_steps_that_matter():
    job = generate(1)
    needed = {job.steps[0], job.steps[7]}
    fault = Fault("planted", "", len(job.steps))

    small, _ = shrink(job, fault, lambda each: fault if needed <= set(each.steps) else None)

    assert (set(small.steps), small.tree) == (needed, ())
