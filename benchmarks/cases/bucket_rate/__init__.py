"""How fast one node reads a bucket: ``swarmcache get s3://`` beside s5cmd and AWS's CRT client.

Two things bound that rate, and each has its cases: the requests in flight (``windows.py``), and the
CPU time (``cpu_time.py``). The server is ``testbed/paced_bucket``. The bytes are real, and each
copy is compared with the objects. All programs run in a network that has only loopback.
"""

from __future__ import annotations

import shutil
from contextlib import ExitStack

from benchmarks.cases.bucket_rate import cpu_time, windows
from benchmarks.tools.report import Figure, Options, Skipped
from testbed.loopback import only_loopback

CASES = (*windows.CASES, *cpu_time.CASES)


def measure(options: Options) -> list[Figure]:
    """The figures of each selected case."""
    if shutil.which("ip") is None:
        raise Skipped("not installed: ip")

    figures = []
    with ExitStack() as stack:
        try:
            stack.enter_context(only_loopback())
        except PermissionError as error:
            raise Skipped("needs root, for a network namespace") from error

        for name in options.choose_cases(CASES):
            if name in windows.CASES:
                figures += windows.measure_case(windows.CASES[name], options)
            else:
                figures += cpu_time.measure_case(cpu_time.CASES[name], options)
    return figures
