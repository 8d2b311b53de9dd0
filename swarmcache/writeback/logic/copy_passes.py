"""Decides whether ``cp -r`` makes a further pass, and what it reports at the end. Pure logic.

``late_entries.py`` judges each pass. An entry is *owed* if the first pass has left it out, and it
has neither arrived nor been removed since. All paths are real paths at the destination.

Data that the job removes before it is read is no error in itself. But the copy must not succeed
with neither a rotated checkpoint nor its *successor*, since a script may then delete the source.

A further pass copies all changes, and not only what was left out. A checkpoint that ended later
must arrive with the log lines that the job wrote before it.

Invariant: only the first pass adds to what is owed, so a job that never pauses cannot prolong the
copy.
"""

from __future__ import annotations

import math
from collections.abc import Set
from enum import Enum, auto

from swarmcache.values.paths import parent_of
from swarmcache.writeback.logic.late_entries import Verdict, is_within, outermost

PASSES_MAX = 4  # the second is the last, unless the job's next save disturbs it too
PAUSES_MAX = 20  # enough to save about 20 GB on a local SSD
PAUSES_MAX_UNOWED = 3  # all of the start has arrived, so the save is probably a later one


class Fate(Enum):
    """What has become of an entry that the job has changed."""

    REMOVED = auto()
    UNREPLACED = auto()  # removed, and a possible successor has not arrived either
    UNFINISHED = auto()
    WAITING = auto()  # for an unfinished entry, or for the successor of a removed one
    AS_LISTED = auto()  # it has arrived, but may be a save that lacks its later files


class Passes:
    """The passes of one copy. Each calls ``begin``, ``judge`` and ``end``.

    ``from_start``: what the first has listed. ``goes_on``: a further pass is due.
    ``saves``: the entries that should have stopped changing before it.
    """

    def __init__(self) -> None:
        self.from_start: Set[bytes] = frozenset()
        self.goes_on = False
        self.saves: Set[bytes] = frozenset()
        self._saving_runs: Set[bytes] = frozenset()
        self._count = 0
        self._fates: dict[bytes, Fate] = {}
        self._left_out: Set[bytes] = frozenset()  # by the current pass
        self._incomplete: Set[bytes] = frozenset()  # directories that it cannot complete
        self._busy: Set[bytes] = frozenset()  # the saves that had not ended before it
        self._checkpoints_ns: dict[bytes, int] = {}  # the mtimes of that pass's checkpoint files
        self._successor_from_ns: float | None = None  # its oldest mtime, while one is awaited
        self._lacks_successor = False

    @property
    def owed(self) -> set[bytes]:
        return self._with(Fate.UNFINISHED, Fate.WAITING)

    def begin(self, listed: Set[bytes]) -> None:
        """Record the listing of a pass."""
        self._count += 1
        if self._count == 1:
            self.from_start = listed
        self._set(self.owed - listed, Fate.REMOVED)

    def judge(self, verdict: Verdict) -> None:
        """Record what a pass leaves out, before it publishes the rest."""
        self._left_out = verdict.left_out
        self._incomplete = verdict.incomplete | self._busy
        self.saves = verdict.saves
        self._saving_runs = verdict.saving_runs
        self._checkpoints_ns = {
            path: file.mtime_ns for path, file in verdict.data.items() if file.suggests_checkpoint
        }

        if self._count == 1:
            self._successor_from_ns = _oldest_lost_ns(verdict)
            self._set(verdict.saves, Fate.AS_LISTED)
            self._set(verdict.waiting, Fate.WAITING)
            self._set(verdict.unfinished, Fate.UNFINISHED)
            self._set(verdict.removed, Fate.REMOVED)  # it may have a new name, or a successor
            self.goes_on = bool(self._fates)
        else:
            is_owing = any(is_within(path, self._left_out) for path in self.owed)
            self.goes_on = is_owing and self._count < PASSES_MAX
            removed = {path for path in self.owed if is_within(path, verdict.removed)}
            self._set(removed, Fate.REMOVED)

    def end(self, published: Set[bytes], *, has_failed: bool) -> None:
        """Record the entries that a pass has published. After a failure, none follows."""
        self._look_for_successor(published, has_failed=has_failed)
        if has_failed:
            self.goes_on = False
        if self._count == 1:
            return

        settled = set(published)
        if not has_failed:  # an existing directory needs no rename
            examined = self.owed | (self._with(Fate.AS_LISTED) - self._incomplete)
            settled |= {path for path in examined if not is_within(path, self._left_out)}
        self._fates = {path: fate for path, fate in self._fates.items() if path not in settled}
        self._set(self.saves & self._incomplete & published, Fate.AS_LISTED)

    def _look_for_successor(self, published: Set[bytes], *, has_failed: bool) -> None:
        from_ns = self._successor_from_ns
        if from_ns is None:
            return

        newer = {path for path, mtime_ns in self._checkpoints_ns.items() if mtime_ns >= from_ns}
        if newer.isdisjoint(published):
            self._lacks_successor = has_failed or bool(newer)
        else:
            self._lacks_successor = False
            self._successor_from_ns = None

    def pauses_max(self, grown: Set[bytes]) -> int:
        """How often to wait for ``saves``, for a second each and with the slot idle.

        ``grown``: the binary files that have grown during these pauses.
        """
        is_run_saving = not self._saving_runs.isdisjoint(map(parent_of, grown))
        return PAUSES_MAX if self.owed or is_run_saving else PAUSES_MAX_UNOWED

    def end_wait(self, busy: Set[bytes]) -> bool:
        """Record which ``saves`` have not ended, and return whether to make the next pass."""
        self._busy = busy
        if self.owed:
            return busy.isdisjoint(self._with(Fate.UNFINISHED))

        has_any_ended = bool(self.saves - busy)
        return has_any_ended or not busy

    def fates(self) -> dict[bytes, Fate]:
        """What to report. A removed directory stands for its content."""
        removed = self._with(Fate.REMOVED)
        fates = {path: fate for path, fate in self._fates.items() if path not in removed}
        for path in outermost(removed):
            fates[path] = Fate.UNREPLACED if self._lacks_successor else Fate.REMOVED
        return dict(sorted(fates.items()))

    def errors(self) -> set[bytes]:
        """The entries that make the copy fail. A marker that only stays behind does not."""
        owed = self.owed if self._with(Fate.UNFINISHED) else set()
        unreplaced = self._with(Fate.REMOVED) if self._lacks_successor else set()
        return owed | unreplaced

    def _with(self, *fates: Fate) -> set[bytes]:
        return {path for path, fate in self._fates.items() if fate in fates}

    def _set(self, paths: Set[bytes], fate: Fate) -> None:
        self._fates.update(dict.fromkeys(paths, fate))


def _oldest_lost_ns(verdict: Verdict) -> float | None:
    """The mtime of the oldest finished data that is left out as removed; None if there is none.

    If only a save in progress was removed, any checkpoint makes up for it.
    """
    lost = [file for path, file in verdict.data.items() if is_within(path, verdict.removed)]
    if not lost:
        return None
    return min((file.mtime_ns for file in lost if not file.is_fresh), default=-math.inf)
