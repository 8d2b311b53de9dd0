"""The rule of the site list, on a real daemon whose list takes 60 to 120 % of its cache.

Once sources and jobs are quiet, the node holds the current version of each listed path that fits
beside the earlier ones, and the list pins nothing else. Until then, a job keeps its files.

``SITE_SEEDS=100:400`` selects other seeds. ``SITE_COMMAND`` names another ``swarmcache`` to test.
"""

import os
import shutil
import signal
import subprocess
import time
from contextlib import ExitStack
from itertools import count
from pathlib import Path
from random import Random

import pytest

from swarmcache.store.room.space import UNCOUNTED_MAX_BYTES
from tests.support.directories.site_list import LIST, copy_of, pins, site
from tests.support.local_daemons import COMMAND
from tests.support.trees import contents, put
from tests.support.users import ANN

__all__ = ["site"]  # fixture

pytestmark = [pytest.mark.slow, pytest.mark.long, pytest.mark.as_root]

SEEDS = range(*map(int, os.environ.get("SITE_SEEDS", "0:2").split(":")))
DAEMON = [os.environ["SITE_COMMAND"]] if "SITE_COMMAND" in os.environ else COMMAND
# All sizes are whole units, and the cache has half a unit more for its overhead. A unit is one
# large file, or a directory of small ones.
UNIT_BYTES = 1280 << 10
INTERVAL_S = 3
SETTLING_MAX_S = 90


def content_of(path):
    return path.read_bytes() if path.is_file() else contents(path)


def files_of(path):
    return sorted(filter(Path.is_file, [path, *path.rglob("*")]))


def units_of(path):
    sizes = {file.stat().st_ino: file.stat().st_size for file in files_of(path)}
    return sum(sizes.values()) // UNIT_BYTES


