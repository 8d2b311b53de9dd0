"""Replaces the outdated siblings of a new copy together, or not at all.

A running job has got a model's ``graph``, ``weights`` and ``vocabulary``. All three change, and
another job requests ``graph``. The new versions are first fetched, and replace the old copies only
once all have arrived. So if ``weights`` does not fit, the running job keeps three old files.

If the cache lacks the room for both versions, new ones take the room of their old copies. The job
cannot keep all old files then, so the renewal goes on as far as it can.

Only the sidecar files of a copy that is in place already do not wait for the others. Such a file is
removed if its renewal fails, or a job would read a file with the index of another version.
"""

from __future__ import annotations

import math
import os
from collections.abc import Callable, Container, Iterable, Set
from contextlib import suppress
from itertools import compress
from typing import NamedTuple

from swarmcache.engine.client.answers import Answer, NewCopy
from swarmcache.engine.client.call_hold import CallHold
from swarmcache.engine.client.files.exchanges import Exchanges
from swarmcache.engine.client.files.reports import Differing, Reports
from swarmcache.engine.client.threads import side_by_side, time_left_s
from swarmcache.system.files.copy_times import made_ns
from swarmcache.values.paths import parent_of, with_ancestors

# So many small files are requested as one selection, which costs about as much as a dozen of them.
SELECTED_MIN = 32

# Caches files as a selection, and returns the answers for those that it has.
Select = Callable[[list[bytes]], Iterable[Answer]]


class Failure(NamedTuple):
    """Why outdated copies stay: the ``answer`` for one.

    ``since_ns``: when the oldest was made, or 0 if ctimes do not tell what has changed since.
    """

    answer: Answer
    since_ns: int

    def affects(self, copy: Answer) -> bool:
        """Whether a copy beside them may not fit them, because its original has changed since."""
        return copy.replaced or copy.changed_ns >= self.since_ns


