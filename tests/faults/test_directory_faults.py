"""Directories and extractions under a failing call, a kill or a power cut at any moment.

Whatever happened, an answer has exactly the content of its snapshot or archive, the next request
succeeds, and removing all that the cache knows of leaves no file.
"""

import math
import os
import shutil
import time
from contextlib import suppress
from pathlib import Path
from random import Random

import pytest

from swarmcache.disk import Cache
from swarmcache.engine.wire.snapshot import Entry, Kind
from swarmcache.errors import LocalError
from swarmcache.store.directories import trash
from swarmcache.store.node.extraction import Extractions
from swarmcache.system.files import disk_calls
from tests.support.crash_states import Disk, Recorder, in_order
from tests.support.descriptors import open_descriptors
from tests.support.directories.cached_trees import ME, MIB, Link, Tree, content
from tests.support.faulty_disk import FAULTS, CallCounter, FaultyDisk, KilledAt
from tests.support.store.fault_sweeps import ALL_FAULTS, SEED, STATES, place
from tests.support.watched_disk import watched

__all__ = ["place"]  # fixture

pytestmark = [pytest.mark.slow, pytest.mark.timeout(3600)]

SAMPLE = 6  # calls for each fault, unless FAULTS=all
LARGE = bytes(MIB + 1)
OLD = Tree("/d", {"same": b"s", "sub/a": b"1", "sub/gone": b"1", "x/y": LARGE, "z": Link(b"sub")})
PART = Tree("/d/sub", {"a": b"2", "new": b"2"})
NEW = Tree(
    "/d",
    {"same": b"s", "sub/a": b"3", "x": b"was a directory", "z/a": LARGE + b"3"},
    extra=[Entry(b"twin", Kind.HARD_LINK, target=b"same")],
)
FRESH = Tree("/fresh", {"a": b"4", "sub/b": b"4"})
CONTENTS = {FRESH: FRESH.files, OLD: OLD.files, PART: PART.files, NEW: NEW.files | {b"twin": b"s"}}
UNPACKED = b"unpacked"


def open_cache(root):
    return Cache.open([root], min_free=lambda _: 0, max_usage=lambda _: 1 << 40, min_age_s=0.0)


def extract(cache, write):
    build = Extractions(cache.trees).begin(ME, b"archive", 4096, 2)
    try:
        write(os.path.join(build.path, b"file"))
        build.commit()
    finally:
        build.abort()


def write_plainly(path):
    Path(os.fsdecode(path)).write_bytes(UNPACKED)


def life(cache, write=write_plainly):
    """The steps of a daemon that continues after each failure. Returns the failures."""
    steps = [
        lambda: assert_equal(PART, PART.get(cache)),
        lambda: assert_equal(FRESH, FRESH.get(cache)),
        cache.look_after,
        lambda: extract(cache, write),
        lambda: assert_equal(NEW, NEW.get(cache)),
        cache.look_after,
        lambda: evict(cache, lambda record: record.root != NEW.root),
    ]
    failures = []
    for step in steps:
        try:
            step()
        except (LocalError, KeyError) as error:  # the latter: a large file got no link
            failures.append(error)
    return failures


def evict(cache, wanted):
    for disk in cache.disks.all:
        ids = [each.record.directory_id for each in disk.registry.all() if wanted(each.record)]
        with disk.gate.visit():
            disk.remover.take_directories_away(ids, math.inf)


def assert_equal(tree, copy):
    assert content(copy) == {name.decode(): data for name, data in CONTENTS[tree].items()}


def prepare(root):
    cache = open_cache(root)
    OLD.get(cache)
    cache.disks.all[0].checks.make_all_durable(list(cache.disks.all[0].index.trusted_ids()))
    cache.close()


def assert_recovers(root):
    cache = open_cache(root)
    try:
        (disk,) = cache.disks.all
        list(disk.list_objects())
        list(disk.checks.recover_undurable())
        for tree in CONTENTS:
            condition = {"digest": tree.snapshot.digest, "scanned_s": time.time()}
            if found := cache.trees.lookup(tree.source, ME, (), **condition):
                assert_equal(tree, Path(os.fsdecode(found.path)))
        if path := Extractions(cache.trees).lookup(ME, b"archive"):
            assert content(Path(os.fsdecode(path))) == {"file": UNPACKED}
        assert_equal(NEW, NEW.get(cache))
        evict(cache, lambda _: True)
        for version_id in list(cache.replicas()):
            cache.drop(version_id)
        assert content(root / ME.name) == {} and cache.status().used_bytes == 0
        assert os.listdir(root / ".swarmcache/trees") == []
    finally:
        cache.close()


