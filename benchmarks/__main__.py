"""``python -m benchmarks [NAME...]``: print each figure beside its baseline."""

from __future__ import annotations

import argparse
import json
import math
import sys
import textwrap
import traceback
from collections.abc import Callable
from pathlib import Path
from typing import Any

from benchmarks.cases import (
    bucket_rate,
    buckets,
    compare,
    cp_cephfs,
    dilation_error,
    disk_cost,
    disk_update,
    encryption,
    features,
    job_start,
    memory,
    mounted_shards,
    own_start,
    prediction,
    real_size,
    round_trips,
    run_costs,
    second_job,
    serial_cost,
    site_users,
    soak,
    tight_cache,
    tracker_scale,
    whole_job,
    whole_mounts,
)
from benchmarks.tools import versions
from benchmarks.tools.local_cluster import clean_environment
from benchmarks.tools.report import Figure, Options, Skipped, machine, table
from benchmarks.tools.rivals import TOOLS
from testbed.box import NODES_MAX
from testbed.dilation import FACTOR_MAX, DilationUnavailable
from testbed.slow_server import SlowServerUnavailable

BENCHMARKS: dict[str, Callable[[Options], list[Figure]]] = {
    "compare": compare.measure,
    "encryption": encryption.measure,
    "whole_job": whole_job.measure,
    "own_start": own_start.measure,
    "run_few": run_costs.measure_few,
    "run_images": run_costs.measure_images,
    "run_million": run_costs.measure_million,
    "job_start": job_start.measure,
    "site_users": site_users.measure,
    "second_job": second_job.measure_files,
    "listed_venv": second_job.measure_listed,
    "mounted_shards": mounted_shards.measure,
    "whole_mounts": whole_mounts.measure,
    "features": features.measure,
    "serial_cost": serial_cost.measure,
    "disk_cost": disk_cost.measure,
    "tight_cache": tight_cache.measure,
    "disk_update": disk_update.measure,
    "prediction": prediction.measure,
    "real_size": real_size.measure,
    "dilation_error": dilation_error.measure,
    "round_trips": round_trips.measure,
    "cp_cephfs": cp_cephfs.measure,
    "buckets": buckets.measure,
    "bucket_rate": bucket_rate.measure,
    "memory": memory.measure,
    "tracker_scale": tracker_scale.measure,
    "soak": soak.measure,
}
FOR_ANY_INSTALLATION = (
    "soak",
    "site_users",
    "second_job",
    "listed_venv",
    "mounted_shards",
    "whole_mounts",
    "serial_cost",
    "real_size",
    "disk_cost",
    "tight_cache",
    "disk_update",
    "features",
    "round_trips",
    "cp_cephfs",
    "buckets",
    "bucket_rate",
    "run_few",
    "run_images",
    "run_million",
)
RATE_MIN_MBIT = 25
CASES = (
    *serial_cost.CASES,
    *disk_cost.CASES,
    *features.CASES,
    *prediction.CASES,
    *real_size.CASES,
    *dilation_error.CHECKS,
    *whole_job.JOBS,
    *round_trips.CASES,
    *buckets.CASES,
    *bucket_rate.CASES,
)


def main() -> int:
    """Run the benchmarks. Returns 1 if one of them crashed; a missed target is not an error."""
    arguments = _parse()
    clean_environment()
    options = Options(
        arguments.runs,
        arguments.quick,
        arguments.files,
        arguments.rate_mbit,
        arguments.size_mib,
        arguments.round_trip_ms,
        arguments.tools,
        arguments.nodes,
        arguments.cases,
        arguments.installation,
        server_rates_mbit=arguments.server_mbit,
        no_wait=arguments.no_wait,
        no_rsync=arguments.no_rsync,
        minutes=arguments.minutes,
        seed=arguments.seed,
        dilation=arguments.dilation,
    )
    figures: list[Figure] = []
    skipped: dict[str, str] = {}
    failed: list[str] = []
    before = machine()
    for name in arguments.names or BENCHMARKS:
        print(f"measuring: {name}", file=sys.stderr, flush=True)
        try:
            if arguments.against:
                figures += versions.compare(BENCHMARKS[name], options, arguments.against)
            else:
                figures += BENCHMARKS[name](options)
        except (Skipped, SlowServerUnavailable) as reason:
            skipped[name] = str(reason)
        except DilationUnavailable as reason:
            skipped[name] = f"{reason}; --dilation 1 measures in real time"
        except Exception:  # run the remaining ones; the exit code reports the failure
            traceback.print_exc()
            failed.append(name)
    if arguments.json:
        result: dict[str, Any] = {"machine": before, "skipped": skipped, "failed": failed}
        print(json.dumps({**result, "figures": [figure.as_dict() for figure in figures]}))
    else:
        _show(figures, skipped, failed, before)
    return 1 if failed else 0


def _show(
    figures: list[Figure], skipped: dict[str, str], failed: list[str], before: dict[str, Any]
) -> None:
    print(table(figures))
    for name, reason in skipped.items():
        print(f"{name}: skipped: {reason}")
    for name in failed:
        print(f"{name}: failed, see stderr")
    print("; ".join(f"{key} {value}" for key, value in before.items()))


