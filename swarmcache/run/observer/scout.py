"""Finds the directories of file servers in which the job may open files, and watches them.

Samples miss files that are open only briefly, and inotify needs to know their directories first. So
the scout begins at the paths that the job names, in its arguments, variables and scripts, and at
the files that it was seen to open. A watch only gives evidence: naming a path does not count as
reading it.

Its thread accesses file servers, and may hang.
"""

from __future__ import annotations

import itertools
import os
import queue
import re
import shutil
import threading
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from functools import partial

from swarmcache.errors import SourceUnreadable
from swarmcache.run.inotify import IN_CLOSE_WRITE, IN_CREATE, IN_MOVED_TO, IN_OPEN, Inotify
from swarmcache.run.observer.own_reads import is_own, is_swarmcache, own_places
from swarmcache.run.observer.sampling import Program
from swarmcache.system.files.mount_table import MountTable, find_mount
from swarmcache.values.paths import is_within, with_ancestors

# What one node may ask of the file servers in a whole job.
_BUDGETS = {
    "programs": 256,
    "scripts": 16,
    "names": 256,
    "directories": 1024,
    "listings": 64,
    "guessed watches": 256,
    "watches": 768,
    "files": 256,
    "prefixes": 32,
}
_ENTRIES_MAX = 1000  # of one listing
_DEPTH_MAX = 3  # below a named directory
_SCRIPT_MAX_BYTES = 64 << 10
_NAMES_PER_TEXT_MAX = 32

_EVENTS = IN_OPEN | IN_CLOSE_WRITE | IN_CREATE | IN_MOVED_TO
_SCRIPT = re.compile(rb"\.(py|sh|R|jl|ya?ml|json|toml|cfg|conf|config|ini|txt|[ct]sv|li?st|scp)$")
_PATH_IN_TEXT = re.compile(rb"(?<![\w/:.<])(?:~|\.\.?|[\w-]+)?(?:/[\w.+@-]+)+")
# How a script builds paths from its own, and from the directory above that.
_OWN_PATH_IN_TEXT = re.compile(rb"__file__|BASH_SOURCE|dirname")
_PARENT_IN_TEXT = re.compile(rb"parent\.parent|parents\[1|dirname\([\w.]*dirname|[\"'/]\.\.[\"'/]")
_IN_PYTHON = re.compile(rb"(.+?)(/lib(?:64)?/python\d\.\d+t?(?=/|$)|/bin$)")
_ENVIRONMENT_MARKS = frozenset({b"pyvenv.cfg", b"conda-meta"})
_LOCAL_FUSE = re.compile(r"fuse\.(squashfuse.*|fuse-overlayfs|fuse2fs|lxcfs|portal|gvfsd-fuse)")
_VARIABLES_WITHOUT_DATA = frozenset({"HOME", "PWD", "OLDPWD", "PATH", "_", "SHELL"})


