"""Caches the paths of ``--mount``, and mounts the copies in the job's namespace.

A *library* is the standard library of a venv's base Python, which is mounted with the venv. A
directory is mounted *whole*, or else its files are mounted *singly*, so that the job can still
create files in it.
"""

from __future__ import annotations

import errno
import os
import time
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from typing import NamedTuple

from msgspec.structs import replace

from swarmcache.engine.client.answers import Answer, DirectoryAnswer, MountedAnswer
from swarmcache.engine.client.threads import side_by_side
from swarmcache.errors import SourceChanged, SourceUnreadable, SwarmcacheError
from swarmcache.run.fetcher import neighbours, notices
from swarmcache.run.fetcher.copying import Channel, Copying, Shortage
from swarmcache.run.fetcher.notices import CopiedDirectories, lack_of_bytecode
from swarmcache.run.fetcher.requests import Query
from swarmcache.run.fetcher.trees import OwnTrees
from swarmcache.run.logic.mount_policy import GIT, RECENT_DAYS
from swarmcache.run.logic.mounts import BUDGET, MOUNTS_MAX, choose
from swarmcache.run.logic.phases import Phase
from swarmcache.run.logic.protocol import CacheUsers, Fetch, InputKind, Mount, Mounted
from swarmcache.run.mounts.mixture import would_mix_versions
from swarmcache.run.mounts.mounter import Mounter, MountResults
from swarmcache.run.mounts.namespace import Namespace
from swarmcache.run.mounts.namespace import find as find_namespace
from swarmcache.run.mounts.ordering import Unordered, order_listings
from swarmcache.run.mounts.projects import Projects
from swarmcache.run.mounts.sources import Sources, left_out_of, meant_by, opened_by, outermost
from swarmcache.run.mounts.table import Table
from swarmcache.run.mounts.tree import Job, Tree
from swarmcache.run.reports import listed, send, send_problem
from swarmcache.system.files.mount_table import current_mounts, find_mount
from swarmcache.system.job_mounts import add_points, read_points
from swarmcache.system.linux import O_PATH
from swarmcache.system.procfs import read_mountinfo
from swarmcache.values.globs import Globs, literal_start
from swarmcache.values.paths import is_below, is_within, overlap
from swarmcache.values.quantities import rounded_size

_LINK_ATTEMPTS_MAX = 3


class _Request(NamedTuple):
    """How the copy of a directory was got."""

    query: Query
    answer: DirectoryAnswer


