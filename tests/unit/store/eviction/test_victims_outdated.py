"""Outdated replicas and extractions go first, but never while anything has them."""

import os
import sqlite3
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest

from swarmcache.chunks import origin_with_identity
from swarmcache.engine.logic.claims import Job
from swarmcache.store.directories.extraction_checks import outdate_extractions
from swarmcache.store.eviction import victims
from swarmcache.store.node.extraction import Extractions
from swarmcache.system.files.process_scan import Mount
from swarmcache.values.locations import VIEW_PREFIX
from tests.support import disk_helpers
from tests.support.directories.cached_trees import open_cache, reopening, user_of
from tests.support.disk_helpers import CHUNK_BYTES, ME, User, a_file, fill, make_old, publish
from tests.support.store.eviction import (
    SIZE_BYTES,
    begin,
    here,
    numbered,
    small_cache,
    unlink_outdated,
)

__all__ = ["open_cache"]  # fixture

PATH = b"/nfs/set.tar"
OTHER = User(ME.uid, "other")


def state(changed_ns, home=""):
    """A version of ``PATH`` and its content. Its mtime falls as its ctime rises."""
    version, data = a_file(SIZE_BYTES, PATH, -changed_ns)
    return replace(version, origin=origin_with_identity(home, 0, "fs:1", changed_ns)), data


OLD, NEW = state(1), state(2)


def remaining(cache):
    cache.keep_limits()
    return here(cache, [OLD[0], NEW[0]])


def marked(cache):
    entries = (entry for page in cache.listing.entries(b"/") for entry in page)
    return [entry.replica.version_id for entry in entries if entry.outdated]


def test_a_version_is_marked_and_then_removed_also_after_a_restart(root):
    with closing(disk_helpers.open_cache(root)) as cache:
        publish(cache, *OLD)
        publish(cache, *NEW)
        cache.checks.make_all_durable([OLD[0].version_id, NEW[0].version_id])

    with closing(disk_helpers.open_cache(root)) as cache:
        assert marked(cache) == [OLD[0].version_id]
        assert remaining(cache) == [False, True]
        assert marked(cache) == []


def test_a_version_that_was_only_prefetched_is_removed_too(cache):
    fill(cache.downloads.begin(OLD[0], CHUNK_BYTES), OLD[1]).publish([])
    publish(cache, *NEW)

    assert remaining(cache) == [False, True]


@pytest.mark.parametrize("keeper", ["hold", "pin", "descriptor", "view", "mount", "other user"])
def test_a_superseded_version_stays_as_long_as_something_has_it(cache, root, monkeypatch, keeper):
    key, copy = OLD[0].version_id, publish(cache, *OLD)[ME.uid]
    mounts = set()
    monkeypatch.setattr(victims, "scan_mounts", lambda _: mounts)
    if keeper == "descriptor":
        fd = os.open(copy, os.O_RDONLY)
    elif keeper == "view":
        with cache.store.lock, cache.editor.links.restamping(key):
            os.link(copy, root / ME.name / "in-a-view")
    elif keeper == "other user":
        cache.lookups.lookup(OLD[0], OTHER)
    publish(cache, *NEW)
    keep, release = {
        "hold": (lambda: cache.store.uses.hold(key), lambda: cache.store.uses.release(key)),
        "pin": (lambda: cache.listing.pin(key, 7), lambda: cache.index.unpin(key, 7)),
        "descriptor": (None, lambda: os.close(fd)),
        "view": (None, (root / ME.name / "in-a-view").unlink),
        "mount": (lambda: mounts.add(Mount(1, PATH, copy.encode() + b"//deleted")), mounts.clear),
        "other user": (None, lambda: cache.lookups.lookup(NEW[0], OTHER)),
    }[keeper]
    if keep is not None:
        keep()

    assert remaining(cache) == [True, True]
    assert marked(cache) == [key]
    release()
    assert remaining(cache) == [False, True]


def test_an_earlier_state_that_is_seen_again_does_not_remove_the_later_one(cache):
    publish(cache, *NEW)
    publish(cache, *OLD)

    assert remaining(cache) == [True, True]
    assert marked(cache) == [NEW[0].version_id]
    assert cache.lookups.lookup(NEW[0], ME)
    assert marked(cache) == [OLD[0].version_id]


def test_a_file_of_another_file_system_supersedes_nothing(cache):
    publish(cache, *OLD)
    publish(cache, *state(2, home="mounted-by-7"))

    assert remaining(cache) == [True, False]


@pytest.mark.parametrize("how", ["lookup", "prefetch"])
def test_a_version_that_is_requested_just_before_its_removal_stays(cache, monkeypatch, how):
    publish(cache, *OLD)
    publish(cache, *NEW)

    def request(*_):
        assert (
            cache.lookups.lookup(OLD[0], ME)
            if how == "lookup"
            else cache.lookups.renew(OLD[0].version_id)
        )

    monkeypatch.setattr(victims.OutdatedCopies, "mark_unpacked", request)

    assert remaining(cache) == [True, True]


@pytest.mark.parametrize("knowledge", ["superseded", "unlinked", "being replaced"])
def test_an_outdated_version_makes_room_before_an_older_live_file(root, knowledge):
    with closing(small_cache(root, 3 if knowledge == "superseded" else 2)) as cache:
        live, _ = numbered(0)
        publish(cache, *numbered(0))
        publish(cache, *OLD)
        make_old(root, OLD[0])
        make_old(root, live, age_s=10**6)
        if knowledge == "unlinked":
            unlink_outdated(cache, OLD[0])
            cache.evictor.remove_superseded()
            assert here(cache, [OLD[0]]) == [True]  # it has no successor
        else:
            publish(cache, *NEW)

        if knowledge != "being replaced":
            begin(cache)

        assert here(cache, [live, OLD[0]]) == [True, False]