class Scout:
    """A thread with a queue of tasks, each of which examines something on a file server.

    The public methods never block. The public attributes are the results so far.

    ``explores``: it also guesses, which most nodes of a wide job need not repeat.
    """

    def __init__(self, watcher: Inotify, *, explores: bool) -> None:
        self.watched: dict[int, bytes] = {}
        self.directories: set[bytes] = set()  # among the paths that the job has opened
        self.environments: set[bytes] = set()
        self.base_pythons: set[bytes] = set()
        # The real paths in the job's command lines, and those of its environments' programs.
        self.arguments: set[bytes] = set()
        # The paths that the scout has opened itself, whose next event is not the job's.
        self.own_opens: set[bytes] = set()
        self.scripts: set[bytes] = set()  # all files that the scout has read

        self._inotify = watcher
        self._explores = explores
        self._mounts = MountTable()
        self._spent: Counter[str] = Counter()
        self._done: set[tuple[str, object]] = set()
        self._order = itertools.count()
        self._tasks: queue.PriorityQueue[tuple[int, int, Callable[[], object]]]
        self._tasks = queue.PriorityQueue()
        self.soon(own_places)  # before any watch, so that no other thread waits for it
        threading.Thread(target=self._work, daemon=True).start()

    def server_mount_of(self, path: bytes) -> bytes | None:
        """The mount point of the file server that a real path is on."""
        with suppress(SourceUnreadable):
            mount = find_mount(self._mounts.current(), path)
            if mount.remote and mount.point != b"/" and not _LOCAL_FUSE.fullmatch(mount.fs_type):
                return mount.point
        return None

    def follow_program(self, program: Program) -> None:
        subject = (*program.words, program.working_directory, len(program.environ))
        if self._spend("programs", hash(subject)):
            self.soon(partial(self._examine_program, program))

    def follow_directory(self, directory: bytes) -> None:
        """The job has listed this directory, or has opened a file in it."""
        if self._spend("directories", directory):
            self.soon(partial(self._examine_directory, directory))

    def follow_file(self, path: bytes) -> None:
        """The job has opened this path."""
        if self._spend("files", path):
            self.soon(partial(self._examine_file, path))

    def soon(self, task: Callable[[], object]) -> None:
        """Run a task that may wait for a file server, before any guess."""
        self._later(0, task)

    def wait(self, wait_max_s: float, *, for_guesses: bool) -> None:
        """Wait for the present tasks."""
        reached = threading.Event()
        self._later(_DEPTH_MAX + 2 if for_guesses else 0, reached.set)
        reached.wait(wait_max_s)

    def _spend(self, budget: str, subject: object) -> bool:
        """Whether to do something: once for each subject, and within the budget."""
        if self._spent[budget] >= _BUDGETS[budget] or (budget, subject) in self._done:
            return False
        self._done.add((budget, subject))
        self._spent[budget] += 1
        return True

    def _later(self, remoteness: int, task: Callable[[], object]) -> None:
        """Queue a task. Lower ``remoteness`` runs first: 0 is for facts, and more for guesses."""
        self._tasks.put((remoteness, next(self._order), task))

    # --- in the thread: what the job has used -----------------------------------------------------

    def _work(self) -> None:
        while True:
            _, _, task = self._tasks.get()
            with suppress(OSError, ValueError, SourceUnreadable):
                task()

    def _examine_program(self, program: Program) -> None:
        """Note a program's Python environment, and guess paths from its words and variables."""
        start = program.working_directory
        search_path = program.environ.get("PATH", os.defpath)
        name = program.words[0]
        executable = (
            os.path.join(start, name) if b"/" in name else shutil.which(name, path=search_path)
        )
        if executable and not is_swarmcache([executable]):  # such as the wrapper of srun
            directory = os.path.realpath(os.path.dirname(executable))
            if self._note_environment(directory):
                self.arguments.add(directory)

        words = [word.rpartition(b"=")[2] for word in program.words]
        for names in (words, _PATH_IN_TEXT.findall(b" ".join(program.words))):
            self._guess_all(names, start, remoteness=1, are_arguments=True)
        self._guess_all([start], start, remoteness=1)

        variables = program.environ.items()
        values = [value for name, value in variables if name not in _VARIABLES_WITHOUT_DATA]
        paths = [os.fsencode(value) for value in values if value[:1] == "/" and ":" not in value]
        self._guess_all(list(filter(self.server_mount_of, paths)), start, remoteness=2)

    def _examine_directory(self, directory: bytes) -> None:
        """Watch a directory that the job has used, and the directories in and beside it."""
        if self._note_environment(directory) or not self._watch(directory, "watches"):
            return

        # Its siblings may be the other classes or shards of a dataset.
        self._later(1, partial(self._explore, directory, _DEPTH_MAX))
        parent = os.path.dirname(directory)
        if parent != self.server_mount_of(directory):
            self._later(1, partial(self._explore, parent, _DEPTH_MAX))

    def _examine_file(self, path: bytes) -> None:
        """Follow an opened path if it is a directory, a venv or a script."""
        if os.path.isdir(path):
            self.directories.add(path)
            self.follow_directory(path)
        elif path.endswith(b"/pyvenv.cfg"):
            self._note_environment(os.path.dirname(path) + b"/bin")
        elif _SCRIPT.search(path) and not self.is_in_environment(path):
            self._read_script(path, os.path.dirname(path))

    def is_in_environment(self, path: bytes) -> bool:
        return any(above in self.environments for above in with_ancestors(path))

    def _note_environment(self, directory: bytes) -> bool:
        """Record the Python on a file server that a directory belongs to; False if none."""
        found = _IN_PYTHON.match(directory)
        if found and self.server_mount_of(directory) and self._spend("prefixes", found[0]):
            prefix = found[1]
            if os.path.lexists(prefix + b"/pyvenv.cfg"):
                self.environments.add(prefix)
                python = os.path.realpath(prefix + b"/bin/python")
                if not is_within(python, prefix):
                    self.base_pythons.add(os.path.dirname(os.path.dirname(python)))
            elif os.path.lexists(prefix + b"/conda-meta") and not os.path.lexists(
                prefix + b"/pkgs"
            ):
                self.environments.add(prefix)  # not conda's base, which has all the others
            elif found[2] != b"/bin":
                self.environments.add(found[0])
        return self.is_in_environment(directory)

    def _watch(self, directory: bytes, budget: str) -> bool:
        """Watch a directory if the budget allows. Returns whether it is one to watch."""
        if is_own(directory) or not self.server_mount_of(directory):
            return False

        if ("watched", directory) not in self._done and self._spend(budget, directory):
            self._done.add(("watched", directory))
            number = self._inotify.watch(directory, _EVENTS)
            if number is not None:
                self.watched[number] = directory
        return True

    # --- in the thread: what the job may use ------------------------------------------------------

    def _guess_all(
        self, names: list[bytes], start: bytes, remoteness: int, *, are_arguments: bool = False
    ) -> None:
        """Queue a guess for each word that may be a path, relative to the directory ``start``."""
        paths = {os.path.join(start, os.path.expanduser(name)): None for name in names if name}
        for path in itertools.islice(paths, _NAMES_PER_TEXT_MAX if self._explores else 0):
            if self._spend("names", (path, are_arguments)):
                guess = partial(self._guess, path, start, remoteness, is_argument=are_arguments)
                self._later(remoteness, guess)

    def _guess(self, named: bytes, start: bytes, remoteness: int, *, is_argument: bool) -> None:
        """Watch what a named path suggests: the directory itself, or the directory of a file."""
        if find_mount(self._mounts.current(), os.path.normpath(named)).fs_type == "autofs":
            return  # looking there would mount it

        path = os.path.realpath(named)
        if is_argument:
            self.arguments.add(path)

        if os.path.isdir(path):
            self._explore(path, remoteness)
            return

        self._watch(os.path.dirname(path), "guessed watches")  # also for a prefix or a pattern
        if _SCRIPT.search(path):
            self._read_script(path, start)

    def _explore(self, directory: bytes, remoteness: int) -> None:
        """Watch a directory, and those below it as far as ``_DEPTH_MAX``."""
        if not self._explores or not self._watch(directory, "guessed watches"):
            return
        if remoteness > _DEPTH_MAX or not self._spend("listings", directory):
            return

        self.own_opens.add(directory)
        with os.scandir(directory) as listing:
            entries = list(itertools.islice(listing, _ENTRIES_MAX))
        if not _ENVIRONMENT_MARKS.isdisjoint(entry.name for entry in entries):
            return

        visible = [entry for entry in entries if not entry.name.startswith((b".", b"__pycache__"))]
        children = [entry.path for entry in visible if entry.is_dir(follow_symlinks=False)]
        for child in sorted(children)[: _BUDGETS["guessed watches"] // 8]:
            self._later(remoteness + 1, partial(self._explore, child, remoteness + 1))

    def _read_script(self, path: bytes, start: bytes) -> None:
        """Guess the paths in the beginning of a script, a file of settings or a list of files."""
        if not (self._explores and os.path.isfile(path) and self._spend("scripts", path)):
            return

        if ("files", path) not in self._done:  # the job itself has not opened it
            self.own_opens.add(path)
        self.scripts.add(path)
        with open(path, "rb", 0) as file:
            text = file.read(_SCRIPT_MAX_BYTES)
        self._guess_all(_PATH_IN_TEXT.findall(text), start, remoteness=1)

        directory = os.path.dirname(path)
        if _OWN_PATH_IN_TEXT.search(text):
            self._guess_all([directory], start, remoteness=1)
        if _PARENT_IN_TEXT.search(text):
            self._guess_all([os.path.dirname(directory)], start, remoteness=1)
