"""Runs a job in both worlds, step by step, and compares the outcomes."""

import os
from collections import Counter
from dataclasses import dataclass, field, replace

from tests.generated_jobs import ways
from tests.generated_jobs.differences import Difference, row_for
from tests.generated_jobs.ending import Ending
from tests.generated_jobs.history import Change, History
from tests.generated_jobs.interpreter import content_of, identity
from tests.generated_jobs.jobs import (
    DAEMONS_OF_ROOT,
    SERVER,
    UNPACKED,
    Step,
    Way,
    is_within,
    parent_of,
)
from tests.generated_jobs.node import Ended
from tests.generated_jobs.worlds import Place, Worlds

LOOKS = ("read", "stat", "resolve", "walk", "python", "copy", "cp")
RIGHTS = ("mode", "group")
COMMAND_FAILS = "a command fails"
# A venv works if its Python takes it for its prefix, and finds the package there.
PYTHON_CODE = "import sys, package; print(sys.prefix != sys.base_prefix)"


@dataclass(frozen=True)
class Fault:
    """A broken invariant. Faults of one ``kind`` are probably the same fault."""

    kind: str
    text: str
    step: int
    said: str = ""  # what swarmcache has printed on stderr


@dataclass
class Result:
    """A job ends at its first ``fault``.

    ``allowed`` has each difference with its row. ``done``: the steps that ran in both worlds.
    ``originals``: the places that are the original path. ``unsaved``: see ``Ending``.
    ``copies``, ``fallbacks``: how many places lead to a copy, also by a mount, and how many do not.
    """

    fault: Fault | None = None
    allowed: list = field(default_factory=list)
    done: set = field(default_factory=set)
    originals: set = field(default_factory=set)
    unsaved: Counter = field(default_factory=Counter)
    copies: int = 0
    fallbacks: int = 0


class Faulty(Exception):
    """Ends a job. The arguments are the kind and the text of a ``Fault``."""


def compare(node, job):
    with Worlds(node, job) as worlds:
        worlds.set_up()
        return Comparison(job, worlds).run()