class Mounting:
    """Plans and makes the mounts of one round.

    Call ``fetch``, and then ``mount`` once the other threads are idle.
    """

    def __init__(self, order: Fetch, job: Job, channel: Channel) -> None:
        options = order.options
        # The job's options and settings have no effect on a permanent daemon.
        self._is_cache_shared = order.cache_users is not CacheUsers.THIS_JOB
        self._own_trees = OwnTrees(order.directories, job.on_progress)
        self._working_directory = options.working_directory
        self._job = job
        self._channel = channel
        self._warn = channel.warn
        self._stopwatch = channel.requests.stopwatch
        self._table = Table(_points_so_far(order))
        self._findings = self._table.findings
        self._sources = Sources()
        self._requests: dict[Tree, _Request] = {}
        self._shortages: Mapping[bytes, Shortage] = {}

        # Under ``--no-wait``, each input has a round of its own.
        self._all_paths = [given.path for given in options.inputs if given.kind is InputKind.MOUNT]
        self._projects = Projects(options, lambda: self._expand(self._all_paths))

    # --- caching ---------------------------------------------------------------------------------

    def fetch(self, paths: Sequence[bytes]) -> Copying:
        """Cache the paths, and plan their mounts. Raises OSError, SwarmcacheError."""
        sources = self._sources = self._expand(paths)
        exclusions = self._job.exclusions
        files = [path for path in sources.files if not exclusions.excludes_file(path)]
        directories = [path for path in sources.directories if not exclusions.excludes_path(path)]
        libraries = [path for path in sources.libraries if not exclusions.excludes_path(path)]

        # A library that overlaps another input goes later. It may then be cached already, and it
        # leaves out nothing that the other input has cached.
        apart = [path for path in libraries if not _overlaps(path, [*files, *directories])]
        copying = Copying(sources, self._channel, self)
        copying.fetch(files, directories, apart)

        others = outermost(libraries, self._table.roots)
        copying.fetch([], [], [path for path in others if path not in {*apart, *directories}])

        while further := self._settle():
            copying.fetch([], further)
        self._shortages = copying.shortages
        if self._is_cache_shared:
            self._take_own_trees()

        kept = {*files, *directories} - self._findings.emptied
        kept.update(path for path in sources.files if exclusions.is_log(os.path.normpath(path)))
        with_recent_work = set(map(os.path.dirname, self._projects.left_out(exclusions)))
        notices.report_left_out(sources.by_argument, kept, with_recent_work)
        return copying

    def _expand(self, paths: Sequence[bytes]) -> Sources:
        """Find the files and directories that the arguments of ``--mount`` name."""
        sources = Sources()
        for path, matches in zip(paths, side_by_side(meant_by, paths), strict=True):
            try:
                sources.add(path, matches)
            except SourceUnreadable as error:
                self._warn(f"{os.fsdecode(path)!r}: {error}")
        return sources

    def query_for(self, directory: bytes) -> Query:
        if self._is_library(directory):
            unneeded = left_out_of(directory, self._sources.libraries[directory])
            return Query(InputKind.MOUNT, [directory], unneeded=unneeded)
        return Query(
            InputKind.MOUNT, [directory], excluded={directory: self._not_to_copy(directory)}
        )

    def _is_library(self, root: bytes) -> bool:
        return root in self._sources.libraries and root not in self._sources.directories

    def _not_to_copy(self, root: bytes) -> list[bytes]:
        """The globs of the entries below ``root`` that the copy leaves out.

        Only globs that may match are returned: without any, a plain ``get`` can share the scan.
        """
        globs = [*self._job.exclusions.globs, *self._projects.unneeded(root)]
        if os.path.lexists(os.path.join(root, GIT)):
            globs.insert(0, GIT)
        return [glob for glob in globs if _may_match_in(root, glob)]

    # --- planning --------------------------------------------------------------------------------

    def mounts_left(self) -> int:
        return self._table.mounts_left()

    def add(self, path: bytes, answer: Answer, query: Query) -> None:
        """Plan the mounts of a copy that has arrived."""
        with self._timed():
            self._add(path, answer, query)

    def _settle(self) -> list[bytes]:
        """Finish the plans so far, and return further directories that need their own copy."""
        with self._timed():
            self._rescan_mixed_trees()
            return self._table.settle(opened_by(self._all_paths))

    @contextmanager
    def _timed(self) -> Iterator[None]:
        began_s = time.monotonic()
        yield
        self._stopwatch.add(Phase.MOUNT, began_s, time.monotonic())

    def _add(self, path: bytes, answer: Answer, query: Query) -> None:
        copy = os.path.realpath(answer.copy_path)
        if isinstance(answer, MountedAnswer):  # by a ``run`` around this one
            return

        if isinstance(answer, DirectoryAnswer):
            self._add_directory(path, answer, query)
        elif os.path.isdir(copy):
            self._warn(f"{answer.asked!r} is cached only file by file; using the original path")
        elif _is_database(copy) and neighbours.journal_of(path):
            self._findings.databases.add(path)
        else:
            self._table.add_file(path, copy)

    def _add_directory(self, root: bytes, answer: DirectoryAnswer, query: Query) -> None:
        is_library = self._is_library(root)
        budget = 0 if is_library else BUDGET  # no job writes into a library
        tree = self._plan(root, answer, budget)

        # A directory can be mounted whole only if its copy has a mount point for each original.
        needs_originals = tree.top.mounts > MOUNTS_MAX and 0 < tree.left_out_count <= BUDGET
        if needs_originals and not answer.left_out_bytes:
            excluded = {root: self._projects.unneeded(root)}
            unexcluded = Query(InputKind.MOUNT, [root], excluded=excluded, exact=query.exact)
            unexcluded = replace(unexcluded, trusts_site_list=answer.relies_on_site_list)
            (complete,) = self._channel.get(unexcluded)
            if isinstance(complete, DirectoryAnswer):
                answer, query = complete, unexcluded
                tree = self._plan(root, answer, budget)

        self._table.add_tree(tree, is_library=is_library)
        self._requests[tree] = _Request(query, answer)

    def _rescan_mixed_trees(self) -> None:
        """Replace each earlier state that would show the job a mixture by the current state.

        Fitting a tree into the job's limit may mount more of it whole, so this follows that.
        """
        checked: set[Tree] = set()
        while unchecked := [tree for tree in self._table.fit() if tree not in checked]:
            checked.update(unchecked)
            for tree in filter(self._would_mix_versions, unchecked):
                self._table.remove_tree(tree)
                self._add_current_state(tree.root, self._requests.pop(tree).query)

    def _would_mix_versions(self, tree: Tree) -> bool:
        query, answer = self._requests[tree]
        if query.exact or not self._channel.requests.is_earlier_state(answer):
            return False

        left_out = Globs([*self._not_to_copy(tree.root), *self._projects.logs.globs])
        return would_mix_versions(tree, left_out, is_portion=answer.left_out_bytes > 0)

    def _add_current_state(self, root: bytes, query: Query) -> None:
        """Request a directory again, with a scan of its own."""
        exact = replace(query, exact=True)
        (answer,) = self._channel.get(exact)
        for complaint in Answer.complaints(answer):
            self._warn(complaint)
        if answer.cached:
            self._add(root, answer, exact)

    def _plan(self, root: bytes, answer: DirectoryAnswer, budget: int) -> Tree:
        """Decide which entries of a copy are mounted, aiming at no more than ``budget`` mounts."""
        tree = Tree(root, os.path.realpath(answer.copy_path), answer.snapshot, self._job)
        tree.judge(self._projects.project_of(tree))
        choose(tree.top, budget, tree.packages())
        return tree

    def _take_own_trees(self) -> None:
        """Have the whole mounts come from the job's own trees, which no other job can change."""
        for tree, wholes in self._table.wholes_by_tree().items():
            try:
                with self._timed():
                    own_tree = self._own_tree_for(tree, wholes)
            except (OSError, SwarmcacheError) as error:
                points = [mount.point for mount in wholes]
                self._findings.without_tree.setdefault(str(error), []).extend(points)
                self._table.drop(wholes)
                continue

            for mount in wholes:
                mount.copy = own_tree + mount.source.removeprefix(tree.root)

    def _own_tree_for(self, tree: Tree, wholes: list[Mount]) -> bytes:
        """Link a copy, and request it again if another job has changed it since its request."""
        query, answer = self._requests[tree]
        for attempt in range(_LINK_ATTEMPTS_MAX):
            if attempt:
                self._channel.get(replace(query, exact=True))
            own_tree = self._own_trees.add(answer.copy_path)
            if own_tree and tree.is_shown_by(own_tree, [mount.source for mount in wholes]):
                return own_tree
        raise SourceChanged("its copy keeps changing")

    # --- mounting --------------------------------------------------------------------------------

    def mount(self, namespace: Namespace, directories: CopiedDirectories) -> list[Mount]:
        """Make the planned mounts, and return those that have succeeded. Raises OSError."""
        earlier_points = read_points(namespace.directory)
        planned = [mount for mount in self._table.mounts() if mount.point not in earlier_points]
        room = max(0, self._table.limit() - len(earlier_points))
        mounter = Mounter(namespace, earlier_points, self._job.is_written, self._table.packages)
        try:
            with self._timed():
                unordered = self._order_listings(namespace)
                outcome = mounter.mount(planned[:room], self._table.anchors)
        except OSError as error:
            self._warn(f"cannot mount the copies: {error.strerror}; using the originals")
            return []

        points = {mount.point: mount.mode for mount in outcome.mounted}
        points |= {root + b"/": 0 for root in self._table.roots}
        add_points(namespace.directory, points)
        _keep_automounts(points)

        self._report_originals(outcome, beyond_limit=planned[room:])
        notices.report_databases(self._findings.databases)
        notices.report_closed_repositories(self._table.closed_repositories())
        notices.report_unordered(unordered, {mount.point for mount in outcome.mounted})
        self._report_shortages()
        self._report_recent_work()
        self._report_mounts(outcome, directories)
        self._report_bytecode(outcome)
        return outcome.mounted

    def _order_listings(self, namespace: Namespace) -> dict[bytes, str]:
        """Give the whole mounts of data an overlay. Returns the points without one, and why."""
        unordered: dict[bytes, str] = {}
        for tree, wholes in self._table.wholes_by_tree().items():
            data = [mount for mount in wholes if mount.point in self._findings.crowded_data]
            try:
                if data:
                    order_listings(namespace, tree, data)
            except Unordered as error:
                unordered |= {mount.point: str(error) for mount in data}
        return unordered

    def _report_originals(self, outcome: MountResults, beyond_limit: list[Mount]) -> None:
        """Tell the user which paths were not mounted, with one line for each cause."""
        by_cause: dict[str, list[bytes]] = defaultdict(list)
        by_cause |= self._findings.without_tree
        by_cause["changed since it was copied"] = outcome.changed
        by_cause["its copy cannot be mounted as a whole"] = self._findings.unmountable
        by_cause[f"a job has at most {self._table.limit():,} mounts"] = [
            mount.point for mount in beyond_limit
        ]
        for path, number in outcome.failed:
            if number != errno.ENOENT:  # the original is gone
                by_cause[os.strerror(number)].append(path)

        for cause, paths in by_cause.items():
            if paths:
                text = f"--mount: using the original of {listed(sorted(paths))}: {cause}"
                send_problem(text, kind=cause)

        if self._findings.has_noexec_programs:
            self._warn(
                "programs and libraries stay the originals, because the cache's disk is mounted"
                " noexec: name another with --cache-dir"
            )

    def _report_shortages(self) -> None:
        if not self._shortages:
            return

        names = sorted(outermost(self._shortages, self._shortages))
        cached_bytes = sum(self._shortages[name].cached_bytes for name in names)
        size_bytes = sum(self._shortages[name].size_bytes for name in names)
        why = self._channel.requests.shortage_of(size_bytes - cached_bytes, cached_bytes)
        send_problem(
            f"--mount: {listed(names)}: cached {rounded_size(cached_bytes)} of"
            f" {rounded_size(size_bytes)}; the rest does not fit{why}",
            kind="no room",
        )

    def _report_recent_work(self) -> None:
        left_out = self._projects.left_out(self._job.exclusions)
        paths = [os.path.relpath(path, self._working_directory) for path in left_out]
        if paths:
            names = listed(paths, notices.NAMED_MAX)
            send_problem(
                f"--mount: your work of the last {RECENT_DAYS} days stays writable and is not"
                f" cached: {names}; to cache an entry, give it its own --mount",
                kind="recent work",
            )

    def _report_mounts(self, outcome: MountResults, directories: CopiedDirectories) -> None:
        if outcome.mounted:
            send(Mounted())

        for mount in outcome.mounted:
            if mount.point in self._findings.crowded:
                directories.add_closed(mount.point, self._table.pattern_to_open(mount.point))

    def _report_bytecode(self, outcome: MountResults) -> None:
        """Warn if an environment lacks bytecode in a directory that is mounted whole.

        Python cannot write any there. Elsewhere, the first job stores its bytecode.
        """
        wholes = [mount for mount in outcome.mounted if mount.is_whole]
        for prefix in self._sources.environments:
            copies = [mount.copy for mount in wholes if is_within(mount.point, prefix)]
            copies += [
                mount.copy + prefix.removeprefix(mount.point)
                for mount in wholes
                if is_below(prefix, mount.point)
            ]
            if warning := lack_of_bytecode(copies, prefix):
                self._warn(warning)


