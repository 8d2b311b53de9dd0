"""Runs the job of one seed: on the installation under test, and if need be on the releases."""

import contextlib
import traceback
from collections import Counter
from dataclasses import dataclass, field

from tests.generated_jobs import releases, ways
from tests.generated_jobs.comparison import Fault, compare
from tests.generated_jobs.generator import generate
from tests.generated_jobs.jobs import Job
from tests.generated_jobs.node import Node
from tests.generated_jobs.shrinking import shrink


@dataclass
class Report:
    """``rows``: the rows of the table that the job has used. ``job`` is shrunk, if it was asked."""

    seed: int
    job: Job
    fault: Fault | None = None
    rows: set = field(default_factory=set)
    unsaved: Counter = field(default_factory=Counter)
    skipped: bool = False


class Campaign(contextlib.ExitStack):
    """``programs``: the bin directory under test. ``earlier``: that of each release, by name."""

    def __init__(self, programs, earlier):
        super().__init__()
        self._node = self.enter_context(Node(programs))
        self._earlier = {name: self.enter_context(Node(path)) for name, path in earlier.items()}
        self._can_mount = self._node.can_mount()

    def run(self, seed, with_releases):
        report = Report(seed, generate(seed))
        mounts = any(way.kind in ways.MOUNTS for way in report.job.ways)
        if not releases.supports(self._node, report.job) or (mounts and not self._can_mount):
            report.skipped = True
            return report

        try:
            result = compare(self._node, report.job)
            report.rows, report.unsaved = {row for row, _ in result.allowed}, result.unsaved
            earlier = self._earlier if with_releases else {}
            report.fault = result.fault or self._regression(report.job, result, earlier)
        except Exception:
            report.fault = Fault("the test itself fails", traceback.format_exc(), 0)
        return report

    def shrink(self, report):
        earlier = {name: node for name, node in self._earlier.items() if name in report.fault.kind}

        def find_fault(job):
            try:
                result = compare(self._node, job)
                return result.fault or self._regression(job, result, earlier)
            except Exception:  # such as for a link whose directory was dropped
                return None

        report.job, report.fault = shrink(report.job, report.fault, find_fault)
        return report

    @staticmethod
    def _regression(job, result, earlier):
        """Only a job that differs from the plain run now can have done better before."""
        for release, node in reversed(earlier.items()):
            if releases.comparable(job, result) and releases.supports(node, job):
                fault = releases.regression(job, result, compare(node, job), release)
                if fault:
                    return fault
        return None