class Comparison:
    """One run of a job. It skips a step whose place is gone, so any part of a job is a job."""

    def __init__(self, job, worlds):
        self._job, self._worlds = job, worlds
        self._history = History(job, worlds)
        self._ending = Ending(self._history, worlds)
        self._server = Place(Way(SERVER, SERVER, ()), SERVER, f"{worlds.typed}/{SERVER}", False, 0)
        self._real_server = f"{worlds.cached}/{SERVER}"
        self._places = {}
        self._number = 0
        self._result = Result()

    def run(self):
        try:
            for self._number, step in enumerate(self._job.steps):  # noqa: B020
                if self._carry_out(step):
                    self._result.done.add(self._number)
            self._number += 1
            self._end_command()
        except Faulty as faulty:
            self._result.fault = Fault(*faulty.args, self._number, self._worlds.said)
        except Ended as ended:
            self._result.fault = Fault(COMMAND_FAILS, str(ended), self._number, self._worlds.said)

        self._result.originals = self._history.originals
        self._result.allowed += self._ending.allowed
        self._result.unsaved = self._ending.unsaved
        return self._result

    def _carry_out(self, step):
        """Return whether the step has run in both worlds."""
        if step.action == "start":
            self._start(self._possible(step.ways))
        elif step.action.startswith("source-"):
            return self._change(step, step.action.removeprefix("source-"), None)
        elif self._worlds.command is None:
            return False
        elif step.action in ("request", "other-job"):
            self._request(self._possible(step.ways), step.action == "request")
        elif step.action in ("evict", "restart"):
            self._disturb_daemon(step.action)
        elif step.place not in self._places:
            return False
        elif step.action == "copy-back":
            self._copy_back(step, self._places[step.place])
        elif step.action in LOOKS:
            try:
                self._look(step, self._places[step.place])
            except Faulty:
                self._end_command()  # An expected failure must not hide a lost write.
                raise
        else:
            return self._change(step, step.action, self._places[step.place])
        return True

    # --- ways in ----------------------------------------------------------------------------------

    def _possible(self, requested):
        """The ways whose originals no earlier step has removed, and that this host can use."""
        root = self._worlds.cached
        if self._job.is_outside:
            requested = [way for way in requested if way.kind in ways.DATA]
        return [
            way
            for way in requested
            if all((root / name).exists() for name in ways.requested_names(way))
        ]

    def _start(self, inputs):
        self._end_command()
        self._history.started = self._number
        self._worlds.start_command(inputs)
        self._worlds.command.call("variable", "HOME")  # The copies are ready when it answers.

        self._places = {SERVER: self._server}
        for way in map(self._as_judged, inputs):
            self._history.add_request(self._number, way, by_this_job=True)
            self._add(self._worlds.place_of_input(way, self._number))

        if self._job.has_exclude and (error := self._worlds.add_to_recent_work()):
            raise Faulty("recent work is mounted", f"a write to the project's log gets {error}")

    def _as_judged(self, way):
        """--no-wait must make no difference to --data."""
        if way.kind != "no-wait":
            return way
        is_directory = (self._worlds.cached / way.names[0]).is_dir()
        return replace(way, kind="data-directory" if is_directory else "data-file")

    def _end_command(self):
        if self._worlds.command is not None:
            self._worlds.end_command()
        for kind, text in self._ending.faults():
            raise Faulty(kind, text)

    def _request(self, requested, by_this_job):
        for way in requested:
            # Under --mount, a client trusts root's daemon only at the machine's default socket.
            if by_this_job and self._job.daemon in DAEMONS_OF_ROOT and self._history.mounts():
                continue

            self._history.add_request(self._number, way, by_this_job)
            if not by_this_job:
                self._worlds.run_other_job(way)
                continue

            given = [each for each in self._places.values() if each.name == way.names[0]]
            given = [each for each in given if each.way.kind not in ways.ENVIRONMENTS]
            copy = given[-1] if given and way.kind == "get-copy" else None
            since = copy.since if copy else self._number
            self._add(self._worlds.request(way, since, self._worlds.command, copy and copy.path))

    def _add(self, place):
        self._places[place.way.place] = place
        if place.way.kind in ways.DATA and self._shows_original(place):
            self._add_original_of_data(place)
            return

        is_original = self._is_original(place.path)
        if is_original and place.way.kind not in ways.MOUNTS:
            self._history.originals.add(place.way.place)

        if not is_original or self._has_mounts(place.path):
            self._result.copies += 1
        elif not self._history.requests[-1].is_late:  # Its copy may still come.
            self._result.fallbacks += 1

    def _add_original_of_data(self, place):
        """It must be read-only. That is swarmcache's work too, so it counts like a copy."""
        if self._worlds.command.call("command", ["test", "-w", place.path])[0] == 0:
            raise Faulty("--data gives the writable original", f"{place.way} is {place.path}")
        self._history.mounted_originals.add(place.way.place)
        self._result.copies += 1

    def _shows_original(self, place):
        """The original is examined outside the job, where no mount shows a copy in its place."""
        original = identity(self._server.path_of(place.name))
        return bool(original) and self._worlds.command.call("identity", place.path) == original

    def _has_mounts(self, path):
        points = self._worlds.command.call("mount_points")
        points = [point for point in points if is_within(point, self._real_server)]
        path = path.replace(self._server.path, self._real_server)
        return any(is_within(point, path) or is_within(path, point) for point in points)

    def _is_original(self, path):
        return is_within(self._worlds.command.call("real_path", path), self._real_server)

    def _disturb_daemon(self, action):
        if self._worlds.daemon is None:
            return
        if action == "restart":
            self._worlds.daemon.restart()
            return

        # The interpreter keeps no file open, so only the inputs of `run` count as in use.
        self._worlds.administer("forget", "--unused-for=0", self._server.path)
        for name, place in list(self._places.items()):
            if place.way.kind in (*ways.COMMANDS, "prefetch"):
                del self._places[name]

    # --- looking ----------------------------------------------------------------------------------

    def _look(self, step, place):
        plain = f"{self._worlds.plain}/{step.name}", f"{self._worlds.plain}/{place.directory}"
        cached = place.path_of(step.name), place.path_of(place.directory)
        expected = self._outcome(step, self._worlds.model, self._worlds.plain, *plain)
        seen = self._outcome(step, self._worlds.command, self._worlds.typed, *cached)
        self._judge(step, place, expected, seen)

    def _copy_back(self, step, place):
        """The originals must then have the modes and groups of the plain tree."""
        originals, outsider = f"{self._worlds.cached}/{step.name}", self._worlds.outsider
        names = outsider.call("copy_back", place.path_of(step.name), originals)

        expected = self._worlds.model.call("walk_with_rights", f"{self._worlds.plain}/{step.name}")
        seen = outsider.call("walk_with_rights", originals)
        for name in names:
            if expected.get(name, {}).get("content") == seen[name]["content"]:
                rights = {aspect: expected[name][aspect] for aspect in RIGHTS}
                self._judge(
                    step, place, {name: rights}, {name: {it: seen[name][it] for it in RIGHTS}}
                )

    def _outcome(self, step, process, root, path, directory):
        """The aspects of each entry, by its path below the step's name."""
        match step.action:
            case "read":
                return {"": process.call("read", path)}
            case "stat":
                return {"": process.call("status", path)}
            case "resolve":
                return {"": process.call("resolve", path, directory)}
            case "walk":
                return process.call("walk_with_rights", path)
            case "python":
                words = ["env", f"{path}/bin/python", "-IBc", PYTHON_CODE]
                return {"": {"python": process.call("command", words)[:2]}}

        # Only a file that exists is copied out, so the content tells which one it was.
        found = process.call("read", path)
        if " bytes: " not in found["content"]:
            return {"": found}
        result = f"{root}/result-{self._number}"
        uses_swarmcache = step.action == "cp" and root == self._worlds.typed
        kept = "mode,timestamps" if step.action == "cp" else "timestamps"  # as swarmcache's does
        program = ["swarmcache", "cp"] if uses_swarmcache else ["cp", f"--preserve={kept}"]
        code, _, _ = process.call("command", [*program, path, result])
        return {"": process.call("status", result) | {"exit code": code}}

    def _judge(self, step, place, expected, seen):
        """Look up each difference in the table.

        Below an entry that differs in more than its rights, nothing counts.
        """
        missing = {"content": "missing"}
        differing = []
        for entry in sorted(expected.keys() | seen.keys()):
            plain, cached = expected.get(entry, missing), seen.get(entry, missing)
            if plain == cached or any(is_within(entry, each) for each in differing):
                continue

            same = plain.get("content") == cached.get("content")
            aspects = (
                [each for each in plain if plain[each] != cached.get(each)] if same else ["content"]
            )
            if not set(aspects) <= set(RIGHTS):
                differing.append(entry)
            for aspect in aspects:
                where = (self._number, step.action, place, step.name + entry, aspect)
                self._allow(Difference(*where, plain[aspect], cached.get(aspect)))

    def _allow(self, difference):
        row = row_for(difference, self._history)
        if row is None:
            what = difference.seen if difference.aspect == "error" else difference.aspect
            if difference.seen in ("missing", "dangling"):
                what = "a missing entry"
            raise Faulty(f"{what} through {difference.place.way.kind}", str(difference))
        self._result.allowed.append((row, difference))

    # --- changing ---------------------------------------------------------------------------------

    def _change(self, step, action, place):
        """``place`` is None for a change that someone else makes."""
        process = self._worlds.command if place else self._worlds.outsider
        path = (place or self._server).path_of(step.name)
        if not self._can_change(step, action, place, process):
            return False

        word = f"new-{self._number}"
        # The scan of --no-wait could see a truncated original, which is no state of the model.
        is_racing = action == "write" and ways.has_late_copies(self._job)
        how = ("never-empty",) if is_racing else step.how
        error, real = process.call("change", action, path, word, how)
        where = (self._number, action, place or self._server, step.name, "error")
        if error and row_for(refusal := Difference(*where, None, error), self._history):
            self._allow(refusal)
            return False

        in_copy = not is_within(real, self._real_server)
        changes = [
            Change(self._number, kind, name, step.name, *self._state(name), place, in_copy)
            for kind, name in self._changed_names(step, action)
        ]
        plain_path = f"{self._worlds.plain}/{step.name}"
        plain_error, _ = self._worlds.model.call("change", action, plain_path, word, step.how)
        if error != plain_error:
            self._allow(Difference(*where, plain_error, error))

        for change in changes if error is None else ():
            self._history.changes.append(change)
            self._ending.note(change, word)
        return True

    def _can_change(self, step, action, place, process):
        """Whether a change starts from the same state in both worlds, as far as it matters."""
        if action in ("write", "append") and not self._can_write_in_place(step.name):
            return False

        root, route = self._history.plain, self._history.route
        is_unpacked = is_within(step.name, UNPACKED)
        if not is_unpacked and route(step.name, root) != route(step.name, self._history.cached):
            return False

        for name in (parent_of(step.name), step.name):
            expected = {"content": self._plain_content(name)}
            seen = process.call("read", (place or self._server).path_of(name))
            if place:
                probe = Step("read", step.place, name)
                self._judge(probe, place, {"": expected}, {"": seen})

            are_files = all(" bytes: " in each["content"] for each in (expected, seen))
            is_direct = len(route(name, root)) == 1 and "same-size" not in step.how
            if expected != seen and not (
                are_files and is_direct and action in ("write", "replace")
            ):
                return False
        return True

    def _can_write_in_place(self, name):
        """Not to a read-only file, nor if a change to a copy has parted its hard links."""
        plain, cached = self._worlds.plain / name, self._worlds.cached / name
        if not plain.is_file():
            return True
        has_same_links = not cached.is_file() or plain.stat().st_nlink == cached.stat().st_nlink
        files = [path for path in (plain, cached) if path.is_file()]
        is_edited = any(change.in_copy for change in self._history.changes_of(name))
        modes = [path.stat().st_mode for path in (files if is_edited else [plain])]
        return has_same_links and all(mode & 0o200 for mode in modes)

    def _state(self, name):
        return self._plain_content(name), self._history.route(name, self._history.plain)[-1]

    def _plain_content(self, name):
        return content_of(f"{self._worlds.plain}/{name}")

    def _changed_names(self, step, action):
        """The entries of the plain tree that a step changes, each with the kind of change."""
        if action in ("write", "append"):
            real = self._history.route(step.name, self._history.plain)[-1]
            return [(action, real), *(("twin", twin) for twin in self._history.twins(real))]

        directory = self._history.route(parent_of(step.name), self._history.plain)[-1]
        names = [os.path.basename(step.name), *(step.how if action == "move" else ())]
        return [(action, f"{directory}/{name}") for name in names]
