"""Tells the user where the rules of ``--mount`` may not give what the job expects."""

from __future__ import annotations

import os
from collections import defaultdict
from collections.abc import Iterable, Mapping
from collections.abc import Set as AbstractSet
from functools import partial
from itertools import compress

from swarmcache.engine.client.calls.threads import side_by_side
from swarmcache.run.reports import listed, send_problem

NAMED_MAX = 12  # paths in a message, if the user may want to act on each


def report_excluded(by_argument: Mapping[bytes, list[bytes]], kept: AbstractSet[bytes]) -> None:
    """Warn of each argument whose paths are all excluded. ``kept``: the paths that are not."""
    names = [name for name, paths in by_argument.items() if paths and kept.isdisjoint(paths)]
    if names:
        send_problem(
            f"--mount: nothing of {listed(names)} is cached, because --exclude or --writable"
            " leaves all of it out",
            kind="all excluded",
        )


def report_databases(databases: Iterable[bytes]) -> None:
    """Warn of the SQLite databases that are not mounted, because they have a journal."""
    if names := sorted(databases):
        send_problem(
            f"--mount: using the original of {listed(names, NAMED_MAX)}: an SQLite database with a"
            " journal (-wal, -shm or -journal) may be in use, so a copy could lack changes",
            kind="database",
        )


def report_unordered(causes: Mapping[bytes, str], mounted: AbstractSet[bytes]) -> None:
    """Warn of the ``mounted`` directories that list in the order of the cache's disk."""
    by_cause = defaultdict(list)
    for point in sorted(causes.keys() & mounted):
        by_cause[causes[point]].append(point)

    for cause, points in by_cause.items():
        send_problem(
            f"--mount: sort your listings: {listed(points)} lists in another order than on the file"
            f" server, because {cause}",
            kind=cause,
        )


def report_closed_repositories(repositories: Iterable[bytes]) -> None:
    """Warn of the Hub repositories in which the mounts keep the job from adding a commit."""
    closed = sorted(repositories)
    writable = list(compress(closed, side_by_side(partial(os.access, mode=os.W_OK), closed)))
    if writable:
        send_problem(
            f"--mount: the job cannot add a new commit to {listed(writable)}, so Hugging Face's"
            " libraries may load an old one, or fail: use --mount hf://ORG/NAME instead",
            kind="closed repository",
        )