def _points_so_far(order: Fetch) -> list[bytes]:
    """The mount points of the job's earlier rounds."""
    namespace = find_namespace(order.directories)
    points = read_points(namespace.directory) if namespace else ()
    return [point for point in points if not point.endswith(b"/")]


def _overlaps(directory: bytes, paths: Iterable[bytes]) -> bool:
    return any(overlap(path, directory) for path in paths)


def _may_match_in(root: bytes, glob: bytes) -> bool:
    """Whether a glob may match a path below ``root``. True for any relative glob."""
    start = literal_start(glob)
    return not glob.startswith(b"/") or is_below(start, root) or root.startswith(start)


def _keep_automounts(points: Iterable[bytes]) -> None:
    """Hold the file systems of these paths open, for as long as this process lives.

    autofs unmounts one that no process outside the namespace uses, and the job's mounts with it.
    """
    if not any(mount.fs_type == b"autofs" for mount in read_mountinfo()):
        return

    mounts = current_mounts()
    for file_system in {find_mount(mounts, point.rstrip(b"/")).point for point in points}:
        with suppress(OSError):
            os.set_inheritable(os.open(file_system, O_PATH), True)


def _is_database(path: bytes) -> bool:
    with open(path, "rb") as file:
        return file.read(13) == b"SQLite format"
