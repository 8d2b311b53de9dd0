"""The resources of the undisturbed daemon and the tracker over time, and their growth."""

from __future__ import annotations

import os
import statistics
from collections.abc import Sequence
from pathlib import Path

from benchmarks.cases.soak.datasets import MIB
from benchmarks.cases.soak.rounds import UNDISTURBED_NODE
from benchmarks.cases.soak.site import Site
from benchmarks.tools.report import Figure, Spread

PERIODS = 12  # ten minutes each in two hours
RATIO_MAX = 1.05
# With their units. ``memory`` and ``descriptors`` judge the idle daemon; these samples are busier.
QUANTITIES = {
    "daemon memory": "MiB",
    "daemon threads": "",
    "daemon descriptors": "",
    "daemon peak memory": "MiB",
    "daemon index": "MiB",
    "tracker memory": "MiB",
    "tracker descriptors": "",
}

Sample = dict[str, float]  # ``QUANTITIES``, and ``time_s`` since the start


def take_sample(site: Site, time_s: float) -> Sample:
    daemon = site.daemons[UNDISTURBED_NODE].process.pid
    tracker = site.tracker.process.pid
    index = site.cache(UNDISTURBED_NODE) / ".swarmcache" / "index.sqlite"
    return {
        "time_s": time_s,
        "daemon memory": anonymous_mib(daemon),
        "daemon threads": _status(daemon, "Threads"),
        "daemon descriptors": len(os.listdir(f"/proc/{daemon}/fd")),
        "daemon peak memory": _status(daemon, "VmHWM") / 1024,
        "daemon index": index.stat().st_size / MIB,
        "tracker memory": anonymous_mib(tracker),
        "tracker descriptors": len(os.listdir(f"/proc/{tracker}/fd")),
    }


def by_period(samples: Sequence[Sample]) -> list[Sequence[Sample]]:
    """Divide the samples into periods of equal length. An empty one gets the next sample."""
    period_s = samples[-1]["time_s"] / PERIODS
    periods: list[Sequence[Sample]] = []
    for number in range(PERIODS):
        later = [sample for sample in samples if sample["time_s"] > number * period_s]
        within = [sample for sample in later if sample["time_s"] <= (number + 1) * period_s]
        periods.append(within or later[:1])
    return periods


def medians_table(samples: Sequence[Sample]) -> str:
    """One line per quantity, with its median in each period."""
    periods = by_period(samples)
    lines = []
    for name, unit in QUANTITIES.items():
        medians = [statistics.median(sample[name] for sample in period) for period in periods]
        lines.append(f"{name:20}{unit:4}" + "".join(f"{median:7.1f}" for median in medians))
    return "\n".join(lines)


def growth_figures(samples: Sequence[Sample]) -> list[Figure]:
    """Compare the last period with the first of the second half."""
    periods = by_period(samples)
    figures = []
    for name, unit in QUANTITIES.items():
        last = Spread.of([sample[name] for sample in periods[-1]])
        middle = Spread.of([sample[name] for sample in periods[PERIODS // 2]])
        figure = Figure(f"soak: {name} at the end", last, unit, "after the half", middle)
        figures.append(figure.with_ratio_max(RATIO_MAX) if name == "daemon threads" else figure)
    return figures


def anonymous_mib(pid: int) -> float:
    """The resident memory of a process, without mapped files and shared memory."""
    return _status(pid, "RssAnon") / 1024


def _status(pid: int, field: str) -> int:
    """A number from ``/proc/PID/status``; sizes are in KiB."""
    lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    return next(int(line.split()[1]) for line in lines if line.startswith(f"{field}:"))