def _catalogue() -> str:
    """The benchmarks of each module, with the first paragraph of its docstring."""
    names_by_module: dict[str, list[str]] = {}
    for name, measure in BENCHMARKS.items():
        names_by_module.setdefault(measure.__module__, []).append(name)

    lines = ["benchmarks (each module in benchmarks/cases/ describes its method):"]
    for module, names in names_by_module.items():
        summary = (sys.modules[module].__doc__ or "").partition("\n\n")[0].replace("``", "'")
        lines += [f"  {', '.join(names)}", textwrap.indent(textwrap.fill(summary, 74), "      ")]
    return "\n".join(lines)


def _parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks",
        description=__doc__,
        epilog=_catalogue(),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("names", nargs="*", metavar="NAME", help="the benchmarks to run; see below")
    parser.add_argument("--json", action="store_true", help="print one JSON object")
    parser.add_argument("--runs", type=int, help="repetitions; default: per benchmark")
    _add_case_options(parser)
    parser.add_argument(
        "--installation",
        type=Path,
        metavar="VENV",
        help=f"measure another swarmcache; for {', '.join(FOR_ANY_INSTALLATION)}",
    )
    parser.add_argument(
        "--against",
        type=Path,
        metavar="VENV",
        help="take turns with this swarmcache, --runs times, and compare; for the same benchmarks",
    )
    parser.add_argument("--minutes", type=float, help=f"of soak; default: {soak.MINUTES:g}")
    parser.add_argument("--seed", type=int, default=1, help="of soak")
    parser.add_argument("--quick", action="store_true", help="tiny sizes, as a smoke test")
    arguments = parser.parse_args()
    _check(parser, arguments)
    return arguments


def _add_case_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--files", type=int, help="number of files; default: per benchmark")
    parser.add_argument("--rate-mbit", type=int, help="link rate; default: per benchmark")
    parser.add_argument(
        "--server-mbit", type=int, nargs="+", default=(), help="file server rates of whole_job"
    )
    parser.add_argument("--no-wait", action="store_true", help="whole_job also has this variant")
    parser.add_argument("--no-rsync", action="store_true", help="whole_job skips this variant")
    parser.add_argument(
        "--dilation",
        type=int,
        metavar="FACTOR",
        help="how much bucket_rate, buckets, compare, real_size, serial_cost and whole_job slow"
        " time; default: per case for bucket_rate, 1 (real time) for buckets and serial_cost,"
        " else enough for a core per node",
    )
    parser.add_argument("--size-mib", type=int, help="file size; default: per benchmark")
    parser.add_argument(
        "--round-trip-ms",
        type=float,
        nargs="+",
        default=(),
        help="of the links; of the operations of run_images, second_job and round_trips",
    )
    parser.add_argument(
        "--tools",
        nargs="+",
        choices=TOOLS,
        default=(),
        help=f"of compare (default: {' '.join(compare.USUAL_TOOLS)}); without cp, real_size"
        " skips the job with no cache; with only swarmcache, bucket_rate skips its rivals",
    )
    parser.add_argument("--nodes", type=int, nargs="+", default=(), help="numbers of nodes")
    parser.add_argument(
        "--cases",
        nargs="+",
        choices=CASES,
        default=(),
        help="datasets of serial_cost; jobs of whole_job; ways and states of round_trips;"
        " cases of bucket_rate, buckets, disk_cost, features, prediction, real_size and"
        " dilation_error",
    )


def _check(parser: argparse.ArgumentParser, arguments: argparse.Namespace) -> None:
    for name in arguments.names:
        if name not in BENCHMARKS:
            parser.error(f"{name}: expected one of {', '.join(BENCHMARKS)}")
    if arguments.runs is not None and arguments.runs < 1:
        parser.error("--runs: expected at least 1")
    if arguments.files is not None and arguments.files < 1:
        parser.error("--files: expected at least 1")
    if arguments.rate_mbit is not None and arguments.rate_mbit < RATE_MIN_MBIT:
        parser.error(f"--rate-mbit: expected at least {RATE_MIN_MBIT}")
    if any(each < RATE_MIN_MBIT for each in arguments.server_mbit):
        parser.error(f"--server-mbit: expected at least {RATE_MIN_MBIT}")
    if arguments.size_mib is not None and arguments.size_mib < 1:
        parser.error("--size-mib: expected at least 1")
    if arguments.minutes is not None and not 0 < arguments.minutes < math.inf:
        parser.error("--minutes: expected a number above 0")
    if arguments.dilation is not None and not 1 <= arguments.dilation <= FACTOR_MAX:
        parser.error(f"--dilation: expected a number from 1 to {FACTOR_MAX}")
    if not all(0 <= each <= 1000 for each in arguments.round_trip_ms):
        parser.error("--round-trip-ms: expected numbers from 0 to 1000")
    if not all(1 <= each <= NODES_MAX for each in arguments.nodes):
        parser.error(f"--nodes: expected numbers from 1 to {NODES_MAX}")
    for option in ("installation", "against"):
        venv = getattr(arguments, option)
        if venv is None:
            continue
        if not set(arguments.names or BENCHMARKS) <= set(FOR_ANY_INSTALLATION):
            parser.error(f"--{option}: only for {', '.join(FOR_ANY_INSTALLATION)}")
        if not all((venv / name).exists() for name in ("pyvenv.cfg", "bin/swarmcache")):
            parser.error(f"--{option}: expected a virtual environment with swarmcache")


if __name__ == "__main__":
    sys.exit(main())
