"""Runs a staging job in both worlds, and checks the originals after each step.

| action              | meaning                                                                   |
| ------------------- | ------------------------------------------------------------------------- |
| start, request      | As in other jobs                                                          |
| source-append, ...  | Someone else changes the original ``name``                                |
| copy-out            | ``swarmcache cp`` copies ``name`` from ``place`` into the directory `own` |
| link                | Link ``name`` from ``place`` into the directory `work`                    |
| stage-in            | ``cp -a`` copies the mounted directory ``name`` to `staged`               |
| write, append,      | Change ``name``, which is below one of these three directories            |
| replace, remove     |                                                                           |
| copy-back           | ``swarmcache cp`` copies to ``name``; ``how`` has its options and source  |
| mirror              | Make the mounted directory ``name`` equal to `staged`, with deletion      |
| empty-scratch       | Remove the cache, as ``rm -rf "$TMPDIR"/*`` does                          |
| remove-copy         | ``rm -rf`` the path of ``place``. The plain job has no copy to remove     |
"""

import os

from testbed.box import wait_until
from tests.generated_jobs import ways
from tests.generated_jobs.comparison import COMMAND_FAILS, Fault, Faulty, Result
from tests.generated_jobs.jobs import SERVER, is_within
from tests.generated_jobs.node import PATIENCE_S, Ended
from tests.generated_jobs.staging.originals import Originals
from tests.generated_jobs.worlds import Worlds

# The job's own directories, beside the file server of each world.
OWN, WORK, STAGED = "own", "work", "staged"
# The variant of stage-in that empties the scratch directory just before it copies.
JUST_EMPTIED = "just-emptied"
# The exit codes with which `swarmcache cp` has copied all files, or has refused some.
CODES_OF_CP = (0, 4)


def compare(node, job):
    with Worlds(node, job) as worlds:
        worlds.set_up()
        return Comparison(job, worlds).run()


