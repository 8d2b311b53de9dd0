"""The two worlds of a job: equal trees, of which the job reaches one through swarmcache."""

import os
import subprocess
from dataclasses import dataclass
from pathlib import Path

from tests.generated_jobs import trees, ways
from tests.generated_jobs.jobs import PERMANENT_DAEMONS, SERVER, UNPACKED, Way, is_within, parent_of
from tests.generated_jobs.node import Ended, Process, remove_tree
from tests.support.run.other_host import HOSTS_OPTION, write_ssh

CODE_OF_SAVED = 4  # of a `run` whose job could not deliver a result
RECENT_WORK = "results.log"  # in the working directory


@dataclass(frozen=True)
class Place:
    """What a way has given to the job: ``path`` stands for ``name`` since step ``since``."""

    way: Way
    name: str
    path: str
    is_file: bool
    since: int

    @property
    def directory(self):
        return parent_of(self.name) if self.is_file else self.name

    def path_of(self, name):
        """The path of a name in or beside the place, as a job would spell it."""
        if name == self.name:
            return self.path
        start = parent_of(self.path) if self.is_file else self.path
        return f"{start}/{os.path.relpath(name, self.directory)}"


class Worlds:
    """The trees and processes of one job.

    There are three interpreters. ``model`` works on the tree below ``plain``. ``command`` is the
    job, and works on that below ``cached``, which it names ``typed``. ``outsider`` stands for the
    user's other processes.
    """

    def __init__(self, node, job):
        self._node, self._job = node, job
        self.directory = node.make_directory(node.uid)
        self._processes = []
        self.plain, self.cached = self.directory / "plain", self.directory / "cached"
        self.typed = node.through_link(self.cached)
        self.home = self.directory / "home"
        self.scratch = self.directory / "cache"  # for the cache of a daemon that `run` starts
        self.no_socket = self.directory / "no-daemon"
        self.daemon = self.command = None
        self.said = ""  # the stderr of all commands

    def __enter__(self):
        return self

    def __exit__(self, *_):
        for process in self._processes:
            process.end()
        remove_tree(self.directory)

    def set_up(self):
        # The user namespace of --mount shows only the primary group.
        has_mounts = any(way.kind in ways.MOUNTS for way in self._job.ways)
        for root in (self.plain, self.cached):
            trees.build(self._job.tree, root, self._node.uid, of_team=not has_mounts)
        trees.build((), self.home, self._node.uid)

        socket = self.no_socket
        if self._job.daemon in PERMANENT_DAEMONS:
            self.daemon = self._node.permanent_daemon(self._job.daemon)
            socket = self.daemon.socket
        self._variables = self._node.variables(self.home, socket)

        self.model = self._start(self._node.interpreter)
        self.outsider = self._start(self._node.interpreter)
        if self._job.has_exclude:
            self.outsider.call("change", "write", f"{self.home}/{RECENT_WORK}", "old", [])
        if self._job.is_outside:
            write_ssh(self.directory, self._node.swarmcache)
            self._variables["PATH"] = f"{self.directory}:{self._variables['PATH']}"
        if self._job.daemon == "site":
            self.administer("prefetch", f"{self.cached}/{SERVER}")

    def contains(self, path):
        """Whether a path leads into the directories of this job, or those of its daemon."""
        directories = [self.directory, *(self.daemon.disks if self.daemon else ())]
        return any(is_within(os.path.realpath(path), str(each)) for each in directories)

    def administer(self, *words):
        """Run a command of swarmcache as the user who runs the test."""
        variables = self._variables | {"HOME": "/nonexistent"}
        command = [self._node.swarmcache, *words]
        subprocess.run(command, env=variables, cwd="/", capture_output=True, check=False)

    def start_command(self, inputs):
        """Start the job's command. It needs no `run` if it has a daemon and no inputs."""
        run = self._run(inputs) if inputs or self.daemon is None else []
        self.command = self._start([*run, *self._node.interpreter])

    def end_command(self, may_have_saved=False):
        """``may_have_saved``: a copy was refused, so `run` may fail after saving its files."""
        command, self.command = self.command, None
        code = command.end()
        self.said += command.said()
        has_saved = may_have_saved and any(self.home.glob("swarmcache-saved-*"))
        if code and not (has_saved and code == CODE_OF_SAVED):
            raise Ended(f"the job's command has the exit code {code}")

    def add_to_recent_work(self):
        """Have the command append to a file in its project. Returns the error's name, if any."""
        error, _ = self.command.call("change", "append", f"{self.home}/{RECENT_WORK}", "new", [])
        return error

    def run_other_job(self, way):
        if way.kind in ways.COMMANDS:
            # A daemon of `run` can be found only from inside a job.
            self.request(way, 0, self.outsider if self.daemon else self.command)
        else:
            self._checked(self.outsider, [*self._run([way]), "true"])

    def place_of_input(self, way, step):
        """The place that an option of `run` gives to the command."""
        if way.kind in ways.SAVED:
            path = self.command.call("variable", way.place)
        elif way.kind == "env":
            path = self.command.call("variable", "VIRTUAL_ENV")
        elif way.kind == "prefetch":
            path = self._checked(self.command, ["swarmcache", "get", *self._paths(way)])[0]
        else:
            path = self._paths(way)[0]
        return self._place(way, path, step)

    def request(self, way, step, process, copy=None):
        """Run the command of a way. ``copy``: the path in the cache for get-copy, if one exists."""
        words, paths = ["swarmcache", *ways.COMMANDS[way.kind]], self._paths(way)
        if way.kind == "get-copy":
            paths = [copy] if copy else self._checked(process, [*words, *paths])
        if way.kind not in ways.BUNDLES:
            return self._place(way, self._checked(process, [*words, *paths])[0], step)

        bundle = self.directory / f"{way.place}.bundle"
        bundle.write_text("".join(f"{path}\n" for path in paths))
        bundle.chmod(0o644)
        [printed] = self._checked(process, [*words, str(bundle)])
        return self._place(way, Path(printed).read_text().splitlines()[0], step)

    def _place(self, way, path, step):
        name = way.names[0]
        if way.kind in ways.ARCHIVES:
            self._unpack(name)
            name = UNPACKED
        return Place(way, name, path.rstrip("/"), not (self.plain / name).is_dir(), step)

    def _unpack(self, archive):
        directory = f"{self.plain}/{UNPACKED}"
        if not os.path.exists(directory):
            self.model.call("change", "mkdir", directory, "", [])
            self._checked(self.model, ["tar", "-xf", f"{self.plain}/{archive}", "-C", directory])

    def _paths(self, way):
        paths = []
        for name in way.names:
            path = self.typed / name
            paths += sorted(path.parent.glob("*.txt")) if path.name == "*" else [path]
        return list(map(str, paths))

    def _run(self, inputs):
        options = [word for way in inputs for word in ways.options_of(way, self.typed)]
        if self._job.has_exclude and any(way.kind in ways.MOUNTS for way in inputs):
            options += ["--mount=.", "--exclude=unrelated"]
        if self._job.is_outside:
            options.append(HOSTS_OPTION)
        if self.daemon is None:
            options += ["--interface=lo", f"--cache-dir={self.scratch}"]
        if self._job.daemon == "kept":
            options.append("--keep-cache")
        if self._job.daemon == "shared":
            options.append(f"--share=job-{self.directory.name}")
        return [self._node.swarmcache, "run", "--start-timeout=100", *options, "--"]

    def _start(self, words):
        process = Process(
            words,
            self.directory / f"{len(self._processes)}.log",
            uid=self._node.uid,
            variables=self._variables,
            cwd=self.home,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
        )
        self._processes.append(process)
        return process

    def _checked(self, process, words):
        code, printed, said = process.call("command", words)
        self.said += said
        if code:
            raise Ended(f"{' '.join(words[:4])}: exit code {code}")
        return printed.splitlines()
