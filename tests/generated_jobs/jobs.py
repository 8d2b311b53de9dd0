"""A job as plain data: a tree, a kind of daemon, and steps.

A *name* is a path relative to the directory that holds one of the two trees, such as
``nfs/set/labels.csv``. A *way* is a request for a copy, and gives the job a *place*: the path
through which later steps reach the names in and beside that copy.
"""

from dataclasses import dataclass

# The directory of the originals, and also the place through which a step reaches them.
SERVER = "nfs"
# Stands for the directory into which the archive is unpacked.
UNPACKED = "unpacked"

# Daemons that `run` starts: without an option, with --keep-cache and with --share.
DAEMONS_OF_RUN = ("own", "kept", "shared")
# Root's daemon, without and with a site copy.
DAEMONS_OF_ROOT = ("root", "site")
# A permanent daemon of the user, which only staging jobs have.
DAEMON_WITH_TWO_DISKS = "two-disks"
PERMANENT_DAEMONS = ("permanent", DAEMON_WITH_TWO_DISKS, *DAEMONS_OF_ROOT)


def is_within(name, directory):
    return name == directory or name.startswith(directory + "/")


def parent_of(name):
    return name.rpartition("/")[0]


@dataclass(frozen=True)
class Entry:
    """An entry of the tree before the job.

    ``kind``: file, directory, link, hard-link, many (a directory of ``size`` files), venv, archive
    or script (whose interpreter is ``target``). An absolute ``target`` starts at the directory that
    holds the tree.
    """

    name: str
    kind: str = "file"
    size: int = 0
    mode: int = 0o644
    target: str = ""

    def __str__(self):
        details = [self.size or "", f"mode {self.mode:o}" * (self.mode != 0o644), self.target]
        return " ".join(map(str, filter(None, [self.kind, self.name, *details])))


@dataclass(frozen=True)
class Way:
    """A request for copies of ``names``. The place leads to the first of them.

    ``kind`` is from ``ways``. ``DIRECTORY/*`` stands for all files of a directory.
    """

    kind: str
    place: str
    names: tuple[str, ...]

    def __str__(self):
        return f"{self.place}={self.kind}({', '.join(self.names)})"


@dataclass(frozen=True)
class Step:
    """One action of the job, or an event that happens meanwhile.

    | action                                    | meaning                                        |
    | ----------------------------------------- | ---------------------------------------------- |
    | start                                     | End the command; start another with ``ways``   |
    | request, other-job                        | This job, or another, uses ``ways``            |
    | read, stat, resolve, walk, python         | Look at ``name`` through ``place``             |
    | copy, cp                                  | Copy it out, with cp or with ``swarmcache cp`` |
    | copy-back                                 | Give its originals the rights that it has      |
    | write, append, replace, mkdir, symlink,   | Change it. ``how`` has the variants of         |
    | move, remove                              | replace, or the target of symlink and move     |
    | source-write, source-replace, ...         | Someone else changes the original              |
    | evict, restart                            | Happen to a permanent daemon                   |

    ``staging.comparison`` lists the actions of staging jobs.
    """

    action: str
    place: str = ""
    name: str = ""
    how: tuple[str, ...] = ()
    ways: tuple[Way, ...] = ()

    def changes(self, name):
        """Whether the job changes this name, or a directory above it."""
        if self.action not in ("write", "append", "replace", "mkdir", "symlink", "move", "remove"):
            return False

        moved_to = self.how if self.action == "move" else ()
        changed = [self.name, *(f"{parent_of(self.name)}/{each}" for each in moved_to)]
        return any(is_within(name, each) for each in changed)

    def __str__(self):
        through = f"through {self.place}" * bool(self.place)
        how = f"({', '.join(self.how)})" * bool(self.how)
        return " ".join(filter(None, [self.action, self.name, how, through, *map(str, self.ways)]))


def start(*inputs):
    return Step("start", ways=inputs)


def request(kind, place, *names, action="request"):
    return Step(action, ways=(Way(kind, place, names),))


@dataclass(frozen=True)
class Job:
    """``has_exclude``: a `run` with mounts also mounts its project, and has an unrelated --exclude.

    ``is_outside``: the command runs on a host that is no node, where it has only its --data.
    """

    daemon: str
    tree: tuple[Entry, ...]
    steps: tuple[Step, ...]
    has_exclude: bool = False
    is_outside: bool = False

    @property
    def ways(self):
        return [way for step in self.steps for way in step.ways]

    def __str__(self):
        tree = [f"  tree: {entry}" for entry in self.tree]
        steps = [f"  {number:4}. {step}" for number, step in enumerate(self.steps)]
        first = f"  daemon: {self.daemon}"
        first += ", in a project with --exclude" * self.has_exclude
        first += ", on a host that is no node" * self.is_outside
        return "\n".join([first, *tree, *steps])
