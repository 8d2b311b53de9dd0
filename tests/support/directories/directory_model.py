"""What the copies of an ``EditedTree`` may contain: the six invariants of a directory's copy.

The model sees only what a job sees. Names are relative to the source, and ``copy`` is the user's
copy of the source. A name's *floor* is the oldest tick whose state it may still have.
"""

from __future__ import annotations

import os
from collections import defaultdict
from dataclasses import dataclass, field

from tests.support.directories.edited_tree import (
    ABSENT,
    MARK,
    VENV,
    EditedTree,
    Seen,
    is_within,
    join,
)
from tests.support.job_processes import JOB_MARK

INVARIANTS = {
    1: "never backwards",
    2: "never absent or partial",
    3: "exact means exact",
    4: "in use means kept",
    5: "one job cannot spoil the next",
    6: "every stored byte has an owner",
}
ADDED = "added-by-a-job"
LAYER = ".swarmcache-env"


class Violation(BaseException):
    """Not an ``Exception``, which Hypothesis would replay and, after a race, report as flaky."""


def require(condition, invariant, path, what):
    if not condition:
        raise Violation(f"invariant {invariant} ({INVARIANTS[invariant]}): {path!r} {what}")


def is_edited(content):
    return isinstance(content, tuple) and JOB_MARK in content[1] + content[2]


def is_temporary(name):
    """The tree has no hidden names, so these are written aside by swarmcache."""
    return any(part.startswith(".") and part not in (LAYER, ".base") for part in name.split("/"))


def name_in_layer(name):
    """The source of a name in the layer of the environment; None if the layer derives it."""
    if name.startswith("lib/"):
        return join(VENV, name)
    return "base" + name.removeprefix(".base") if name.startswith(".base/lib/") else None


@dataclass
class Use:
    """A path that a job uses. ``files``: for each path that it relies on, the name at the source
    (None if it has none) and the tick that it was from."""

    path: str
    how: str
    end: object
    files: dict[str, tuple[str | None, int]] = field(default_factory=dict)


