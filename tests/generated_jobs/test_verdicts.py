"""What makes a long run pass or fail."""

import pytest

from tests.generated_jobs import node as nodes
from tests.generated_jobs.campaign import Report, has_cached_enough
from tests.generated_jobs.comparison import Fault, compare
from tests.generated_jobs.differences import ROWS
from tests.generated_jobs.ending import Ending
from tests.generated_jobs.expected_failures import EXPECTED_FAILURES, ExpectedFailure
from tests.generated_jobs.generator import SET
from tests.generated_jobs.jobs import SERVER, Entry, Job, Step, request, start

DATA = f"{SET}/ref.fa"


@pytest.mark.parametrize(
    ("copies", "fallbacks", "passes"),
    [(0, 0, False), (0, 2, False), (80, 20, False), (95, 5, True)],
)
def test_a_run_passes_only_if_most_requests_get_a_copy(copies, fallbacks, passes):
    assert has_cached_enough([Report(1, None, copies=copies, fallbacks=fallbacks)]) is passes


@pytest.mark.slow
def test_a_job_whose_cache_is_too_small_counts_no_copy(node, monkeypatch):
    monkeypatch.setattr(nodes, "SETTINGS", '[cache]\nmax_usage = "1MiB"\n')
    job = Job("permanent", (Entry(DATA, size=2 << 20),), (start(), request("get-file", "F", DATA)))

    with nodes.Node(node.swarmcache.removesuffix("/swarmcache")) as small:
        result = compare(small, job)

    assert (result.fault, result.copies, result.fallbacks) == (None, 0, 1)


def test_a_listed_seed_must_fail_at_its_step_and_in_its_way(monkeypatch):
    seed, step, kind = 1, 10, "planted"
    listed = ExpectedFailure("a reason", None, kind, {seed: (step, kind)})
    monkeypatch.setitem(EXPECTED_FAILURES, "planted", listed)

    faults = [Fault(kind, "", step), Fault(kind, "", step + 1), Fault("other", "", step), None]
    reports = [Report(seed, None, fault) for fault in faults]

    for report in reports:
        report.apply_expectation()

    assert [report.fault is None for report in reports] == [True, False, False, False]


@pytest.mark.slow
def test_an_expected_failure_hides_no_lost_write(node, monkeypatch):
    monkeypatch.setattr(Ending, "_is_saved", lambda *_: True)  # A permanent daemon saves nothing.
    monkeypatch.setitem(ROWS, "Writes stay in the copy", lambda *_: False)  # The last step fails.
    steps = (request("get-file", "F", DATA), Step("replace", "F", DATA), Step("read", SERVER, DATA))

    fault = compare(node, Job("permanent", (Entry(DATA, size=40),), (start(), *steps))).fault

    assert (fault.step, fault.kind) == (3, "a lost replace through get-file")