def test_a_query_may_name_more_versions_than_sqlite_has_parameters(cache):
    publish(cache, *NEW)
    keys = [*(os.urandom(32) for _ in range(1000)), NEW[0].version_id]
    cache.index.database._reader.setlimit(sqlite3.SQLITE_LIMIT_VARIABLE_NUMBER, 999)

    assert list(cache.index.find_all(keys)) == list(cache.index.find_ready(keys, ME)) == keys[-1:]


def unpacked(cache, changed_ns, variant=b"", source=PATH):
    name = b"set-%d%s" % (changed_ns, variant)
    build = Extractions(cache.trees).begin(ME, name, 4096, 2, source, changed_ns)
    return Path(os.fsdecode(build.commit()))


def test_only_the_extractions_of_earlier_states_of_an_archive_are_removed(open_cache):
    cache = open_cache()
    earlier, of_other = unpacked(cache, 1), unpacked(cache, 1, b"other", b"/nfs/other.tar")
    staying = [of_other, unpacked(cache, 3), unpacked(cache, 3, b"writable"), unpacked(cache, 2)]

    open_cache().keep_limits()

    assert not earlier.exists()
    assert all(path.exists() for path in staying)


def test_each_extraction_with_a_source_is_marked_on_each_disk(open_cache, tmp_path):
    cache = open_cache()
    for variant, source in [(b"a", PATH), (b"b", b""), (b"c", PATH)]:
        unpacked(cache, 1, variant, source)

    with reopening(tmp_path / "empty") as open_empty:
        outdate_extractions([*open_empty().trees.disks(), *cache.trees.disks()], lambda _: True)

    records = [cached.record for cached in cache.trees.disks()[0].all()]
    assert sorted(each.archive for each in records if each.outdated) == [b"set-1a", b"set-1c"]


def test_an_extraction_goes_with_its_superseded_archive(open_cache):
    cache = open_cache()
    (disk,) = cache.disks.all
    publish(disk, *OLD)
    old = unpacked(cache, 1)
    publish(disk, *NEW)

    cache.keep_limits()

    assert not old.exists()
    new = unpacked(cache, 2)
    cache.keep_limits()
    assert new.exists()


@pytest.mark.parametrize("keeper", ["claim", "view", "process", "own job", "handover", "hit"])
def test_an_outdated_extraction_stays_while_a_job_has_it(open_cache, tmp_path, keeper):
    cache = open_cache(min_age_s=3600 if keeper == "handover" else 0)
    (disk,) = cache.disks.all
    if keeper == "own job":
        disk.dedicate_to_job(keeps_used=True, editable=False)
    old, top = unpacked(cache, 1), tmp_path / "cache" / ME.name
    unpacked(cache, 2)
    if keeper == "claim":  # of a job between two steps
        cache.hooks.running_among = lambda _: set()
        cache.claim_directory(Job(ME.uid, "7"), set(), ME, bytes(old))
    elif keeper == "view":
        (top / f"{VIEW_PREFIX.decode()}0" / old.relative_to(top)).mkdir(parents=True)
    elif keeper == "hit":
        assert Extractions(cache.trees).lookup(ME, b"set-1")

    with user_of(old if keeper == "process" else tmp_path):
        cache.keep_limits()

    assert old.exists()


def test_an_outdated_extraction_stays_for_the_minimum_age(open_cache):
    cache = open_cache(min_age_s=3600)
    old = unpacked(cache, 1)
    (cached,) = cache.trees.disks()[0].all()
    unpacked(cache, 2)
    cached.record.used_s -= 600

    cache.keep_limits()

    assert old.exists()


def test_an_outdated_extraction_with_a_jobs_file_stays_until_room_is_needed(open_cache):
    cache = open_cache()
    old = unpacked(cache, 1)
    (old / "result").write_bytes(b"x")
    unpacked(cache, 2)

    cache.keep_limits()

    assert (old / "result").exists()


def test_each_replica_of_a_page_is_judged_by_its_own_names_and_mounts(cache, monkeypatch):
    files = [numbered(number) for number in range(5)]
    copies = [publish(cache, *file)[ME.uid] for file in files]
    keys = [version.version_id for version, _ in files]
    for copy in copies[1:]:
        os.unlink(copy)
    mounts = [Mount(1, b"/mnt", copy.encode() + b"//deleted") for copy in copies[1:3]]
    monkeypatch.setattr(victims, "scan_mounts", lambda _: mounts)

    found = victims.OutdatedCopies(cache.registry).unreachable_replicas([*keys, bytes(32)])

    assert sorted(found) == sorted(keys[3:])


def test_each_outdated_extraction_is_judged_by_its_own_state(open_cache):
    cache = open_cache(min_age_s=3600)
    (disk,) = cache.trees.disks()
    states = [b"current", b"young", b"pinned", b"edited", b"idle"]
    paths = {state: unpacked(cache, 1, state) for state in states}
    records = {it.record.archive.removeprefix(b"set-1"): it.record for it in disk.all()}
    for state, record in records.items():
        record.outdated = state != b"current"
        record.used_s -= 0 if state == b"young" else 7200
    records[b"pinned"].pinned_by = [ME.uid]
    (paths[b"edited"] / "result").write_bytes(b"x")
    edited, idle = records[b"edited"].directory_id, records[b"idle"].directory_id
    outdated = victims.OutdatedCopies(disk)

    assert sorted(outdated.unreachable_extractions()) == sorted([edited, idle])
    assert outdated.without_additions([edited, idle]) == [idle]