class Model:
    def __init__(self, source: EditedTree, copy: str):
        self.source = source
        self.copy = copy
        self.floors: dict[str, int] = defaultdict(int)
        self.touched: set[str] = set()  # the real paths that jobs have edited or added

    def _could_be(self, name, seen: Seen, tick):
        was = self.source.at(name, tick)
        if seen.link is None:
            # A link that leads out of the requested directory is copied as its target.
            return seen.content == was.content
        original = seen.link.startswith(str(self.source.path))
        return original or was.link is not None or seen.content == was.content

    def tick_of(self, name, seen: Seen):
        """The oldest tick that explains an entry of the copy. Checks invariant 1."""
        path, floor = join(self.copy, name), self.floors[name]
        for tick in range(floor, self.source.tick + 1):
            if self._could_be(name, seen, tick):
                return tick
        older = [tick for tick in range(floor) if self._could_be(name, seen, tick)]
        require(older, 2, path, f"is {seen}, which the source never was")
        require(not older, 1, path, f"is from the ticks {older}, but {floor} was answered: {seen}")
        return floor

    def _is_ours(self, name):
        return not (ADDED in name or LAYER in name or is_temporary(name))

    def lasting(self, entries: dict[str, Seen]):
        """Check the whole copy between two steps. Returns the paths that must stay readable."""
        paths = []
        for name, seen in entries.items():
            path = join(self.copy, name)
            if self._is_ours(name) and seen != ABSENT and not is_edited(seen.content):
                since = self.tick_of(name, seen)
                if seen.is_file and self.source.lasts(name, since) and not self._is_touched(path):
                    paths.append(path)
        return paths

    def _is_touched(self, path):
        return path in self.touched or os.path.realpath(path) in self.touched

    def check_reads(self, reads, lasting):
        """``reads``: what a reader saw during a step."""
        for path, content in sorted(reads, key=repr):
            name = path[len(self.copy) + 1 :]
            if path in lasting:
                require(isinstance(content, tuple), 2, path, f"could not be opened: {content}")
            if self._is_ours(name) and content not in (None, "directory"):
                whole = content in self.source.contents or is_edited(content)
                require(whole, 2, path, f"was not whole: {content}")

    # --- answers --------------------------------------------------------------------------------

    def check_answer(self, top, path, entries, *, exact, alone):
        """``entries`` are at ``path``, which was printed for the name ``top``.

        ``alone``: no other request can have changed the times of its directories since.
        """
        names = {name[len(top) + 1 :] for name in self.floors if is_within(name, top)}
        for below in sorted(names | entries.keys() | self.source.below(top).keys()):
            name, seen = join(top, below), entries.get(below, ABSENT)
            if ADDED in name or LAYER in name or (is_temporary(name) and not exact):
                continue
            self._check_entry(name, join(path, below), seen, exact=exact)
            if exact and alone:
                self._check_own_time(top, name, join(path, below), seen)
            if path == join(self.copy, top):
                self.floors[name] = self.source.tick if exact else self.tick_of(name, seen)

    def _check_entry(self, name, path, seen, *, exact):
        now = self.source.at(name)
        # A link may lead out of what was asked for, to something that the request does not cover.
        covered = exact or seen.link is None
        require(not (covered and is_edited(seen.content)), 5, path, "has a job's edit")
        invariant = 5 if path in self.touched else 3
        if exact:
            require(seen.content == now.content, invariant, path, f"is {seen}, not {now}")
            require((seen == ABSENT) == (now == ABSENT), invariant, path, f"is {seen}, not {now}")
        if exact and now.is_file:
            same = (seen.mtime_ns, seen.executable) == (now.mtime_ns, now.executable)
            require(same, invariant, path, f"has the time or mode of {seen}, not of {now}")
        elif path in self.touched and seen.link is None:
            ticks = range(self.floors[name], self.source.tick + 1)
            states = {(s.content, s.executable) for s in (self.source.at(name, t) for t in ticks)}
            require((seen.content, seen.executable) in states, 5, path, f"is still {seen}")

    def _check_own_time(self, top, name, path, seen):
        now = self.source.at(name)
        changed = name == VENV or any(os.path.dirname(each) == path for each in self.touched)
        is_link = now.link is not None and seen.link is not None
        if is_link or (now.content == "directory" and not changed):
            same = seen.own_mtime_ns == now.own_mtime_ns
            target = os.path.normpath(join(os.path.dirname(name), now.link or ""))
            if is_link and now.is_file and not is_within(target, top):
                # The copy has the file in place of the link: a large one as a link to its replica.
                same |= seen.own_mtime_ns == now.mtime_ns
            require(same, 3, path, f"has the time {seen.own_mtime_ns}, not {now.own_mtime_ns}")

    def check_layer(self, path, entries, *, exact, with_base):
        """``entries`` are in the layer of the environment, with links followed.

        Unless ``with_base``, it runs the original base Python, and ``.base`` is for older jobs.
        """
        wanted = {join("lib", name) for name in self.source.below(f"{VENV}/lib")}
        wanted |= {join(".base/lib", name) for name in self.source.below("base/lib")}
        for below in sorted(wanted | entries.keys()):
            name = name_in_layer(below) if with_base or not is_within(below, ".base") else None
            if name is not None and exact and self._is_ours(name):
                self._check_entry(name, join(path, below), entries.get(below, ABSENT), exact=True)
        for name in ("bin/tool", "bin/python"):
            seen = entries.get(name, ABSENT)
            usable = seen.is_file and seen.executable and not is_edited(seen.content)
            require(usable, 5 if self.touched else 3, join(path, name), f"is {seen}")

    def check_extraction(self, path, entries):
        for name in sorted(entries.keys() | self.source.packed.keys()):
            seen, packed = entries.get(name, ABSENT), self.source.packed.get(name, ABSENT)
            where = join(path, name)
            if ADDED not in name:
                same = (seen.content, seen.executable) == (packed.content, packed.executable)
                require(same, 5 if where in self.touched else 3, where, f"is {seen}, not {packed}")
                if not any(os.path.dirname(each) == where for each in self.touched):
                    same = seen.mtime_ns == packed.mtime_ns
                    require(same, 3, where, f"has the time {seen.mtime_ns}, not {packed.mtime_ns}")

    # --- use and eviction -----------------------------------------------------------------------

    def begin_use(self, use: Use, entries, name_of):
        """``name_of`` gives the source of an entry, or None for one that never changes."""
        for below, seen in entries.items():
            if seen.is_file and not is_temporary(below):
                name = None if ADDED in below else name_of(below)
                if name is None or not is_edited(seen.content):
                    since = 0 if name is None else self.tick_of(name, seen)
                    use.files[join(use.path, below)] = (name, since)

    def relied_on(self, use: Use):
        """The paths that must be readable now."""
        return [
            path
            for path, (name, since) in use.files.items()
            if (name is None or self.source.lasts(name, since)) and not self._is_touched(path)
        ]

    def check_use(self, use: Use, reads):
        relied_on = set(self.relied_on(use))
        for path, content in sorted(reads, key=repr):
            lost = path in relied_on and not isinstance(content, tuple)
            require(not lost, 4, path, f"was lost by a job that uses {use.path!r} ({use.how})")

    def evicted(self, kept):
        """Nothing can remember how recent an evicted name was. ``kept``: the paths in use."""
        for name in list(self.floors):
            if not any(is_within(join(self.copy, name), path) for path in kept):
                del self.floors[name]


def check_nothing_is_stored(directory, after):
    """No file below a directory has content of the source."""
    for parent, _, names in os.walk(directory):
        for path in (os.path.join(parent, name) for name in names):
            try:
                with open(os.open(path, os.O_RDONLY | os.O_NOFOLLOW), "rb") as file:
                    stored = MARK in file.read(1 << 16)
            except OSError:
                continue  # a link, or a file that the daemon has just removed
            require(not stored, 6, path, f"is still stored after {after}")