class Comparison:
    """One run of a job. It skips a step that lacks what it needs, so any part of a job is a job."""

    def __init__(self, job, worlds):
        self._job, self._worlds = job, worlds
        self._originals = Originals(worlds.plain, worlds.cached)
        self._server = f"{worlds.cached}/{SERVER}"
        self._places = {}
        self._linked = []  # the names to which `work` has links
        self._staged = None  # the name of the directory of which `staged` is a copy
        self._number = 0
        self._was_refused = False  # whether a `swarmcache cp` of the command has refused a file
        self._result = Result()

    def run(self):
        for name in (OWN, WORK):
            for process, root in self._both(self._worlds.outsider):
                process.call("change", "mkdir", f"{root}/{name}", "", [])

        try:
            for self._number, step in enumerate(self._job.steps):  # noqa: B020
                if self._carry_out(step):
                    self._result.done.add(self._number)
                self._check(" ".join([step.action, *step.how]))

            self._number += 1
            if self._worlds.command is not None:
                self._worlds.end_command(may_have_saved=self._was_refused)
            self._check("the end of the job")
        except Faulty as faulty:
            self._result.fault = Fault(*faulty.args, self._number, self._worlds.said)
        except Ended as ended:
            self._result.fault = Fault(COMMAND_FAILS, str(ended), self._number, self._worlds.said)
        return self._result

    def _check(self, cause):
        if losses := self._originals.losses():
            text = f"step {self._number}: {losses[0]} (lost entries: {len(losses)})"
            raise Faulty(f"an original is lost by {cause}", text)

    def _both(self, process=None):
        """The interpreter and the root of each world, the plain one first."""
        worlds = self._worlds
        return (worlds.model, worlds.plain), (process or worlds.command, worlds.typed)

    def _carry_out(self, step):
        """Return whether the step has run."""
        if step.action == "start":
            return self._start(step)
        if self._worlds.command is None:
            return False
        if step.place and step.place not in self._places:
            return False
        if step.action.startswith("source-"):
            return self._change_source(step)

        actions = {
            "request": self._request,
            "copy-out": self._copy_out,
            "link": self._link,
            "stage-in": self._stage_in,
            "copy-back": self._copy_back,
            "mirror": self._mirror,
            "empty-scratch": self._empty_scratch,
            "remove-copy": self._remove_copy,
            **dict.fromkeys(("write", "append", "replace", "remove"), self._edit),
        }
        return actions[step.action](step)

    # --- ways in ----------------------------------------------------------------------------------

    def _start(self, step):
        inputs = list(filter(self._is_possible, step.ways))
        self._worlds.start_command(inputs)
        self._worlds.command.call("variable", "HOME")  # The copies are ready when it answers.

        for way in inputs:
            self._add(self._worlds.place_of_input(way, self._number))
        return True

    def _request(self, step):
        [way] = step.ways
        if not self._is_possible(way):
            return False

        self._add(self._worlds.request(way, self._number, self._worlds.command))
        return True

    def _is_possible(self, way):
        return all((self._worlds.cached / name).exists() for name in way.names)

    def _add(self, place):
        self._places[place.way.place] = place
        if place.way.kind in ways.MOUNTS:
            points = self._worlds.command.call("mount_points")
            is_copy = any(is_within(point, self._server) for point in points)
        else:
            is_copy = not self._is_original(place)

        if is_copy:
            self._result.copies += 1
        else:
            self._result.fallbacks += 1
            self._result.originals.add(place.way.place)

    def _is_original(self, place):
        return is_within(os.path.realpath(place.path), self._server)

    # --- from the inputs to the job's directories -------------------------------------------------

    def _sources(self, step):
        """The path of a step's name in each world."""
        return f"{self._worlds.plain}/{step.name}", self._places[step.place].path_of(step.name)

    def _copy_out(self, step):
        for (process, root), source in zip(self._both(), self._sources(step), strict=True):
            target = f"{root}/{OWN}/{os.path.basename(step.name)}"
            self._run_cp(process, [*step.how, source, target])
        return True

    def _link(self, step):
        if not os.path.lexists(self._worlds.plain / step.name):
            return False

        for (process, root), source in zip(self._both(), self._sources(step), strict=True):
            link = f"{root}/{WORK}/{os.path.basename(step.name)}"
            process.call("change", "symlink", link, "", [source])
        self._linked.append(step.name)
        return True

    def _stage_in(self, step):
        """Copy the working directory.

        A mounted directory looks empty only until `run` notices the removal of the cache, but it
        stays so as a working directory. The copy thus needs to win no race.
        """
        if self._staged or not (self._worlds.plain / step.name).is_dir():
            return False

        for process, root in self._both():
            process.call("enter", f"{root}/{step.name}")
        if JUST_EMPTIED in step.how:
            self._empty_scratch(step)

        for process, root in self._both():
            process.call("change", "mkdir", f"{root}/{STAGED}", "", [])
            process.call("command", ["cp", "-a", ".", f"{root}/{STAGED}"])
            process.call("enter", str(self._worlds.home))
        self._staged = step.name
        return True

    # --- changes ----------------------------------------------------------------------------------

    def _edit(self, step):
        """An edit that fails in the plain job is no part of the job."""
        for process, root in self._both():
            path = f"{root}/{step.name}"
            if not self._worlds.contains(path):
                return False

            error, _ = process.call("change", step.action, path, f"new-{self._number}", step.how)
            if error:
                return False

        edited = (self._worlds.plain / step.name).resolve()
        for name in self._linked:
            if (self._worlds.plain / name).resolve() in edited.parents:
                self._originals.note_edit_below(name)
        return True

    def _change_source(self, step):
        action = step.action.removeprefix("source-")
        for process, root in self._both(self._worlds.outsider):
            process.call("change", action, f"{root}/{step.name}", f"new-{self._number}", step.how)

        self._originals.note_change_by_others()
        return True

    # --- back to the file server ------------------------------------------------------------------

    def _copy_back(self, step):
        *options, form = step.how
        names = sorted(os.listdir(self._worlds.plain / WORK)) if form == f"{WORK}/*" else ["."]
        if not names:
            return False

        for process, root in self._both():
            sources = [f"{root}/{WORK}/{name}" for name in names]
            self._run_cp(process, [*options, *sources, f"{root}/{step.name}"])
        return True

    def _run_cp(self, process, arguments):
        words = ["swarmcache", "cp", *arguments]
        if process is self._worlds.model:
            words = ["env", f"SWARMCACHE_SOCKET={self._worlds.no_socket}", *words]

        code, _, said = process.call("command", words)
        if process is self._worlds.command:
            self._worlds.said += said
            self._was_refused |= code != 0
        if code not in CODES_OF_CP:
            raise Ended(f"{' '.join(words)}: exit code {code}\n{said}")

    def _mirror(self, step):
        if self._staged != step.name:
            return False

        for process, root in self._both():
            process.call("mirror", f"{root}/{STAGED}", f"{root}/{step.name}", str(root.resolve()))
        return True

    # --- cleaning up ------------------------------------------------------------------------------

    def _empty_scratch(self, _):
        """The plain job has nothing there."""
        scratch = self._worlds.scratch
        if not scratch.exists():
            return False

        for path in scratch.iterdir():
            self._worlds.command.call("remove_all", str(path), str(scratch))
        if any(place.way.kind in ways.OPTIONS_OF_RUN for place in self._places.values()):
            wait_until(self._has_given_up_cache, PATIENCE_S, "run to give up the removed cache")
        return True

    def _has_given_up_cache(self):
        """`run` first deals with all mounts, and then turns each environment to its original."""
        removed = self._worlds.command.call("mounts_of_removed_files")
        if any(is_within(point, self._server) for point in removed):
            return False

        environments = [place for place in self._places.values() if place.way.kind == "env"]
        return all(self._is_original(place) for place in environments)

    def _remove_copy(self, step):
        place = self._places.pop(step.place)
        if step.place in self._result.originals or not self._worlds.contains(place.path):
            return False

        self._worlds.command.call("remove_all", place.path, str(self._worlds.directory))
        return True
