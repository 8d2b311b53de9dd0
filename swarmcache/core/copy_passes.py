"""Decides whether ``cp -r`` makes a further pass, and what it reports at the end. Pure logic.

``late_entries.py`` judges each pass. An entry is *owed* if the first pass has left it out, and it
has neither arrived nor been removed since. All paths are real paths at the destination.

Invariant: only the first pass adds to what is owed, so a job that never pauses cannot prolong the
copy or make it fail.
"""

from __future__ import annotations

from collections.abc import Set
from enum import Enum, auto

from swarmcache.core.late_entries import Verdict, is_within, outermost

PASSES_MAX = 4  # the second is the last, unless the job's next save disturbs it too
PAUSES_MAX = 20  # enough to save about 20 GB on a local SSD
PAUSES_MAX_UNOWED = 3  # all of the start has arrived, so the save is probably a later one


class Fate(Enum):
    """What has become of an entry that the job has changed."""

    REMOVED = auto()
    UNFINISHED = auto()
    WAITING = auto()  # for an unfinished entry, or for the successor of a removed one
    AS_LISTED = auto()  # it has arrived, but may be a checkpoint that lacks its later files


class Passes:
    """The passes of one copy. Each calls ``begin``, ``judge`` and ``end``.

    ``from_start``: what the first has listed. ``goes_on``: a further pass is due.
    ``saves``: the entries that should have stopped changing before it.
    """

    def __init__(self) -> None:
        self.from_start: Set[bytes] = frozenset()
        self.goes_on = False
        self.saves: Set[bytes] = frozenset()
        self._count = 0
        self._fates: dict[bytes, Fate] = {}
        self._left_out: Set[bytes] = frozenset()  # by the current pass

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
        self.saves = verdict.saves

        if self._count == 1:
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
        if has_failed:
            self.goes_on = False
        if self._count == 1:
            return

        settled = set(published)
        if not has_failed:  # an existing directory needs no rename
            examined = self.owed | self._with(Fate.AS_LISTED)
            settled |= {path for path in examined if not is_within(path, self._left_out)}
        self._fates = {path: fate for path, fate in self._fates.items() if path not in settled}

    @property
    def pauses_max(self) -> int:
        """How often to wait for ``saves``, for a second each and with the slot idle."""
        return PAUSES_MAX if self.owed else PAUSES_MAX_UNOWED

    def is_worth_a_pass(self, busy: Set[bytes]) -> bool:
        """Whether to make the pass that is due, if these of the ``saves`` have not ended."""
        if self.owed:
            return busy.isdisjoint(self._with(Fate.UNFINISHED))
        return not busy

    def fates(self) -> dict[bytes, Fate]:
        """What to report. A removed directory stands for its content."""
        removed = self._with(Fate.REMOVED)
        paths = (self._fates.keys() - removed).union(outermost(removed))
        return {path: self._fates[path] for path in sorted(paths)}

    def errors(self) -> set[bytes]:
        """The entries that make the copy fail. A marker that only stays behind does not."""
        return self.owed if self._with(Fate.UNFINISHED) else set()

    def _with(self, *fates: Fate) -> set[bytes]:
        return {path for path, fate in self._fates.items() if fate in fates}

    def _set(self, paths: Set[bytes], fate: Fate) -> None:
        self._fates.update(dict.fromkeys(paths, fate))
