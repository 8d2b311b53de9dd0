"""The long run: ``python -m tests.generated_jobs``, or ``make test-jobs``."""

import argparse
import multiprocessing
import multiprocessing.util
import os
import signal
import sys
import textwrap
import time
from collections import Counter, defaultdict
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path

from testbed import no_cloud
from tests.generated_jobs.campaign import Campaign, has_cached_enough
from tests.generated_jobs.comparison import COMMAND_FAILS
from tests.generated_jobs.differences import ROWS
from tests.generated_jobs.expected_failures import EXPECTED_FAILURES
from tests.generated_jobs.families import generate
from tests.generated_jobs.node import OWN_PROGRAMS

FIRST_SEED = 700_000
PAIRS = 560  # so many consecutive seeds cover all ordered pairs of ways
STAGING_JOBS = 140
FRESH_JOBS = 2000
PROGRESS_JOBS = 100
SEEDS_SHOWN = 12

_worker = {}


def parse_arguments():
    parser = argparse.ArgumentParser(prog="python -m tests.generated_jobs", description=__doc__)
    add = parser.add_argument
    add("--count", type=int, help=f"how many jobs (default: {PAIRS}, or {FRESH_JOBS} if fresh)")
    add("--first", type=int, help=f"the first seed (default: {FIRST_SEED})")
    add(
        "--staging",
        action="store_true",
        help=f"run only staging jobs, whose seeds count down (default: {STAGING_JOBS}, from -1)",
    )
    add("--fresh", action="store_true", help="take the first seed from the clock")
    add("--seed", type=int, nargs="+", help="run only these seeds")
    add("--workers", type=int, default=len(os.sched_getaffinity(0)) + 1)
    add("--against", metavar="BIN", help="test the installation with this bin directory instead")
    add("--no-shrink", action="store_true", help="do not shrink the first job of each failure")
    add("--show", action="store_true", help="print the jobs instead of running them")
    return parser.parse_args()


def choose_seeds(arguments):
    """Consecutive seeds. By default, those of staging jobs and expected failures follow."""
    if arguments.staging:
        return choose_staging_seeds(arguments)

    if arguments.fresh:
        first = int(time.time())
        return range(first, first + (arguments.count or FRESH_JOBS))

    first = FIRST_SEED if arguments.first is None else arguments.first
    seeds = range(first, first + (arguments.count or PAIRS))
    if arguments.count:
        return seeds

    expected = {seed for failure in EXPECTED_FAILURES.values() for seed in failure.seeds}
    seeds = [*seeds, *range(-1, -1 - STAGING_JOBS, -1)]
    return [*seeds, *sorted(expected.difference(seeds))]


def choose_staging_seeds(arguments):
    first = -int(time.time()) if arguments.fresh else -abs(arguments.first or 1)
    return range(first, first - (arguments.count or STAGING_JOBS), -1)


def start_worker(programs):
    _worker["campaign"] = Campaign(programs)
    multiprocessing.util.Finalize(None, _worker["campaign"].close, exitpriority=0)

    def stop(number, _):
        """The daemons have sessions of their own, so the signal does not reach them."""
        _worker["campaign"].close()
        os._exit(128 + number)

    signal.signal(signal.SIGTERM, stop)


def run_seed(seed):
    return _worker["campaign"].run(seed)


def shrink_report(report):
    return _worker["campaign"].shrink(report)


def run_all(pool, seeds):
    reports = []
    for report in pool.map(run_seed, seeds):
        report.apply_expectation()
        reports.append(report)
        if report.fault:
            print(f"seed {report.seed}: {report.fault.kind}: {report.fault.text}", flush=True)
        if report.fault and report.fault.kind == COMMAND_FAILS:  # It may not fail again.
            print(textwrap.indent(report.fault.said, "  | "), end="", flush=True)
        if len(reports) % PROGRESS_JOBS == 0:
            print(f"{len(reports)} of {len(seeds)} jobs", flush=True)
    return reports


def print_failure(report, arguments):
    words = [f"--seed {report.seed}"]
    if arguments.against:
        words.append(f"--against {arguments.against}")

    print(f"\n{report.fault.kind}\n{report.job}\n  {report.fault.text}")
    print(textwrap.indent(report.fault.said, "  | "), end="")
    print(f'  repeat: make test-jobs ARGS="{" ".join(words)}"', flush=True)


def print_summary(reports, failures):
    rows = Counter(row for report in reports for row in report.rows)
    print("\njobs that have used each row of docs/reference/differences.md:")
    for row in ROWS:
        print(f"{rows[row]:7}  {row}")

    print("\nwrites that have stayed only in the cache, by the way of their copy:")
    for kind, count in sum((report.unsaved for report in reports), Counter()).most_common():
        print(f"{count:7}  {kind}")

    print("\nexpected failures:")
    for report in filter(lambda report: report.expected, reports):
        print(f"  seed {report.seed}: {report.expected}")

    print("\nfailures:" if failures else "\nno failures")
    for kind, failed in failures.items():
        seeds = " ".join(str(report.seed) for report in failed[:SEEDS_SHOWN])
        print(f"{len(failed):7}  {kind}; seeds {seeds}")

    skipped = sum(report.skipped for report in reports)
    print(f"\n{len(reports) - skipped} jobs have run, and {skipped} were skipped")
    copies = sum(report.copies for report in reports)
    fallbacks = sum(report.fallbacks for report in reports)
    print(f"{copies} requests have got a copy, and {fallbacks} the original")


def main():
    no_cloud.isolate()
    arguments = parse_arguments()
    seeds = arguments.seed or choose_seeds(arguments)
    if arguments.show:
        for seed in seeds:
            print(f"seed {seed}\n{generate(seed)}")
        return 0

    programs = Path(arguments.against).absolute() if arguments.against else OWN_PROGRAMS
    print(f"{len(seeds)} jobs from seed {seeds[0]}, with {programs}", flush=True)
    context = multiprocessing.get_context("fork")
    workers = min(arguments.workers, len(seeds))
    with ProcessPoolExecutor(workers, context, start_worker, (programs,)) as pool:
        reports = run_all(pool, seeds)
        failures = defaultdict(list)
        for report in filter(lambda report: report.fault, reports):
            failures[report.fault.kind].append(report)

        firsts = [failed[0] for failed in failures.values()]
        for report in () if arguments.no_shrink else pool.map(shrink_report, firsts):
            print_failure(report, arguments)

    print_summary(reports, failures)
    if not has_cached_enough(reports):
        print("too little was cached")
        return 1
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())
