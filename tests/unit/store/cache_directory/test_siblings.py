"""Which outdated copies go when a client reports them."""

import os
from dataclasses import replace
from pathlib import Path
from unittest import mock

import pytest

from swarmcache.engine.logic.claims import Job
from swarmcache.engine.wire.local import Outdated, Treatment
from tests.support.directories.cached_trees import (
    Link,
    Tree,
    open_cache,
    remove_outdated,
    store,
    user_of,
    version_of,
)
from tests.support.disk_helpers import ME

__all__ = ["open_cache"]  # fixture
VERSION_ID = version_of(b"/d/file", b"old").version_id
NOTED = {Treatment.NOTE, Treatment.NOTE_FOR_ALL}
KEPT = {Treatment.KEEP, *NOTED}
WANTED = {*KEPT, Treatment.REMOVE_UNWANTED}
OF_COPIES = {*WANTED, Treatment.REMOVE}
NEWER = replace(version_of(b"/d/other", b""), origin=f" 0 id {1 << 62}")
# The treatments after which a copy stays.
KEEPERS = {
    "nothing": KEPT,
    "resting job": KEPT,
    "earlier job of this cache": KEPT,
    "old directory": KEPT,
    "running job": WANTED,
    "job of this cache": WANTED,
    "young directory": WANTED,
    "resting job's directory": WANTED,
    "used directory": WANTED,
    "pin": OF_COPIES,
    "hold": OF_COPIES,
}


@pytest.mark.parametrize("treatment", [each for each in Treatment if each in OF_COPIES])
@pytest.mark.parametrize("keeper", KEEPERS)
def test_an_outdated_copy_stays_only_for_a_keeper(open_cache, keeper, treatment):
    cache = open_cache(min_age_s=3600 if keeper == "young directory" else 0)
    (disk,) = cache.disks.all
    path = Path(cache.own_path(b"/d/file", ME))
    if keeper == "job of this cache":
        disk.dedicate_to_job(keeps_used=True, editable=False)
    if keeper.endswith("directory"):
        Tree("/d", {"file": b"old"}).get(cache)
    else:
        store(cache, b"/d/file", b"old")
    if keeper == "earlier job of this cache":
        disk.dedicate_to_job(keeps_used=True, editable=False)
    elif keeper in ("resting job", "running job"):
        cache.claim_files(Job(ME.uid, "7"), set(), ME, [bytes(path)])
        cache.hooks.running_among = lambda jobs: jobs if keeper == "running job" else set()
    elif keeper == "resting job's directory":
        cache.claim_directory(Job(ME.uid, "7"), set(), ME, bytes(path.parent))
        cache.hooks.running_among = lambda _: set()
    elif keeper == "pin":
        cache.pin(VERSION_ID, ME.uid)
    elif keeper == "hold":
        cache.disks.hold(VERSION_ID)

    with user_of(path.parent if keeper == "used directory" else "/"):
        stays = remove_outdated(cache, path, treatment=treatment)

    assert stays == os.path.lexists(path) == (treatment in KEEPERS[keeper])
    assert cache.trees.has_unrenewed_beside(ME, NEWER) == (treatment in NOTED)


@pytest.mark.parametrize("entry", ["added", "writable", "directory", "other inode", "missing"])
def test_what_is_no_outdated_copy_is_left_alone_and_not_fetched(open_cache, entry):
    cache = open_cache()
    copy = Tree("/d", {"file": b"old", "lock.mdb": b"lock", "directory/a": b"a"}).get(cache)
    (copy / "added").write_text("by a job")
    (copy / "added").chmod(0o444)
    path = copy / {"writable": "lock.mdb", "other inode": "file"}.get(entry, entry)
    inode = 1 if entry in ("other inode", "missing") else path.stat().st_ino

    for treatment in Treatment:
        assert cache.trees.treat_outdated(Outdated([bytes(path)], [inode], treatment), ME) == []

    assert path.exists() == (entry != "missing")


def test_all_directories_that_had_a_removed_file_know_it_even_after_a_crash(open_cache):
    cache = open_cache()
    Tree("/top", {"d/file": b"old"}).get(cache)
    copy = Tree("/top/d", {"file": b"old"}).get(cache)
    cache.disks.all[0].flush()

    assert not remove_outdated(cache, copy / "file")

    records = [cached.record for cached in open_cache(killed=True).trees.disks()[0].all()]
    assert [bool(record.replaced) for record in records] == [True, True]


def test_no_link_dangles_after_the_removal_of_its_target(open_cache):
    cache = open_cache()
    copy = Tree("/d", {"file": b"old", "latest": Link(b"file")}).get(cache)

    assert not remove_outdated(cache, copy / "file")

    assert os.readlink(copy / "latest") == "/d/latest"


def test_a_scan_from_before_a_removal_does_not_answer_for_the_directory(open_cache):
    cache = open_cache()
    (disk,) = cache.trees.disks()
    path = store(cache, b"/d/file", b"old")

    with mock.patch.object(disk.history, "note_current") as mark:
        remove_outdated(cache, path)

    mark.assert_called_once_with(ME, b"/d/file")


def test_a_note_concerns_only_later_changes_and_ends_with_its_copy(open_cache):
    cache = open_cache()
    remove_outdated(cache, store(cache, b"/d/file", b"old"), treatment=Treatment.NOTE)
    older = replace(NEWER, origin=" 0 id 1")

    assert not cache.trees.has_unrenewed_beside(ME, older)
    assert cache.trees.has_unrenewed_beside(ME, NEWER)

    store(cache, b"/d/file", b"new")
    assert not cache.trees.has_unrenewed_beside(ME, NEWER)
    assert not cache.trees.disks()[0].unrenewed


def test_a_note_for_all_concerns_earlier_changes_too_and_stays_one(open_cache):
    cache = open_cache()
    path = store(cache, b"/d/file", b"old")

    for treatment in (Treatment.NOTE, Treatment.NOTE_FOR_ALL, Treatment.NOTE):
        remove_outdated(cache, path, treatment=treatment)

    assert cache.trees.has_unrenewed_beside(ME, replace(NEWER, origin=" 0 id 1"))


@pytest.mark.parametrize("runs", [False, True])
def test_a_replacement_is_deferred_only_for_a_running_job(open_cache, runs):
    cache = open_cache()
    path, new = store(cache, b"/d/file", b"old"), version_of(b"/d/file", b"new")
    cache.claim_files(Job(ME.uid, "7"), set(), ME, [bytes(path)])
    cache.hooks.running_among = lambda jobs: jobs if runs else set()

    cache.trees.defer_replacement(ME, new)

    assert cache.trees.deferred_copy(ME, new) == (bytes(path) if runs else None)
    assert cache.trees.deferred_copy(ME, version_of(b"/d/file", b"old")) is None
    # The download may fail, and nothing new is beside the old copy yet.
    assert not cache.trees.has_unrenewed_beside(ME, NEWER)

    # The client may now die after it has replaced a sibling, and before it replaces this file.
    cache.trees.begin_renewal(ME, new)
    assert cache.trees.has_unrenewed_beside(ME, NEWER) == runs
