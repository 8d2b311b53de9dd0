"""Check swarmcache on two clients of a shared file system, and print a table. Needs no root.

Run it from a checkout, with swarmcache in PATH and at the same path on both nodes:

    salloc --nodes=2 python3 -m tests.file_systems /lustre/scratch/me
    python3 -m tests.file_systems --hosts node1,node2 /lustre/scratch/me

It starts its own tracker and daemons. It works in a new directory below DIRECTORY, and in one below
each node's TMPDIR, and removes them. Exit code 1: a check has failed. 2: the suite could not start.
"""

from __future__ import annotations

import argparse
import os
import shlex
import shutil
import signal
import subprocess
import sys
import textwrap

from tests.file_systems.checks import CHECKS, Skipped
from tests.file_systems.clients import Pair, Site, started
from tests.file_systems.shell import Failure

SSH = "ssh -T -x -oBatchMode=yes {host}"
SRUN = "srun --overlap --nodes=1 --ntasks=1 --nodelist={host}"
ADVICE = "Some file systems need an option: see the table in docs/start/requirements.md."
REMARK_MAX = 90  # characters; stderr has the whole message


def main() -> int:
    site = _parse()
    for number in (signal.SIGHUP, signal.SIGINT, signal.SIGTERM):
        signal.signal(number, _interrupt)

    try:
        with started(site) as pair:
            failures = _print_table(pair)
    except (Failure, OSError) as error:
        print(f"cannot run the suite: {error}", file=sys.stderr)
        return 2

    for failure in failures:
        print(f"\n{failure}", file=sys.stderr)
    if failures:
        print(f"\n{ADVICE}", file=sys.stderr)
    return 1 if failures else 0


def _print_table(pair: Pair) -> list[str]:
    """Run the checks, print a row of Markdown for each, and return the messages of failures."""
    version, kernel = pair.a.run("swarmcache --version; uname -sr").splitlines()
    print(f"{version} on {pair.fs_type}, {kernel}\n")
    print("| check | result | remark |\n| --- | --- | --- |", flush=True)

    failures = []
    for check in CHECKS:
        try:
            pair.enter_new(check.__name__)
            result, remark = "ok", check(pair)
        except Skipped as reason:
            result, remark = "skipped", str(reason)
        except Failure as failure:
            result, remark = "FAILED", textwrap.shorten(str(failure).splitlines()[0], REMARK_MAX)
            failures.append(f"{check.__doc__}: {failure}\n{pair.logs()}")
        print(f"| {check.__doc__} | {result} | {remark} |", flush=True)
    return failures


def _interrupt(number: int, _frame: object) -> None:
    sys.exit(128 + number)


def _parse() -> Site:
    parser = argparse.ArgumentParser(
        prog="python3 -m tests.file_systems",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("directory", metavar="DIRECTORY", help="a place where you can write")
    parser.add_argument("--hosts", type=_two, metavar="A,B", help="default: from the Slurm job")
    parser.add_argument(
        "--launcher",
        metavar="COMMAND",
        help="runs a program on {host}, up to four at once; default: srun under Slurm, else ssh",
    )
    parser.add_argument("--users", type=_two, metavar="A,B", help="for root: as whom to act")
    parser.add_argument(
        "--served", metavar="COMMAND", help="prints the bytes of file data that the server has sent"
    )
    arguments = parser.parse_args()

    program = shutil.which("swarmcache")
    if program is None:
        parser.error("swarmcache is not in PATH")
    if (os.geteuid() == 0) != bool(arguments.users):
        parser.error("root must give --users, and other users cannot")

    hosts = arguments.hosts or _slurm_hosts()[:2]
    if len(hosts) < 2:
        parser.error("give --hosts, or start the suite in a Slurm job with two nodes")

    launcher = arguments.launcher or (SRUN if "SLURM_JOB_ID" in os.environ else SSH)
    if "{host}" not in launcher:
        parser.error("--launcher must contain {host}")

    return Site(
        parent=os.path.realpath(arguments.directory),
        launchers={host: shlex.split(launcher.replace("{host}", host)) for host in hosts},
        program_directory=os.path.dirname(os.path.abspath(program)),
        users=arguments.users or [],
        served=arguments.served,
    )


def _two(text: str) -> list[str]:
    names = [name.strip() for name in text.split(",")]
    if len(names) != 2 or len(set(filter(None, names))) != 2:
        raise argparse.ArgumentTypeError("expected two different names, with a comma between them")
    return names


def _slurm_hosts() -> list[str]:
    if "SLURM_JOB_NODELIST" not in os.environ:
        return []
    return subprocess.check_output(["scontrol", "show", "hostnames"], text=True).split()


if __name__ == "__main__":
    sys.exit(main())
