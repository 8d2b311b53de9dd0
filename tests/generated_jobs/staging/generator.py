"""Makes a staging job from a seed.

The seed picks a plan, round-robin. The tree, the daemon, the inputs and the details are random.
"""

import itertools
import os
import random

from tests.generated_jobs import trees, ways
from tests.generated_jobs.jobs import (
    DAEMON_WITH_TWO_DISKS,
    SERVER,
    Entry,
    Job,
    Step,
    Way,
    is_within,
    parent_of,
    start,
)
from tests.generated_jobs.staging.comparison import JUST_EMPTIED, OWN, STAGED, WORK

# The cache stores a file of this size by itself, so a second name for it is a link there.
LARGE_BYTES = (1 << 20) + 1
# More files than are mounted singly.
MANY_FILES = 3001

PROJECT, ALIAS = f"{SERVER}/project", f"{SERVER}/alias"
DATASET, ENVIRONMENTS = f"{SERVER}/datasets/v1", f"{SERVER}/envs"
OLD, NEW = f"{PROJECT}/v1", f"{PROJECT}/v2"
VENV = f"{PROJECT}/venv"
IMAGES = f"{PROJECT}/images"  # One mount covers it.
# The environment of a job that mounts IMAGES. Its path shows when `run` has replaced that mount.
TOOLS = f"{ENVIRONMENTS}/tools"

PLANS = ("link", "copy-out", "link", "mirror", "link-environment", "copy-out", "link")
# The options and the source of the copy back, each with its weight.
FORMS = {
    ("-r", f"{WORK}/*"): 5,
    ("-r", f"{WORK}/."): 3,
    (f"{WORK}/*",): 4,
    (f"{WORK}/.",): 1,
    ("-r", "-u", f"{WORK}/*"): 1,
    ("-r", "-u", f"{WORK}/."): 1,
}
# Only the cache of these daemons is in the job's scratch directory, and is the job's alone.
DAEMONS_IN_SCRATCH = ("own", "kept")


def generate(seed):
    return Generator(random.Random(seed), PLANS[seed % len(PLANS)]).job()


