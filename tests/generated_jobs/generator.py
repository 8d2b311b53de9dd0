"""Makes a job from a seed.

The seed picks an ordered pair of ways, round-robin. Both ask for the same part of the tree, and the
job works there before, between and after them. Then it repeats a request whose files have
changed. Last, it copies an input back.
"""

import itertools
import os
import random
from dataclasses import replace

from tests.generated_jobs import trees, ways
from tests.generated_jobs.jobs import (
    PERMANENT_DAEMONS,
    SERVER,
    UNPACKED,
    Entry,
    Job,
    Step,
    Way,
    is_within,
    parent_of,
)

MIB = 1 << 20
PAIRS = list(itertools.product(ways.KINDS, repeat=2))
# Jobs without `run` cost a fraction of the others, so every second seed takes one of these.
PAIRS_OF_COMMANDS = list(itertools.product(ways.COMMANDS, repeat=2))
PAIRS_WITH_RUN = [pair for pair in PAIRS if pair not in PAIRS_OF_COMMANDS]
SEEDS_FOR_ALL_PAIRS = 2 * len(PAIRS_WITH_RUN)
# Shares no factor with the number of pairs, and makes neighbouring seeds differ in both ways.
STRIDE = 47

SET = f"{SERVER}/set"
VENV = f"{SET}/venv"
MANY = f"{SERVER}/many"
OUTSIDE = f"{SERVER}/outside"
UNPACKED_FILES = [f"{UNPACKED}/{name}" for name in (*trees.ARCHIVE_FILES, trees.ARCHIVE_LINK)]
UNPACKED_DIRECTORIES = [UNPACKED, f"{UNPACKED}/sub", f"{UNPACKED}/{trees.ARCHIVE_DIRECTORY}"]
REQUESTED_FILES = ("ref.fa", "ref.fa.fai", "labels.csv", "a.txt")

ACTIONS = {
    "read": 3, "stat": 2, "resolve": 2, "walk": 2, "copy": 0.4, "cp": 0.1,
    "create": 3, "write": 2, "append": 2, "replace": 5, "mkdir": 1, "symlink": 1, "move": 0.7,
    "remove": 1,
}  # fmt: skip
# Each with its probability.
VARIANTS_OF_REPLACE = {
    "pause": 0.5, "old-mtime": 0.25, "same-mtime": 0.15, "same-size": 0.3, "read-only": 0.2,
}  # fmt: skip
CHANGES_OF_SOURCES = (
    ("source-write", ()),
    ("source-append", ()),
    ("source-replace", ()),
    ("source-replace", ("same-size", "same-mtime")),
)


