"""Runs the job of one seed on the installation under test."""

import contextlib
import traceback
from collections import Counter
from dataclasses import dataclass, field

from tests.generated_jobs import ways
from tests.generated_jobs.comparison import Fault
from tests.generated_jobs.expected_failures import expected_of
from tests.generated_jobs.families import comparison_for, generate
from tests.generated_jobs.jobs import DAEMON_WITH_TWO_DISKS, Job
from tests.generated_jobs.node import Node
from tests.generated_jobs.shrinking import shrink

# Some requests rightly get the original, such as one for a file that the job has replaced.
FALLBACK_SHARE_MAX = 0.1
FALLBACKS_SPARE = 3  # for a run of few jobs


@dataclass
class Report:
    """``rows``: the rows of the table that the job has used. ``job`` is shrunk, if it was asked.

    ``expected``: the reason, if the job has failed as expected. It then has no ``fault``.
    """

    seed: int
    job: Job
    fault: Fault | None = None
    rows: set = field(default_factory=set)
    unsaved: Counter = field(default_factory=Counter)
    copies: int = 0
    fallbacks: int = 0
    expected: str = ""
    skipped: bool = False

    def apply_expectation(self):
        """Excuse the fault that is listed for this seed. Its absence is a fault."""
        failure = expected_of(self.seed)
        if failure is None or self.skipped:
            return

        if self.fault is None:
            self.fault = Fault("an expected failure passes", failure.reason, 0)
        elif (self.fault.step, self.fault.kind) == failure.seeds[self.seed]:
            self.fault, self.expected = None, failure.reason


def has_cached_enough(reports):
    """Whether the jobs have tested the cache. On the originals, each of them passes."""
    copies = sum(report.copies for report in reports)
    fallbacks = sum(report.fallbacks for report in reports)
    return copies > 0 and fallbacks <= FALLBACKS_SPARE + FALLBACK_SHARE_MAX * (copies + fallbacks)


class Campaign(contextlib.ExitStack):
    """``programs``: the bin directory under test."""

    def __init__(self, programs):
        super().__init__()
        self._node = self.enter_context(Node(programs))
        self._can_mount = self._node.can_mount()

    def run(self, seed):
        report = Report(seed, generate(seed))
        if not self._can_run(report.job):
            report.skipped = True
            return report

        try:
            result = comparison_for(seed)(self._node, report.job)
            report.rows, report.unsaved = {row for row, _ in result.allowed}, result.unsaved
            report.copies, report.fallbacks = result.copies, result.fallbacks
            report.fault = result.fault
        except Exception:
            report.fault = Fault("the test itself fails", traceback.format_exc(), 0)
        return report

    def shrink(self, report):
        def find_fault(job):
            try:
                return comparison_for(report.seed)(self._node, job).fault
            except Exception:  # such as for a link whose directory was dropped
                return None

        report.job, report.fault = shrink(report.job, report.fault, find_fault)
        return report

    def _can_run(self, job):
        if ways.needs_namespaces(job) and not self._can_mount:
            return False
        return job.daemon != DAEMON_WITH_TWO_DISKS or self._node.has_two_disks()
