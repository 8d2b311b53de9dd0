"""Turns ``hf://`` names into paths on the shared file system, and downloads what is missing.

The files of a commit are known from its stored list. Without that list, only a file whose content
was deleted and a missing shard of a checkpoint are noticed.

A user's downloads from one repository run one at a time, so it is no faster to give each rank
another file.

Invariant: a path is returned only if it has every selected file that the commit is known to have,
unless the caller accepts a part. The result then has a warning.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from importlib.util import find_spec

from msgspec import Struct

from swarmcache.engine.client.local_socket import reason_of
from swarmcache.engine.client.threads import POLL_S, check_cancelled
from swarmcache.errors import SourceUnreadable
from swarmcache.inputs.hub import files, tasks
from swarmcache.inputs.hub.coordination import Coordination, Lock, own_directory
from swarmcache.inputs.hub.name import HubName, is_commit
from swarmcache.inputs.hub.repository import Repository, Tree, view_of
from swarmcache.inputs.hub.tasks import Cause, Outcome, Task, run_task
from swarmcache.inputs.hub.variables import OFFLINE_VARIABLES, Variables

# The Hub's answer about a branch is reused for so long. It keeps a loop over many names, or ranks
# that no scheduler has started, within the rate limit.
RECENT_S = 60.0
REPORT_S = 0.5
# A look-up that takes this long to find the Hub unreachable counts for other repositories too, so
# that a command with several names waits once. Quicker failures may concern one repository.
HANGS_AFTER_S = 5.0

_hanging: dict[str, Outcome] = {}  # the latest such look-up of this process, by endpoint

OnDownload = Callable[[int, int], None]  # gets the bytes that are done, and their total


class Resolved(Struct, frozen=True):
    """A name with its commit, and its place on the shared file system.

    ``path``: a file, or a directory that stands for ``name.path``. ``sizes``: the size of each
    selected file by its name in the repository; None if it is unknown.
    """

    name: HubName
    commit: str
    path: str
    sizes: dict[str, int | None]
    warning: str = ""

    def place_of(self, file: str, path: str) -> str:
        """Where a selected file is, given ``self.path`` or a copy of it."""
        below = file.removeprefix(self.name.path).lstrip("/")
        return f"{path}/{below}" if below else path

    def is_whole_at(self, path: str) -> bool:
        return all(_is_whole(self.place_of(f, path), size) for f, size in self.sizes.items())


class Resolver:
    """Resolves names of one revision of one repository together.

    ``end_s``: a deadline on the monotonic clock. ``thorough``: ``stat`` each file, to find blobs
    that were deleted or cut short. Without it the caller must check the copy, which spares the file
    server a ``stat`` per file and rank. ``accepts_part``: files that cannot be downloaded are left
    out, as long as a name has others.
    """

    def __init__(
        self,
        names: Sequence[HubName],
        variables: Variables,
        end_s: float | None = None,
        on_download: OnDownload | None = None,
        *,
        thorough: bool = True,
        accepts_part: bool = False,
    ) -> None:
        self._names, self._first = names, names[0]
        self._variables = variables
        self._end_s = end_s
        self._on_download = on_download
        self._thorough = thorough
        self._accepts_part = accepts_part
        self._repository = Repository(variables.cache, self._first.folder)
        self._writable = self._repository.is_writable()
        self._coordination = Coordination(self._repository, variables, writable=self._writable)
        self._warning = ""
        self._reported_s = 0.0
        self._began_s = time.time()

    def resolve(self) -> list[Resolved | SourceUnreadable]:
        """One result for each name. The errors do not repeat the name."""
        try:
            commit = self._commit()
            tree = self._tree(commit)
        except SourceUnreadable as error:
            return [error] * len(self._names)

        present = self._repository.present(commit)
        known = tree if tree is not None else present | self._repository.shards(commit, present)
        selections = [
            {file: tree[file].size_bytes if tree else None for file in name.select(known)}
            for name in self._names
        ]

        wanted = {file: size for selection in selections for file, size in selection.items()}
        missing, failure = self._missing(commit, wanted, present), None
        if missing and tree is not None and not self._obstacle():
            failure = self._download(commit, tree, missing)
            missing = self._missing(commit, wanted, self._repository.present(commit))

        results: list[Resolved | SourceUnreadable] = []
        listed = tree is not None
        for name, selection in zip(self._names, selections, strict=True):
            lacking = [file for file in selection if file in missing]
            available = {file: size for file, size in selection.items() if file not in missing}
            if not selection:
                results.append(self._nothing_selected(name, listed=listed))
            elif not lacking:
                results.append(self._resolved(name, commit, selection, listed=listed))
            elif available and self._accepts_part:
                cause = failure or self._lacks(name, lacking)
                warning = f"{cause.problem}; using the files that are there"
                results.append(self._resolved(name, commit, available, warning, listed=listed))
            else:
                results.append(failure or self._lacks(name, lacking))

        if not missing and wanted:
            self._publish(commit)
        return results

    def hub_answered(self) -> bool:
        """After ``resolve``: whether the Hub has answered this call, or the first of its job."""
        revision = self._first.revision
        latest = self._coordination.outcome(self._look_up_key(revision))
        if self._obstacle() or self._warning or latest is None or not latest.commit:
            return False
        return not is_commit(revision) or abs(self._began_s - latest.ended_s) <= RECENT_S

    # --- the commit and its files -----------------------------------------------------------------

    def _commit(self) -> str:
        """Choose the commit: the named one, the job's, the Hub's, or offline the cache's."""
        revision = self._first.revision
        if is_commit(revision):
            return revision
        pinned = self._variables.commits.get(self._first.key)
        if commit := pinned or self._coordination.job_commit(revision):
            return commit
        if not self._obstacle():
            commit = self._look_up(revision)
        elif not (commit := self._repository.commit_of(revision)):
            raise self._lacks(self._first)
        return self._coordination.propose(revision, commit)

    def _tree(self, commit: str) -> Tree | None:
        """The list of a commit's files; None if only the snapshot tells which there are."""
        if (tree := self._repository.tree(commit)) is not None:
            return tree
        exists = self._repository.has_snapshot(commit)
        if not self._obstacle() and (not exists or commit == self._first.revision):
            self._look_up(commit)
            tree = self._repository.tree(commit)
        if tree is None and not exists:
            raise self._lacks(self._first)
        return tree

    def _look_up(self, revision: str) -> str:
        """The Hub's commit, or the cache's if the Hub does not tell. Raises SourceUnreadable."""
        key = self._look_up_key(revision)
        cached = self._repository.commit_of(revision)
        usable = bool(cached) and self._repository.has_snapshot(cached)

        former, endpoint = self._coordination.outcome(key), self._variables.first("HF_ENDPOINT")
        known = filter(None, (former, _hanging.get(endpoint)))
        outcome = next((each for each in known if self._still_counts(each, usable=usable)), None)
        if outcome is None:
            end_s, began_s = self._end_s, time.monotonic()
            if usable and end_s is not None:  # leave half of the time for what the cache has
                self._end_s = (time.monotonic() + end_s) / 2
            try:
                outcome = self._once(key, key, former, lambda: self._task(revision, []), 0)
                was_slow = time.monotonic() >= began_s + HANGS_AFTER_S
                if outcome.cause is Cause.UNREACHABLE and was_slow:
                    _hanging[endpoint] = outcome
            except SourceUnreadable:
                outcome = Outcome(time.time(), "", Cause.UNREACHABLE, "no answer in time")
            finally:
                self._end_s = end_s
        if outcome.commit:
            return outcome.commit
        error = tasks.failure(outcome, self._first, self._repository.cache)
        if not usable or outcome.cause is Cause.NO_REVISION:
            raise error
        self._warning = f"{error.problem}; using commit {cached[:7]} from the Hub cache"
        return cached

    def _still_counts(self, outcome: Outcome, *, usable: bool) -> bool:
        """Whether an earlier look-up can be reused. ``usable``: the cache has the revision.

        A failure that would stop the caller is never reused: the user may have fixed its cause.
        """
        if abs(time.time() - outcome.ended_s) > RECENT_S:
            return False
        if outcome.commit:
            return os.path.exists(self._repository.tree_path(outcome.commit))
        return usable and outcome.cause is not Cause.NO_REVISION

    def _missing(self, commit: str, wanted: dict[str, int | None], present: set[str]) -> set[str]:
        snapshot, missing = self._repository.snapshot(commit), wanted.keys() - present
        if self._thorough:
            for file in wanted.keys() & present:
                check_cancelled()
                if not _is_whole(f"{snapshot}/{file}", wanted[file]):
                    missing.add(file)
        return missing

    def _publish(self, commit: str) -> None:
        """Let offline readers find a branch's new commit, now that its files are there.

        Only the latest answer of the Hub counts, so a job that keeps an old commit changes nothing.
        """
        revision = self._first.revision
        if self._writable and self._repository.commit_of(revision) != commit:
            latest = self._coordination.outcome(self._look_up_key(revision))
            if latest and latest.commit == commit and self._is_later_than_ref(latest):
                self._repository.set_commit(revision, commit)

    def _is_later_than_ref(self, outcome: Outcome) -> bool:
        try:
            path = self._repository.ref_path(self._first.revision)
            return outcome.ended_s > os.stat(path).st_mtime  # ``hf download`` writes it too
        except OSError:
            return True

    def _look_up_key(self, revision: str) -> str:
        return f"look-up-{files.digest(revision, self._variables.first('HF_ENDPOINT'))}"

    # --- the Hub ----------------------------------------------------------------------------------

    def _obstacle(self) -> tuple[str, str] | None:
        """Why the Hub is not asked, and a remedy if there is a better one than ``hf download``."""
        if self._variables.offline:
            variable = next(filter(self._variables.first, OFFLINE_VARIABLES))
            return f"{variable} is set", ""
        if not self._writable:
            return "the cache is read-only", "ask its owner, or set HF_HUB_CACHE to one of your own"
        if find_spec("huggingface_hub") is None:
            return "huggingface_hub is not installed", "install swarmcache[hub], or "
        return None

    def _download(self, commit: str, tree: Tree, missing: set[str]) -> SourceUnreadable | None:
        """Download the missing files, or wait for a process that does. Returns any error."""
        wanted: dict[str, int | None] = {file: tree[file].size_bytes for file in missing}

        def task() -> Task | None:  # the former holder of the lock may have wanted the same files
            left = self._missing(commit, wanted, self._repository.present(commit))
            return self._task(commit, sorted(left)) if left else None

        wishes = sorted(set(map(repr, self._names)))
        key = f"download-{files.digest(commit, str(self._thorough), *wishes)}"
        total_bytes = sum({tree[file].blob: tree[file].size_bytes for file in missing}.values())
        try:
            outcome = self._once(
                "download", key, self._coordination.outcome(key), task, total_bytes
            )
        except SourceUnreadable as error:
            return error
        if outcome.cause is None:
            return None
        return tasks.failure(outcome, self._first, self._repository.cache)

    def _task(self, revision: str, wanted: list[str]) -> Task:
        name, cache = self._first, os.fsencode(self._repository.cache)
        return Task(cache, name.folder, name.kind, name.repository, revision, wanted)

    def _once(
        self,
        lock_name: str,
        key: str,
        former: Outcome | None,
        make_task: Callable[[], Task | None],
        total_bytes: int,
    ) -> Outcome:
        """Run a task, unless another process does. Raises SourceUnreadable at the deadline."""
        if former and former.cause and self._began_s < former.ended_s <= time.time():
            return former  # it has failed while this process waited for an earlier task

        def pause(duration_s: float, done_bytes: int) -> None:
            end_s = time.monotonic() + duration_s
            while (left_s := end_s - time.monotonic()) > 0:
                self._tick(done_bytes, total_bytes)
                time.sleep(min(left_s, POLL_S))

        def work(lock: Lock) -> Outcome:
            def tick(done_bytes: int) -> None:
                lock.renew(done_bytes)
                self._tick(done_bytes, total_bytes)

            if (task := make_task()) is None:
                return Outcome(time.time())
            try:
                ended = run_task(task, self._variables.environ, tick)
            except OSError as error:
                return Outcome(time.time(), "", Cause.OTHER, reason_of(error))
            if isinstance(ended, int):
                return Outcome(time.time(), "", Cause.OTHER, f"exit code {ended}")
            return ended

        try:
            return self._coordination.once(lock_name, key, former, work, pause)
        except OSError as error:
            return Outcome(time.time(), "", Cause.CANNOT_WRITE, reason_of(error))

    def _tick(self, done_bytes: int, total_bytes: int) -> None:
        """Check for a cancellation and the deadline, and report the download's progress."""
        check_cancelled()
        now_s = time.monotonic()
        if self._end_s is not None and now_s >= self._end_s:
            problem = "the download from the Hub did not end in time"
            raise SourceUnreadable(problem, remedy="allow a longer timeout")
        if self._on_download and total_bytes and now_s >= self._reported_s + REPORT_S:
            self._reported_s = now_s
            self._on_download(min(done_bytes, total_bytes), total_bytes)

    # --- results ----------------------------------------------------------------------------------

    def _resolved(
        self,
        name: HubName,
        commit: str,
        selection: dict[str, int | None],
        warning: str = "",
        *,
        listed: bool,
    ) -> Resolved:
        """Build the result for a name. ``listed``: the commit's full list of files is known."""
        path = os.path.join(self._repository.snapshot(commit), name.path).rstrip("/")
        warnings = [self._warning, warning]
        if not listed and self._repository.unfinished():
            warnings.append("files may be missing, since a download has not finished")
        if name.has_patterns:
            below = [file.removeprefix(name.path).lstrip("/") for file in selection]
            if view := self._view(path, below):
                path = view
            else:
                warnings.append(
                    "the patterns are ignored, since no directory for links is writable"
                )
        return Resolved(name, commit, path, selection, "; ".join(filter(None, warnings)))

    def _view(self, top: str, names: list[str]) -> str:
        """A directory of links to these files below ``top``; empty if none can be made."""
        for parent in self._view_parents():
            with suppress(OSError):
                return view_of(top, names, parent)
        return ""

    def _view_parents(self) -> Iterator[str]:
        if self._writable:
            yield f"{self._repository.path}/views-{os.geteuid()}"
        yield f"{own_directory(self._repository, self._variables)}/views"

    def _lacks(self, name: HubName, missing: Sequence[str] = ()) -> SourceUnreadable:
        """The error for a name that the Hub cache lacks. ``missing``: the files, if known."""
        problem = f"the Hub cache {self._repository.cache} lacks {tasks.lacking(missing) or 'it'}"
        cause, remedy = self._obstacle() or ("", "")
        if self._writable or not remedy:
            remedy += tasks.download_elsewhere(name)
        if missing:
            remedy += ", or leave files out with ?exclude=GLOB"
        return SourceUnreadable(f"{problem}, and {cause}" if cause else problem, remedy=remedy)

    def _nothing_selected(self, name: HubName, *, listed: bool) -> SourceUnreadable:
        if not listed:
            return self._lacks(name)
        if name.has_patterns:
            return SourceUnreadable("the patterns select no file")
        if not name.path:
            return SourceUnreadable(f"the {name.kind} has no files")
        remedy = "write patterns as ?include=GLOB" if "*" in name.path else ""
        return SourceUnreadable(f"the {name.kind} has no {name.path!r}", remedy=remedy)


def _is_whole(path: str, size_bytes: int | None) -> bool:
    try:
        return size_bytes in (os.stat(path).st_size, None)
    except OSError:
        return False