def pair_of(seed):
    pairs = PAIRS_OF_COMMANDS if seed % 2 else PAIRS_WITH_RUN
    return pairs[seed // 2 * STRIDE % len(pairs)]


def generate(seed):
    return Generator(random.Random(seed), pair_of(seed)).job()


def first_seeds(daemons, count, is_wanted=lambda job: True):
    """The first seeds whose jobs have one of these daemons, and give the same result each time."""

    def is_suitable(seed):
        job = generate(seed)
        return job.daemon in daemons and is_wanted(job) and not ways.has_late_copies(job)

    return list(itertools.islice(filter(is_suitable, itertools.count()), count))


class Generator:
    """``_focus`` is the directory in which the job works, and ``_top`` the one that it requests."""

    def __init__(self, rng, pair):
        self._rng, self._pair = rng, pair
        self._has_venv = bool(set(pair) & set(ways.ENVIRONMENTS)) or self._chance(0.1)
        self._top = VENV if self._has_venv else f"{SET}/data"
        self._focus = f"{VENV}/{trees.SITE_PACKAGES}/package" if self._has_venv else self._top
        self._daemon = self._choose_daemon()
        self._tree = self._make_tree()

        kinds = ("file", "link", "hard-link")
        self._files = [entry.name for entry in self._tree if entry.kind in kinds] + UNPACKED_FILES
        self._files += [f"{entry.name}/0.txt" for entry in self._tree if entry.kind == "many"]
        self._directories = sorted({*map(parent_of, self._files), *UNPACKED_DIRECTORIES})
        self._steps, self._places, self._written = [], {}, []
        self._numbers = itertools.count(1)

    def job(self):
        first, second = map(self._way, self._pair)
        together = all(kind in ways.OPTIONS_OF_RUN for kind in self._pair)
        together &= self._pair != ("env", "env") and (self._daemon == "own" or self._chance(0.7))
        if together:
            self._start(first, second)
        else:
            self._use_in_turn(first, second)
        self._work()

        for _ in range(self._rng.randint(1, 2)):
            self._meanwhile()
            self._check()
            self._work()

        is_only_run = sum(step.action == "start" for step in self._steps) == 1
        if is_only_run and self._chance(0.6 if self._daemon == "kept" else 0.05):
            self._change_source()
            self._start(*self._steps[0].ways)
            self._work()
        self._check()
        self._change_and_request_again()
        self._copy_back()
        return self._in_circumstances(Job(self._daemon, tuple(self._tree), tuple(self._steps)))

    def _in_circumstances(self, job):
        """Give some jobs an unrelated --exclude, and start some on a host that is no node.

        Such a host can use only --data. So it takes jobs of the way no-wait, whose pairs the other
        ways of --data cover too.
        """
        has_mounts = any(way.kind in ways.MOUNTS for way in job.ways)
        inputs = [way for step in job.steps if step.action == "start" for way in step.ways]
        does_not_wait = any(way.kind == "no-wait" for way in inputs)
        if does_not_wait and not ways.has_late_copies(job) and self._chance(0.5):
            return replace(job, daemon="own", is_outside=True)
        return replace(job, has_exclude=has_mounts and self._chance(0.3))

    def _chance(self, probability):
        return self._rng.random() < probability

    def _choose_daemon(self):
        weights = {"own": 8, "kept": 2, "shared": 3, "permanent": 3, "root": 2, "site": 1}
        first, second = (kind in ways.OPTIONS_OF_RUN for kind in self._pair)
        if not first and not second:
            weights = {"own": 1, "permanent": 9, "root": 6, "site": 2}
        elif not first or self._pair == ("env", "env"):
            weights |= {"own": 0, "kept": 1, "shared": 1}  # The cache must outlast a request.
        return self._rng.choices(list(weights), list(weights.values()))[0]

    # --- the tree ---------------------------------------------------------------------------------

    def _make_tree(self):
        focus, choice = self._focus, self._rng.choice
        size = choice([40, 40, 40, 5000, 5000, MIB, MIB + 1])
        if self._chance(0.15 if self._daemon == "shared" else 0.01):
            size = choice([60 * MIB, 64 * MIB + 1])
        tree = [Entry(VENV, "venv"), Entry(f"{focus}/__init__.py", size=20)] * self._has_venv
        tree += [
            Entry(f"{focus}/ref.fa", size=size),
            Entry(f"{focus}/ref.fa.fai", size=30),
            Entry(f"{focus}/sub/a.txt", size=20, mode=0o664),
            Entry(f"{focus}/pack.tar", "archive"),
            Entry(f"{SET}/labels.csv", size=50, mode=0o640),
            Entry(f"{OUTSIDE}/target.txt", size=25),
            Entry(f"{OUTSIDE}/more/x.txt", size=25),
        ]
        outside = os.path.relpath(OUTSIDE, focus)
        optional = [
            Entry(f"{focus}/empty"),
            Entry(f"{focus}/large.bin", size=choice([MIB, MIB + 1])),
            Entry(f"{focus}/private.key", size=30, mode=0o600),
            Entry(f"{focus}/run.sh", size=30, mode=0o750),
            Entry(f"{focus}/frozen.txt", size=30, mode=0o444),
            Entry(f"{focus}/hollow", "directory"),
            Entry(f"{focus}/sub/deep/b.txt", size=20),
            Entry(f"{focus}/twin.fa", "hard-link", target=f"{focus}/ref.fa"),
            Entry(f"{focus}/relative", "link", target=choice(["ref.fa", "sub/a.txt", "sub"])),
            Entry(f"{focus}/sub/up", "link", target="../ref.fa.fai"),
            Entry(f"{focus}/absolute", "link", target=f"/{focus}/sub/a.txt"),
            Entry(f"{focus}/dangling", "link", target=choice(["later", f"{outside}/later"])),
            Entry(f"{focus}/away", "link", target=f"{outside}/{choice(['target.txt', 'more'])}"),
            Entry(f"{SET}/current", "link", target=os.path.relpath(f"{focus}/ref.fa", SET)),
        ]
        tree += [entry for entry in optional if self._chance(0.55)]

        if "get-long-list" in self._pair:  # With one more file, the list has 999 or 1,000.
            tree.append(Entry(MANY, "many", choice([998, 999, 999])))
        if "mount-whole" in self._pair:
            tree.append(Entry(f"{focus}/tool-1.0.dist-info/METADATA", size=30))
            if self._chance(0.15):
                tree.append(Entry(f"{focus}/images", "many", choice([2850, 3001, 3001])))
        return tree

    # --- ways in ----------------------------------------------------------------------------------

    def _way(self, kind):
        focus, choice = self._focus, self._rng.choice
        data, index, sub = f"{focus}/ref.fa", f"{focus}/ref.fa.fai", f"{focus}/sub"
        file = choice([data, data, data, index, f"{SET}/labels.csv"])
        directory = choice([self._top, self._top, self._top, focus, sub, SET])
        names = {
            "mount-file": [file],
            "mount-whole": [self._top],
            "mount-part": [self._top, choice([sub, data])],
            "data-file": [file],
            "no-wait": [choice([file, directory, directory])],
            "get-file": [file],
            "get-list": [data, index, choice([f"{sub}/a.txt", sub])],
            "get-long-list": [data, f"{MANY}/*"],
            "get-bundle": [data, choice([index, directory])],
            "get-copy": [choice([file, directory, directory])],
            "all-or-nothing": choice([[directory], [directory, data], [data, index]]),
            **dict.fromkeys(ways.ARCHIVES, (f"{focus}/pack.tar",)),
            **dict.fromkeys(ways.ENVIRONMENTS, (VENV,)),
        }.get(kind, [directory])
        return Way(kind, f"P{next(self._numbers)}", tuple(names))

    def _use_in_turn(self, first, second):
        if first.kind in ways.OPTIONS_OF_RUN:
            self._start(first)
        else:
            self._start()
            self._request(first)
        self._work()

        if self._chance(0.6):
            self._change_source()
        is_shared = self._daemon in (*PERMANENT_DAEMONS, "shared")
        if is_shared and self._chance(0.5 if second.kind in ways.OPTIONS_OF_RUN else 0.15):
            self._steps.append(Step("other-job", ways=(second,)))
        elif second.kind in ways.OPTIONS_OF_RUN:
            self._start(second)
        else:
            self._request(second)
        self._check()

    def _start(self, *inputs):
        self._steps.append(Step("start", ways=inputs))
        self._places = {}
        for way in inputs:
            self._add_place(way)

    def _request(self, way):
        self._steps.append(Step("request", ways=(way,)))
        self._add_place(way)

    def _add_place(self, way):
        self._places[way.place] = UNPACKED if way.kind in ways.ARCHIVES else way.names[0]
        if way.kind in ways.ENVIRONMENTS:
            self._steps.append(Step("python", way.place, VENV))

    def _meanwhile(self):
        if self._chance(0.4):
            self._change_source()
        if self._daemon in PERMANENT_DAEMONS and self._chance(0.06):
            self._steps.append(Step(self._rng.choice(["evict", "evict", "restart"])))

        kinds = ["get-file", "get-directory", "get-directory", *ways.COMMANDS]
        kinds.remove("get-long-list")
        if not self._has_venv:
            kinds.remove("env-command")
        way = self._way(self._rng.choice(kinds))
        if self._daemon in PERMANENT_DAEMONS and self._chance(0.3):
            self._steps.append(Step("other-job", ways=(way,)))
        else:
            self._request(way)

    # --- steps ------------------------------------------------------------------------------------

    def _change_source(self):
        """Usually the data and its index change together. Other files come and go."""
        focus, choice = self._focus, self._rng.choice
        names = [f"{focus}/ref.fa", f"{focus}/ref.fa.fai"] if self._chance(0.7) else []
        for name in (*names, choice([f"{focus}/sub/a.txt", f"{SET}/labels.csv"])):
            action = choice(["source-write", "source-replace", "source-append"])
            self._steps.append(Step(action, name=name))

        if self._chance(0.3):
            self._steps.append(Step("source-write", name=self._new_name(focus, self._files)))
        if self._chance(0.3):
            name = choice(["empty", "run.sh", "large.bin", "relative", "sub/deep/b.txt"])
            self._steps.append(Step("source-remove", name=f"{focus}/{name}"))

    def _change_and_request_again(self):
        """Change the originals of an earlier request, repeat it, and read them."""
        earlier = [way for step in self._steps for way in step.ways]
        earlier = [way for way in earlier if way.kind not in ways.ARCHIVES]
        if not earlier:
            return

        way = self._repetition_of(self._rng.choice(earlier))
        files = [name for name in self._files if os.path.basename(name) in REQUESTED_FILES]
        changed = [name for name in files if is_within(name, way.names[0])]
        for name in changed:
            action, how = self._rng.choice(CHANGES_OF_SOURCES)
            self._steps.append(Step(action, name=name, how=how))

        self._request(way)
        self._steps += [Step("read", way.place, name) for name in changed]

    def _copy_back(self):
        """It may change the originals, so no step follows it."""
        apart = (*ways.ARCHIVES, *ways.ENVIRONMENTS, *ways.MOUNTS)
        places = [place for place in self._places if self._kind_of(place) not in apart]
        if places:
            place = self._rng.choice(places)
            self._steps.append(Step("copy-back", place, self._directory_of(place)))

    def _repetition_of(self, way):
        """The same command, or for an option of `run`, a `get` of its path."""
        place = f"P{next(self._numbers)}"
        if way.kind in ways.COMMANDS and way.kind != "get-copy":
            return Way(way.kind, place, way.names)
        kind = "get-file" if way.names[0] in self._files else "get-directory"
        return Way(kind, place, way.names[:1])

    def _check(self):
        """Look at all that the job has been given, and at what it has written."""
        for place, name in self._places.items():
            if name == VENV:
                self._steps.append(Step("python", place, VENV))
            self._steps.append(Step("walk", place, self._directory_of(place)))
        self._steps += [Step("read", *each) for each in self._written if each[0] in self._places]

    def _directory_of(self, place):
        """Of an environment, the job uses only the package."""
        name = self._places.get(place, SET)
        if name == VENV and self._kind_of(place) in ways.ENVIRONMENTS:
            return self._focus
        return parent_of(name) if name in self._files else name

    def _kind_of(self, place):
        return next(way.kind for step in self._steps for way in step.ways if way.place == place)

    def _work(self):
        for _ in range(self._rng.randint(4, 10)):
            place = (
                SERVER if self._chance(0.12) else self._rng.choice(list(self._places) or [SERVER])
            )
            action = self._rng.choices(list(ACTIONS), list(ACTIONS.values()))[0]
            self._act(action, place)

    def _act(self, action, place):
        choice = self._rng.choice
        within = self._directory_of(place)
        if is_within(parent_of(within), SET) and within != self._focus and self._chance(0.15):
            within = parent_of(within)
        elif within == self._top and self._chance(0.15):
            within = SET
        files = [name for name in self._files if is_within(name, within)]
        directory = choice(
            [name for name in self._directories if is_within(name, within)] or [within]
        )

        name, how = choice(files), ()
        if self._places.get(place) in files and self._chance(0.3):
            name = self._places[place]
        if action == "walk":
            name = directory
        elif action in ("create", "symlink") or (action == "replace" and self._chance(0.15)):
            name = self._new_name(directory, self._files)
        elif action == "mkdir":
            name = self._new_name(directory, self._directories)
        if self._must_stay(name, action):
            return

        if action == "replace":
            how = tuple(each for each, odds in VARIANTS_OF_REPLACE.items() if self._chance(odds))
        elif action == "symlink":
            how = (os.path.relpath(choice(files), directory),)
            if how[0].startswith(".."):
                how = ("nowhere",)
        elif action == "move":
            how = (os.path.basename(self._new_name(parent_of(name), self._files)),)

        self._steps.append(Step("write" if action == "create" else action, place, name, how))
        if action in ("create", "write", "append", "replace", "mkdir", "symlink", "remove"):
            self._written.append((place, name))

    def _must_stay(self, name, action):
        """Later ways ask for these files, and Python reads the package."""
        if name.endswith("/__init__.py"):
            return action in ("replace", "move", "remove")
        is_requested = os.path.basename(name) in REQUESTED_FILES
        return is_requested and action in ("move", "remove") and self._chance(0.7)

    def _new_name(self, directory, known):
        known.append(f"{directory}/added-{next(self._numbers)}")
        return known[-1]