class History:
    """Seeded sources and a node. The public methods below ``step`` are the possible steps."""

    def __init__(self, site, seed):
        self.site, self.rng, self.numbers = site, Random(seed), count()
        self.jobs = ExitStack()
        self.link = site.sources / "current"
        datasets = [self._new_dataset(), self._new_dataset(), self.link]
        self.link.symlink_to(self._new_dataset())
        self.paths = [*datasets, put(site.sources / "model", 2 * UNIT_BYTES)]

        self.listed = self.rng.sample(self.paths, self.rng.randint(2, 3))
        listed_units = sum(units_of(path.resolve()) for path in self.listed)
        self.room_units = round(listed_units / self.rng.uniform(0.6, 1.2))
        self._start()

    def _new_dataset(self):
        top = self.site.sources / f"dataset-{next(self.numbers)}"
        for _ in range(self.rng.randint(2, 6)):
            self._add_unit(top)
        return top

    def _add_unit(self, top):
        unit = top / f"unit-{next(self.numbers)}"
        if self.rng.random() < 0.7:
            put(unit, UNIT_BYTES)
        else:
            for name in "abcd":
                put(unit / name, UNIT_BYTES // 4)

    def _settings(self):
        limit = UNCOUNTED_MAX_BYTES + self.room_units * UNIT_BYTES + UNIT_BYTES // 2
        cache = f'[cache]\nmax_usage = "{limit}B"\nmin_free = "0B"\nmin_age = "1s"\n'
        return self.site.settings(self.listed, f"{INTERVAL_S}s", cache)

    def _start(self):
        self.node = self.site.daemons.start_daemon("a", self._settings(), command=DAEMON)

    def expected(self):
        """The model: the listed paths that fit, in order."""
        fitting, left_units = [], self.room_units
        for path in self.listed:
            if (units := units_of(path.resolve())) <= left_units:
                fitting.append(path)
                left_units -= units
        return fitting

    def settle(self):
        """Wait until checks that have begun from now on have established the rule."""
        expected, began_s = self.expected(), time.monotonic()
        self.node.process.send_signal(signal.SIGHUP)
        while difference := self._difference(expected, began_s):
            assert time.monotonic() < began_s + SETTLING_MAX_S, f"{difference}\n{self.node.said()}"
            time.sleep(0.4)

        for path in map(Path.resolve, expected):
            is_current = content_of(copy_of(self.node, path)) == content_of(path)
            assert is_current, f"the copy of {path} is outdated"
        assert "Traceback" not in self.node.said(), self.node.said()

    def _difference(self, expected, began_s):
        age_max_s = time.monotonic() - began_s
        rows = (self.node.status()["cluster"] or {}).get("site", [])
        held = {Path(row["path"]): row["oldest_check_s"] for row in rows if row["holders"]}
        if held.keys() != set(expected) or any(age_s > age_max_s for age_s in held.values()):
            return f"expected {expected}, but the status has {rows}"

        pinned = pins(self.node)
        if pinned != {path.resolve(): [LIST] for path in expected}:
            return f"expected {expected}, but the pins are {pinned}"
        return ""

    def step(self):
        path = self.rng.choice(self.listed).resolve()
        steps = [self.rewrite, self.chmod, self.link_elsewhere, self.switch_link, self.edit_list]
        steps += [self.restart, self.fetch_other]
        steps += [self.grow, self.rotate, self.link_within] if path.is_dir() else [self.resize]

        step = self.rng.choice(steps)
        step(path)
        sizes = {each.name: units_of(each.resolve()) for each in self.listed}
        print(f"{step.__name__} {path.name}: {sizes} for {self.room_units} units")

    def rewrite(self, path):
        for file in files_of(path):
            if self.rng.random() < 0.7:
                put(file, file.stat().st_size)

    def resize(self, path):
        put(path, self.rng.randint(1, 5) * UNIT_BYTES)

    def chmod(self, path):
        for file in files_of(path):
            file.chmod(file.stat().st_mode ^ 0o020)

    def link_elsewhere(self, path):
        for file in files_of(path):
            os.link(file, self.site.sources / f"backup-{next(self.numbers)}")

    def link_within(self, path):
        for file in sorted(filter(Path.is_file, path.iterdir()))[:2]:
            os.link(file, path / f"twin-{next(self.numbers)}")

    def grow(self, path):
        for _ in range(self.rng.randint(1, 3)):
            self._add_unit(path)

    def rotate(self, path):
        units = sorted(path.iterdir())
        self.grow(path)
        for unit in self.rng.sample(units, self.rng.randint(1, len(units))):
            shutil.rmtree(unit) if unit.is_dir() else unit.unlink()

    def switch_link(self, _):
        former, new = self.link.resolve(), self.link.with_name("next")
        new.symlink_to(self._new_dataset())
        new.replace(self.link)
        if self.rng.random() < 0.5:
            shutil.rmtree(former)

    def edit_list(self, _):
        self.listed = self.rng.sample(self.paths, self.rng.randint(2, 4))
        self.site.reload(self.node, "a", self._settings())

    def restart(self, _):
        self.node.process.send_signal(signal.SIGHUP)
        time.sleep(self.rng.random())  # so that it may be in the middle of an update
        self.rng.choice([self.node.kill, self.node.end])()
        self._start()

    def fetch_other(self, _):
        self.node.run("get", self._new_dataset(), uid=ANN)

    def start_job(self):
        """Start a user's job that works in the copy of a dataset until ``jobs`` is closed."""
        source = self.rng.choice([path for path in self.listed if path.is_dir()]).resolve()
        copy = Path(os.fsdecode(self.node.run("get", source, uid=ANN).stdout.strip()))
        if copy == source:
            return

        print(f"a job uses {source.name}")
        try:
            job = subprocess.Popen(["cat"], stdin=subprocess.PIPE, cwd=copy, user=ANN)
        except FileNotFoundError:  # it took longer to start than ``min_age``
            return
        self.jobs.enter_context(job)
        self.jobs.callback(self._end_job, copy, contents(copy))

    def _end_job(self, copy, given):
        self.node.process.send_signal(signal.SIGHUP)
        time.sleep(INTERVAL_S)  # for the checks that must spare the job
        is_unchanged = contents(copy) == given
        assert is_unchanged, f"the job has lost files in {copy}"


@pytest.mark.timeout(4 * SETTLING_MAX_S)
@pytest.mark.parametrize("seed", SEEDS)
def test_a_quiet_node_holds_the_current_version_of_what_fits(site, seed):
    history = History(site, seed)
    history.settle()

    for _ in range(2):
        with history.jobs:
            if history.rng.random() < 0.35:
                history.start_job()
            for _ in range(history.rng.randint(1, 3)):
                history.step()
        history.settle()
