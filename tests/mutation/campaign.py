"""The pytest plugin that tries each mutant on the tests that reach its statement."""

import tempfile
import time
from collections import Counter
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.mutation.guards import accepted_survivors
from tests.mutation.mutants import mutants_of
from tests.mutation.reach import Reach
from tests.mutation.trial import Outcome, trial

BASELINE_TIMEOUT_S = 300
# With a mutant, a test counts as hung after this time plus a multiple of its usual time.
TIMEOUT_MIN_S = 15
TIMEOUT_FACTOR = 5


@dataclass
class Baseline:
    """How a test runs without a mutant, and how many mutants it has killed since."""

    test: pytest.Item
    duration_s: float
    statements: set[int]
    kills: int = 0


class Campaign:
    """Tries the mutants of some guards in place of pytest's own run, and counts the verdicts."""

    def __init__(self, selected, report):
        self._selected = selected
        self._report = report
        self._accepted = accepted_survivors()
        self._totals = Counter()

    def pytest_sessionstart(self):
        from hypothesis import Phase, settings

        phases = [Phase.explicit, Phase.generate]  # a failure needs no shrinking
        settings.register_profile("mutation", settings.default, phases=phases)
        settings.load_profile("mutation")

    def pytest_collectreport(self, report):
        if report.failed:
            self._report(report.longreprtext)

    def pytest_runtestloop(self, session):
        if session.testsfailed:
            return True

        for guards in self._selected:
            self._report(f"{guards.promise}: {guards.module}")
            self._try_module(guards, [it for it in session.items if guards.has_test(it.nodeid)])

        self._report(f"in total: {_summary(self._totals)}")
        session.testsfailed = self._totals["SURVIVED"] + self._totals["UNTRIED"]
        return True

    def _try_module(self, guards, tests):
        source = guards.path.read_text()
        with tempfile.TemporaryDirectory() as directory:
            reach = Reach(source, guards.functions, Path(directory))
            baselines = self._measure(guards, reach, tests)

        for function in guards.functions:
            accepted = self._accepted.get(f"{guards.module}:{function}", {})
            verdicts = Counter()
            for mutant in mutants_of(source, function):
                if mutant.change in accepted:
                    verdict = "accepted"
                elif baselines is None:
                    verdict = "UNTRIED"
                else:
                    verdict = _verdict(guards, mutant, reach, baselines)

                verdicts[verdict] += 1
                if verdict in ("SURVIVED", "timed out"):
                    self._report(f"    {verdict}, line {mutant.line}: {mutant.change}")

            self._report(f"  {function}: {_summary(verdicts)}")
            self._totals += verdicts

    def _measure(self, guards, reach, tests):
        """Run the tests without a mutant. Returns their baselines, or None if one fails."""
        baselines = []
        with trial(guards, reach.source, tests) as run_next:
            for test in tests:
                began_s = time.monotonic()
                if run_next(BASELINE_TIMEOUT_S) is not Outcome.PASSED:
                    self._report(f"  {test.nodeid} fails without a mutant")
                    return None
                baselines.append(Baseline(test, time.monotonic() - began_s, reach.take()))
        return baselines


def _verdict(guards, mutant, reach, baselines):
    """Run a mutant's tests until one fails, beginning with the quickest for each kill so far."""
    statement = reach.statement_at(mutant.line)
    reaching = [baseline for baseline in baselines if statement in baseline.statements]
    reaching.sort(key=lambda baseline: baseline.duration_s / (1 + 10 * baseline.kills))

    with trial(guards, mutant.source, [baseline.test for baseline in reaching]) as run_next:
        for baseline in reaching:
            outcome = run_next(TIMEOUT_MIN_S + TIMEOUT_FACTOR * baseline.duration_s)
            if outcome is Outcome.TIMED_OUT:
                return "timed out"
            if outcome is Outcome.FAILED:
                baseline.kills += 1
                return "killed"
    return "SURVIVED"


def _summary(verdicts):
    counts = [f"{count} {verdict}" for verdict, count in verdicts.most_common()]
    return ", ".join([f"{verdicts.total()} mutants", *counts])