class Renewal:
    """One attempt to renew the ``outdated`` copies beside a ``new`` one.

    ``sidecars``: the paths of those that are named like it. After ``run``, ``renewed`` has the
    paths that show their present versions, and ``failure`` says why others stay outdated.
    """

    def __init__(
        self,
        reports: Reports,
        select: Select,
        new: NewCopy,
        outdated: Differing,
        sidecars: Set[bytes],
    ) -> None:
        self._reports = reports
        self._select = select
        self._new = new
        self._outdated = outdated
        self._sidecars = sidecars
        self._hold = CallHold(reports.connections)  # keeps what has arrived until it is linked
        self.renewed: set[bytes] = set()
        self.failure: Failure | None = None

    def run(self) -> None:
        """Raises OSError, SwarmcacheError."""
        urgent = set() if self._new.deferred else self._sidecars
        together = [path for path in self._outdated if path not in urgent]
        try:
            self._replace(sorted(urgent))
            if self._new.deferred or len(together) > 1:
                self._replace_all_or_none(together)
            else:
                self._replace(together)
        finally:
            self._hold.end()

    def _replace_all_or_none(self, paths: list[bytes]) -> None:
        """The selection comes after the single files, since it replaces its copies at once."""
        packed = dict.fromkeys(filter(_is_packed, paths))
        selected = list(packed) if len(packed) >= SELECTED_MIN else []
        single = [path for path in paths if not (selected and path in packed)]

        failure = self._fetch(single)
        if failure is None:
            left_out = self._replace_as_selection(selected)
            failure = self._fetch(left_out)
            single += left_out

        if failure is None:
            self._replace([path for path in single if path not in self.renewed])
        else:
            self._leave([path for path in paths if path not in self.renewed], failure)

    def _fetch(self, paths: list[bytes]) -> Answer | None:
        """Cache the new versions, but leave the old copies in place.

        Returns the failure for one that a job may read. An original that is gone is no failure.
        Nor is anything once an old copy is lost: what has arrived is then linked, which frees room.
        """
        if not paths:
            return None
        self._note(paths)  # the daemon defers only for noted copies

        sources = self._sources(paths)
        links = _links_among(sources)
        targets = dict(zip(links, side_by_side(os.path.realpath, links), strict=True))
        real_paths = [targets.get(source, source) for source in sources]
        held = [self._new.real_path] if self._new.deferred else []
        answers = self._get([*held, *real_paths], defers=True)[len(held) :]

        outcomes = dict(zip(paths, answers, strict=True))
        failed = {path: it for path, it in outcomes.items() if it.usable and not it.cached}
        if failed and any(map(_has_lost_old_copy, paths, answers)):
            self._link([path for path, answer in outcomes.items() if answer.cached])
            return None

        sidecars = self._among(failed.keys() & self._sidecars)
        removed = sidecars.keys() - self._reports.send(sidecars, "remove_unwanted").keys()
        return next((answer for path, answer in failed.items() if path not in removed), None)

    def _replace_as_selection(self, paths: list[bytes]) -> list[bytes]:
        """Renew small files in one request, in which they travel in packs. Returns the rest."""
        if paths:
            answers = self._noting_indexes(self._select(self._sources(paths)))
            self.renewed |= {answer.copy_path for answer in answers}.intersection(paths)
        return [path for path in paths if path not in self.renewed]

    def _noting_indexes(self, renewed: Iterable[Answer]) -> list[Answer]:
        """Let the new copy name the indexes of jobs that have gone for these answers."""
        answers = list(renewed)
        self._new.removed_indexes += tuple(name for it in answers for name in it.removed_indexes)
        return answers

    def _replace(self, paths: list[bytes]) -> None:
        """Renew each copy by itself. If that fails, it is removed or stays outdated."""
        failed = self._link(paths)
        obsolete = self._among(path for path, it in failed.items() if self._must_go(path, it))
        removed = obsolete.keys() - self._reports.send(obsolete, "remove").keys()
        self._link([path for path in removed if failed[path].cached])  # an alias

        for path in failed.keys() - removed:
            self._leave([path], failed[path])

    def _must_go(self, path: bytes, failure: Answer) -> bool:
        """Whether to remove an outdated copy that a job may read, after its update has failed."""
        is_gone_or_elsewhere = failure.cached or not failure.usable
        return is_gone_or_elsewhere or path in self._sidecars

    def _link(self, paths: list[bytes]) -> dict[bytes, Answer]:
        """Request these again. Returns the answers that have another path, such as the original."""
        if not paths:
            return {}
        sources = self._sources(paths)
        answers = zip(paths, self._get(sources, set(_links_among(sources))), strict=True)
        failed = {path: answer for path, answer in answers if os.fsencode(answer) != path}
        self.renewed.update(path for path in paths if path not in failed)
        return failed

    def _leave(self, paths: list[bytes], answer: Answer) -> None:
        """Note the copies that stay outdated, and the ``answer`` that says why."""
        times_ns = self._note(paths)
        if self.failure is not None:
            times_ns.append(self.failure.since_ns)
        if times_ns:
            self.failure = Failure(answer, min(times_ns))

    def _note(self, paths: list[bytes]) -> list[int]:
        """Note outdated copies. Returns a ``Failure.since_ns`` for each that is still there."""
        made = {path: _made_ns(path) for path in paths}
        dated = self._dated_among(made)
        noted_dated = self._reports.send(self._among(dated), "note")
        noted_undated = self._reports.send(self._among(made.keys() - dated), "note_for_all")
        return [made[path] for path in noted_dated] + [0] * len(noted_undated)

    def _dated_among(self, made: dict[bytes, int]) -> set[bytes]:
        """The copies beside which a file's ctime tells whether it has changed since they were made.

        That fails after ``mv model.new model``, which changes no file's ctime, and with a file
        server whose clock is behind. An outdated copy then seems later than its new original.
        """
        sources = self._sources(list(made))
        changes_ns = side_by_side(_changed_ns, sources)
        moves_ns = {parent: _moved_ns(parent) for parent in set(map(parent_of, sources))}
        return {
            path
            for path, source, changed_ns in zip(made, sources, changes_ns, strict=True)
            if moves_ns[parent_of(source)] < made[path] <= changed_ns
        }

    def _get(
        self, sources: list[bytes], links: Container[bytes] = (), *, defers: bool = False
    ) -> list[Answer]:
        """Request files as parts of their directories. The ``links`` among them get aliases."""
        roots = {path: os.path.dirname(path) for path in sources if path not in links}
        connections, left_s = self._reports.connections, time_left_s(self._reports.end_s)
        arguments = (connections, sources, left_s, None, roots)
        return self._noting_indexes(Exchanges(*arguments, hold=self._hold, defers=defers).run())

    def _among(self, paths: Iterable[bytes]) -> Differing:
        return {path: self._outdated[path] for path in paths}

    def _sources(self, paths: list[bytes]) -> list[bytes]:
        return [self._outdated[path][1] for path in paths]


def _links_among(sources: list[bytes]) -> list[bytes]:
    return list(compress(sources, side_by_side(os.path.islink, sources)))


def _has_lost_old_copy(path: bytes, answer: Answer) -> bool:
    """Whether a request that was to leave the copy at a path has replaced or evicted it."""
    is_replaced = answer.copy_path == path and not answer.deferred
    return is_replaced or not os.path.lexists(path)


def _changed_ns(source: bytes) -> float:
    """The ctime of an original. One that is gone has changed later than any copy was made."""
    with suppress(OSError):
        return os.stat(source).st_ctime_ns
    return math.inf


def _moved_ns(directory: bytes) -> int:
    """When a directory, or one above it, may last have been renamed; 0 if none shows that.

    A rename sets only its ctime, whereas a change of its entries sets the mtime too.
    """
    moved_ns = 0
    for path in with_ancestors(directory):
        with suppress(OSError):
            status = os.stat(path)
            if status.st_ctime_ns != status.st_mtime_ns:
                moved_ns = max(moved_ns, status.st_ctime_ns)
    return moved_ns


def _is_packed(copy: bytes) -> bool:
    """Whether a copy is a small file of a directory or selection. Others are links to replicas."""
    with suppress(FileNotFoundError):
        return not os.path.islink(copy) and os.lstat(copy).st_nlink == 1
    return False


def _made_ns(copy: bytes) -> int:
    """When a copy was made; 0 if it has just gone. Raises OSError."""
    directory, name = os.path.split(copy)
    with suppress(FileNotFoundError):
        fd = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            return made_ns(fd, name)
        finally:
            os.close(fd)
    return 0