class Generator:
    """``_places`` has the way of each place that the job has been given."""

    def __init__(self, rng, plan):
        self._rng, self._plan = rng, plan
        self._has_venv = plan == "link-environment" or self._chance(0.15)
        self._daemon = self._choose_daemon()
        self._tree = self._make_tree()
        self._steps, self._places = [], []
        self._numbers = itertools.count(1)

    def job(self):
        if self._plan == "mirror":
            self._start(*self._mounted_inputs())
            self._stage_and_mirror()
        else:
            self._start(*self._inputs())

        if self._plan == "copy-out" or self._chance(0.15):
            self._copy_out_and_edit()
        if self._plan.startswith("link") or self._chance(0.15):
            self._link_and_copy_back()

        self._clean_up()
        return Job(self._daemon, tuple(self._tree), tuple(self._steps))

    def _chance(self, probability):
        return self._rng.random() < probability

    def _weighted(self, weights):
        return self._rng.choices(list(weights), list(weights.values()))[0]

    def _choose_daemon(self):
        if self._plan == "mirror":
            return self._weighted({"own": 8, "kept": 1, "permanent": 1})

        weights = {"own": 5, "kept": 1, "shared": 1, "permanent": 3, "root": 1}
        return self._weighted(weights | {DAEMON_WITH_TWO_DISKS: 3})

    # --- the tree ---------------------------------------------------------------------------------

    def _make_tree(self):
        def size():
            return self._rng.choice([40, LARGE_BYTES])

        tree = [
            Entry(f"{PROJECT}/config.yaml", size=30),
            Entry(f"{PROJECT}/samples.csv", size=size()),
            Entry(f"{OLD}/weights.bin", size=LARGE_BYTES),
            Entry(f"{OLD}/notes.txt", size=30),
            Entry(f"{NEW}/index.bin", size=LARGE_BYTES),
            Entry(f"{DATASET}/shard.bin", size=size()),
            Entry(f"{DATASET}/labels.csv", size=size()),
            Entry(ALIAS, "link", target="project"),
        ]
        optional = [
            Entry(f"{NEW}/weights.bin", "hard-link", target=f"{OLD}/weights.bin"),
            Entry(f"{NEW}/notes.txt", "hard-link", target=f"{OLD}/notes.txt"),
            Entry(f"{PROJECT}/backup.csv", "hard-link", target=f"{PROJECT}/samples.csv"),
            Entry(f"{NEW}/latest", "link", target="index.bin"),
            Entry(f"{PROJECT}/current", "link", target=self._rng.choice(["v2", "v1/weights.bin"])),
            Entry(f"{PROJECT}/data", "link", target="../datasets/v1"),
            Entry(f"{PROJECT}/labels.csv", "link", target="../datasets/v1/labels.csv"),
            Entry(f"{PROJECT}/shard.bin", "link", target=f"/{DATASET}/shard.bin"),
        ]
        tree += [entry for entry in optional if self._chance(0.6)]

        if self._has_venv:
            tree += self._make_venv()
        if self._plan == "mirror" and self._chance(0.6):
            tree += [Entry(IMAGES, "many", MANY_FILES), Entry(TOOLS, "venv")]
        return tree

    def _make_venv(self):
        """In the project, or behind a link there."""
        venv = self._rng.choice([VENV, VENV, f"{ENVIRONMENTS}/v1"])
        entries = [
            Entry(venv, "venv"),
            Entry(f"{venv}/bin/tool", "script", target=f"/{venv}/bin/python"),
            Entry(f"{venv}/{trees.SITE_PACKAGES}/package/__init__.py", size=20),
        ]
        if venv != VENV:
            entries.append(Entry(VENV, "link", target=os.path.relpath(venv, PROJECT)))
        return entries

    def _children(self, directory):
        """The names directly in a directory."""
        below = [each.name for each in self._tree if is_within(parent_of(each.name), directory)]
        firsts = {os.path.relpath(name, directory).partition("/")[0] for name in below}
        return [f"{directory}/{first}" for first in sorted(firsts)]

    def _files(self, top):
        """The names at and below ``top`` that lead to files, except those of an environment."""
        links = {f"{PROJECT}/data": DATASET}
        names = [each.name for each in self._tree if each.kind in ("file", "hard-link")]
        for entry in self._tree:
            if entry.name in links:
                names += [f"{entry.name}/{os.path.basename(it)}" for it in self._children(DATASET)]
            elif entry.kind == "link" and entry.target.endswith((".bin", ".csv")):
                names.append(entry.name)
        return [name for name in names if is_within(name, top) and not is_within(name, VENV)]

    # --- ways in ----------------------------------------------------------------------------------

    def _way(self, kind, *names):
        return Way(kind, f"P{next(self._numbers)}", names)

    def _mounted_inputs(self):
        if self._chance(0.3):
            inputs = [self._way("mount-part", PROJECT, NEW)]
        else:
            inputs = [self._way("mount-directory", PROJECT)]

        if IMAGES in self._children(PROJECT):
            inputs.append(self._way("env", TOOLS))
        return inputs

    def _inputs(self):
        """The project or single files of it, and the environment."""
        has_run = self._daemon != DAEMON_WITH_TWO_DISKS and self._chance(0.7)
        inputs = []
        if self._has_venv:
            inputs.append(self._way("env" if self._chance(0.8) else "env-command", VENV))

        if self._plan != "copy-out" and self._chance(0.3):
            files = [name for name in self._files(PROJECT) if parent_of(name) == PROJECT]
            kind = "data-file" if has_run else "get-file"
            return inputs + [self._way(kind, name) for name in self._rng.sample(files, 2)]

        if self._daemon == DAEMON_WITH_TWO_DISKS:
            # Each goes to the emptier disk, so the project's copy then has a link to the other one.
            large = (f"{OLD}/weights.bin", f"{NEW}/index.bin")
            inputs = [*(self._way("get-file", name) for name in large), *inputs]
        return [*inputs, self._way("data-directory" if has_run else "get-directory", PROJECT)]

    def _start(self, *inputs):
        self._steps.append(start(*(way for way in inputs if way.kind in ways.OPTIONS_OF_RUN)))
        self._steps += [Step("request", ways=(way,)) for way in inputs if way.kind in ways.COMMANDS]
        self._places = inputs

    def _place_of(self, name):
        """The innermost place that has a name, or None."""
        holders = [way for way in self._places if is_within(name, way.names[0])]
        holders.sort(key=lambda way: len(way.names[0]))
        return holders[-1].place if holders else None

    # --- steps ------------------------------------------------------------------------------------

    def _copy_out_and_edit(self):
        names = [PROJECT, OLD, NEW, NEW, self._rng.choice(self._files(PROJECT))]
        names = [name for name in names if self._place_of(name)]
        if not names:
            return

        name = self._rng.choice(names)
        is_file = name in self._files(PROJECT)
        options = () if is_file and self._chance(0.5) else ("-r",)
        self._steps.append(Step("copy-out", self._place_of(name), name, options))

        action = self._rng.choice(["write", "append"])
        for file in self._files(name):
            self._steps.append(Step(action, name=OWN + file.removeprefix(parent_of(name))))

    def _link_and_copy_back(self):
        has_project = self._place_of(PROJECT) is not None
        directory = NEW if has_project and not self._has_venv and self._chance(0.15) else PROJECT
        linked = [name for name in self._children(directory) if self._place_of(name)]
        self._steps += [Step("link", self._place_of(name), name) for name in linked]
        self._steps.append(Step("write", name=f"{WORK}/result.txt"))

        files = [file for name in linked for file in self._files(name)]
        for file in self._some(files, 0.3, at_most=1):
            action = self._rng.choice(["write", "append", "replace"])
            self._steps.append(Step(action, name=WORK + file.removeprefix(directory)))
        for file in self._some(files, 0.7, at_most=3):
            self._steps.append(Step(self._rng.choice(["source-append", "source-write"]), name=file))
        self._maybe_empty_scratch(0.2)

        destination = ALIAS if directory == PROJECT and self._chance(0.15) else directory
        for _ in range(self._rng.randint(1, 2)):
            self._steps.append(Step("copy-back", name=destination, how=self._weighted(FORMS)))

    def _stage_and_mirror(self):
        part = IMAGES if IMAGES in self._children(PROJECT) else OLD
        if self._daemon in DAEMONS_IN_SCRATCH and self._chance(0.5):
            directory, how = part, (JUST_EMPTIED,)
        else:
            directory, how = self._rng.choice([PROJECT, PROJECT, part, NEW]), ()
            self._maybe_empty_scratch(0.3)
        self._steps.append(Step("stage-in", name=directory, how=how))
        self._steps.append(Step("write", name=f"{STAGED}/result.txt"))

        for file in self._some(self._files(directory), 0.6, at_most=2):
            action = self._rng.choice(["replace", "remove"])
            self._steps.append(Step(action, name=STAGED + file.removeprefix(directory)))
        self._maybe_empty_scratch(0.4)
        self._steps.append(Step("mirror", name=directory))

    def _clean_up(self):
        copies = [way for way in self._places if way.kind in (*ways.SAVED, "env")]
        if copies and self._daemon in DAEMONS_IN_SCRATCH and self._chance(0.5):
            self._maybe_empty_scratch(0.8)
            self._steps += [Step("remove-copy", way.place) for way in copies]

    def _maybe_empty_scratch(self, probability):
        if self._daemon in DAEMONS_IN_SCRATCH and self._chance(probability):
            self._steps.append(Step("empty-scratch"))

    def _some(self, names, probability, at_most):
        """With this probability a sample of the names, and otherwise none."""
        if not self._chance(probability):
            return []
        return self._rng.sample(names, min(at_most, len(names)))
