"""What must hold when a job's command has ended: no write is lost, and no original is harmed."""

import os
from collections import Counter

from tests.generated_jobs import ways
from tests.generated_jobs.differences import Difference, row_for
from tests.generated_jobs.interpreter import describe, walk
from tests.generated_jobs.jobs import DAEMONS_OF_RUN, SERVER, is_within

MISSING = {"content": "missing", "link": False}


class Ending:
    """Follows the changes of a job, and checks the file server and the saved files against them.

    `run` saves what a job writes through --data and --extract, and with a daemon of its own also
    through `get`. ``unsaved`` counts
    the other writes that are found nowhere but in the cache, by the way and the kind of change.
    ``allowed`` has each lost write that the manual's table allows, with its row.
    """

    def __init__(self, history, worlds):
        self._history, self._home = history, worlds.home
        self._originals = self._entries_on_server()
        self._writes = []
        self.unsaved = Counter()
        self.allowed = []

    def note(self, change, word):
        """Record a change that has just been made in both worlds. It has written ``word``."""
        if not change.in_copy:
            root = self._history.cached if change.action == "twin" else self._history.plain
            self._originals[change.name] = _entry(f"{root}/{change.name}")
        if change.place and change.action in ("write", "append", "replace", "symlink"):
            self._writes.append((change, word))

    def faults(self):
        """Yield the kind and the text of each fault since the last call."""
        found = self._entries_on_server()
        for name in sorted(found.keys() | self._originals.keys()):
            expected, seen = self._originals.get(name, MISSING), found.get(name, MISSING)
            if expected != seen:
                yield "an original is changed", f"{name} is {seen}, not {expected}"

        writes, self._writes = self._writes, []
        saved = {
            f"{directory}{name}": entry
            for directory in self._home.glob("swarmcache-saved-*")
            for name, entry in walk(str(directory)).items()
        }
        lasting = _words(found | saved)
        kept = self._kept_words()
        for change, word in writes:
            mark = os.path.basename(change.name) if change.action == "symlink" else word
            if mark not in kept or mark in lasting:
                continue

            kind = change.place.way.kind
            if self._is_saved(change) or not change.in_copy:
                yield from self._judge_loss(change)
            else:
                self.unsaved[kind] += 1

    def _judge_loss(self, change):
        """Yield the fault of a write that is not saved, unless a row of the table allows that."""
        where = (change.step, change.action, change.place, change.spelled)
        difference = Difference(*where, "saved", True, False)
        if row := row_for(difference, self._history):
            self.allowed.append((row, difference))
            return

        text = f"step {change.step}, {change.action} of {change.spelled}: it is not saved"
        yield f"a lost {change.action} through {change.place.way.kind}", text

    def _is_saved(self, change):
        kind, history = change.place.way.kind, self._history
        if any(each.covers(change.name) for each in history.inputs() if each.way.kind == "env"):
            return False
        if _hides_itself(change, history) or _is_undone_through_link(change, history):
            return False
        if kind in ways.SAVED:
            return True
        if history.job.daemon not in DAEMONS_OF_RUN or kind in (*ways.ENVIRONMENTS, "get-extract"):
            return False

        # `forget` discards a copy with all that was added.
        return not any(step.action == "evict" for step in history.job.steps[change.step :])

    def _kept_words(self):
        """What the plain tree still has of the job's writes."""
        changes = [change for change in self._history.changes if change.action != "twin"]
        return _words({each.name: _entry(f"{self._history.plain}/{each.name}") for each in changes})

    def _entries_on_server(self):
        entries = walk(f"{self._history.cached}/{SERVER}")
        return {SERVER + name: _without_target(entry) for name, entry in entries.items() if name}


def _hides_itself(change, history):
    """Whether an edit outside the inputs has kept the size and mtime, which the manual excepts."""
    how = history.job.steps[change.step].how
    sizes = [int(change.before.split()[0])] if " bytes: " in change.before else []
    has_same_size = "same-size" in how or sizes == [len(f"# new-{change.step}\n")]
    is_in_input = any(
        is_within(change.name, each.way.names[0])
        for each in history.inputs()
        if each.way.kind in ways.SAVED
    )
    return "same-mtime" in how and has_same_size and not is_in_input


def _is_undone_through_link(change, history):
    """Whether the job has replaced its own write, at a name that is linked only in one world."""
    names = {change.spelled, *history.twins(change.name)} - {change.name}
    return any(
        each.step > change.step and each.in_copy and each.spelled in names
        for each in history.changes
    )


def _entry(path):
    return _without_target(describe(path))


def _without_target(entry):
    return entry | {"content": "link"} if entry.get("link") else entry


def _words(entries):
    """The words in the files, and the names of the symbolic links."""
    return {
        word
        for name, entry in entries.items()
        for word in ([os.path.basename(name)] if entry.get("link") else entry["content"].split())
    }
