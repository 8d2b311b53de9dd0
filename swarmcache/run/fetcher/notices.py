"""Tells the user where the job's copies and mounts may not give what it expects."""

from __future__ import annotations

import os
import shlex
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from collections.abc import Set as AbstractSet
from enum import Enum
from functools import partial
from itertools import compress

from swarmcache.directories.logic.layout import is_among_packages
from swarmcache.engine.client.threads import side_by_side
from swarmcache.engine.wire.layers import LAYER_NAME
from swarmcache.run.reports import listed, send_problem

_SORT = "sort your listings: each node lists a copied directory in another order"
_TRIED_MAX = 4  # directories, since each costs a request to the file server
NAMED_MAX = 12  # paths in a message, if the user may want to act on each
# Installers also leave a few modules that do not compile, such as templates and test data.
_UNCOMPILED_SHARE_MAX = 0.1


class _LeftOut(Enum):
    """Why nothing of an input is mounted."""

    EXCLUDED = "--exclude or --writable leaves all of it out"
    RECENT_WORK = "all of it is your recent work, or is left out by --exclude or --writable"


class CopiedDirectories:
    """Tells the user, once for the job, how copied directories differ from their originals.

    Only the main thread may use it.
    """

    def __init__(self) -> None:
        self._has_data = self._has_told_of_order = False
        self._closed: list[bytes] = []
        self._patterns: list[bytes] = []  # each opens one of them

    def add_data(self) -> None:
        """Note a directory of ``--data``, whose order of listing may matter to the job."""
        self._has_data = True

    def add_closed(self, name: bytes, pattern: bytes = b"") -> None:
        """Note a directory that is mounted whole, although the job may want to write there.

        ``pattern``: the ``DIR/*`` with which a further ``--mount`` would mount its files singly.
        """
        self._closed.append(name)
        if pattern:
            self._patterns.append(pattern)

    def report(self) -> None:
        """Warn of the directories noted since the last call. Nodes' warnings merge by ``kind``."""
        tells_of_order = self._has_data and not self._has_told_of_order
        parts = [_SORT] if tells_of_order else []
        if self._closed:
            names = listed(sorted(self._closed))
            parts.append(
                f"large directories are read-only, so the job cannot create files in {names}"
            )
            parts += self._advice()
        if parts:
            send_problem("; ".join(parts), kind="order" if tells_of_order else "closed")

        self._has_told_of_order = self._has_data
        self._closed, self._patterns = [], []

    def _advice(self) -> list[str]:
        """Advice that names the ``--mount`` which makes a read-only directory writable, if any."""
        candidates = sorted(self._patterns)[:_TRIED_MAX]
        usable = (each for each in candidates if os.access(os.path.dirname(each), os.W_OK))
        pattern = next(usable, None)
        if pattern is None:
            return []

        option = "--mount " + shlex.quote(os.fsdecode(pattern))
        if len(self._closed) == 1:
            return [f"to allow that, add {option}"]
        return [f"to allow that in one, add for example {option}"]


def report_left_out(
    by_argument: Mapping[bytes, list[bytes]],
    kept: AbstractSet[bytes],
    with_recent_work: AbstractSet[bytes],
) -> None:
    """Warn of the arguments of which nothing is mounted, with one line for each cause.

    ``kept``: the paths of which something is. ``with_recent_work``: the projects with recent work
    that no option excludes.
    """
    by_cause = defaultdict(list)
    for name, paths in by_argument.items():
        if paths and kept.isdisjoint(paths):
            is_only_excluded = with_recent_work.isdisjoint(paths)
            by_cause[_LeftOut.EXCLUDED if is_only_excluded else _LeftOut.RECENT_WORK].append(name)

    for cause, names in by_cause.items():
        text = f"--mount: nothing of {listed(names)} is cached, because {cause.value}"
        send_problem(text, kind=cause.name)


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


def lack_of_bytecode(copies: Iterable[bytes], environment: bytes) -> str:
    """A warning if many installed modules in these directories are not compiled, or "".

    uv installs them that way. ``copies``: the parts of an environment whose originals do not get
    the job's bytecode.
    """
    if os.environ.get("PYTHONPYCACHEPREFIX"):
        return ""

    modules: set[tuple[bytes, bytes]] = set()  # the directory and stem of each
    compiled: set[tuple[bytes, bytes]] = set()
    for directory, names in _directories_of_packages(copies):
        for name in names:
            if name.endswith(b".py"):
                modules.add((directory, name.partition(b".")[0]))
            elif name.endswith(b".pyc"):
                compiled.add((directory.removesuffix(b"/__pycache__"), name.partition(b".")[0]))

    uncompiled = len(modules - compiled)
    if uncompiled <= _UNCOMPILED_SHARE_MAX * len(modules):
        return ""

    return (
        f"{os.fsdecode(environment)!r} has no bytecode for {uncompiled:,} of its modules, so jobs"
        " compile those that they import again and again: run 'python -m compileall' on it once"
    )


def _directories_of_packages(copies: Iterable[bytes]) -> Iterator[tuple[bytes, list[bytes]]]:
    """Yield each directory of installed packages in these copies, with the names of its files.

    For ``--env``, the path is a layer of links inside the real copy, which is searched instead.
    """
    for copy in copies:
        for directory, _, names in os.walk(copy.partition(LAYER_NAME)[0]):
            if is_among_packages(directory + b"/") and LAYER_NAME not in directory:
                yield directory, names