def run_watched(root, watcher):
    prepare(root)
    cache = open_cache(root)
    with watched(watcher):
        failures = life(cache)
        with suppress(LocalError):
            cache.close()
    return failures


def failure_of(action, root):
    try:
        action()
        assert_recovers(root)
    except Exception as error:
        return f"{type(error).__name__}: {error}"
    finally:
        shutil.rmtree(root)
    return None


@pytest.fixture(autouse=True)
def _no_processes_are_examined(monkeypatch):
    """The calls on /proc differ from run to run, and are not those of a disk."""
    monkeypatch.setattr(
        "swarmcache.store.directories.protection.Protection.in_use",
        lambda *_, **__: set(),
    )


@pytest.fixture(autouse=True)
def _evicted_copies_go_through_the_trash(monkeypatch):
    monkeypatch.setattr(trash, "INODES_MIN", 0)


def calls_of_a_life(root):
    counter = CallCounter()
    assert run_watched(root, counter) == []
    assert_recovers(root)
    shutil.rmtree(root)
    return counter.calls


def chosen(calls, numbers, seed):
    firsts = list({calls[number]: number for number in reversed(numbers)}.values())
    return numbers if ALL_FAULTS else Random(seed).sample(firsts, min(SAMPLE, len(firsts)))


@pytest.mark.parametrize("fault", FAULTS, ids=str)
def test_a_failing_call_leaves_no_bad_copy_and_no_file_without_an_owner(place, fault):
    root = place / "cache"
    calls = calls_of_a_life(root)
    numbers = chosen(calls, [n for n, call in enumerate(calls) if fault.can_hit(call)], str(fault))

    def run(number):
        open_before = len(open_descriptors())
        run_watched(root, FaultyDisk(number, fault))
        assert len(open_descriptors()) <= open_before, "a descriptor was left open"

    failures = {n: failure_of(lambda n=n: run(n), root) for n in numbers}

    assert {
        f"{n} {calls[n].name} {calls[n].stack[:3]}": why for n, why in failures.items() if why
    } == {}


def test_a_kill_before_any_change_leaves_no_bad_copy_and_no_file_without_an_owner(place):
    root = place / "cache"
    calls = calls_of_a_life(root)
    changing = [
        n for n, call in enumerate(calls) if FAULTS[2].can_hit(call) or call.name == "symlink"
    ]

    def run(number):
        if not (child := os.fork()):
            try:
                run_watched(root, KilledAt(number))
            finally:
                os._exit(1)
        assert os.WIFSIGNALED(os.waitpid(child, 0)[1]), "it lived on"

    failures = {
        n: failure_of(lambda n=n: run(n), root) for n in changing[:: 1 if ALL_FAULTS else 15]
    }

    assert {
        f"{n} {calls[n].name} {calls[n].stack[:3]}": why for n, why in failures.items() if why
    } == {}


def test_a_power_cut_leaves_no_bad_copy_and_no_file_without_an_owner(root, monkeypatch):
    monkeypatch.setattr(disk_calls, "_renameat2", None)  # the recorder knows only plain renames
    prepare(root)
    recorder, random = Recorder(root.parent), Random(SEED)

    def write(path):
        fd = recorder.call("open", (path, os.O_CREAT | os.O_WRONLY), {}, os.open)
        recorder.call("pwrite", (fd, UNPACKED, 0), {}, os.pwrite)
        os.close(fd)

    with watched(recorder):
        cache = open_cache(root)
        assert life(cache, write) == []
        cache.close()
    legal = list(in_order(recorder, random))
    failures = {}
    for state in legal if STATES == "all" else random.sample(legal, int(STATES)):
        top = root.parent.with_name(root.parent.name + "-recorded")
        root.parent.rename(top)  # a record names its large files by their absolute paths
        try:
            root.parent.mkdir()
            with watched(Disk.after(recorder.top, recorder.records, state).build(root.parent)):
                failures[state] = failure_of(lambda: None, root)
        finally:
            shutil.rmtree(root.parent)
            top.rename(root.parent)
    recorder.close()

    assert {(state.length, len(state.lost)): why for state, why in failures.items() if why} == {}
