"""A replica stays known, and in its place, while it is checked."""

import mmap
import os
import shutil
import subprocess
from contextlib import ExitStack, nullcontext
from itertools import chain
from pathlib import Path

import pytest

from swarmcache.engine.layout.user_tree import User
from swarmcache.errors import LocalError, NoSpace
from swarmcache.store.cache_directory.cache_listing import Removal
from tests.support.directories.cached_trees import (
    ME,
    MIB,
    open_cache,
    remove_outdated,
    store,
    version_of,
)
from tests.support.directories.kept_files import touch
from tests.support.store.repairs import begin, corrupt, finish

__all__ = ["open_cache"]  # fixture

OTHER = User(ME.uid, "other")
OLD, NEW = b"o" * (MIB + 1), b"n" * (MIB + 2)
VERSION = version_of(b"/d/file", OLD)

before_or_during_the_check = pytest.mark.parametrize("is_open", [False, True])


def suspect(cache, *, is_open=True):
    """Two users' paths of a touched replica, and its repair if that ``is_open``."""
    paths = [store(cache, b"/d/file", OLD, user) for user in (ME, OTHER)]
    touch(paths[0])
    assert cache.lookup(VERSION, ME) is None
    return *paths, begin(cache, VERSION) if is_open else None


@before_or_during_the_check
def test_a_suspect_replica_is_listed_and_charged_once(open_cache, is_open):
    cache = open_cache()
    suspect(cache, is_open=is_open)

    [entry] = chain.from_iterable(cache.entries(b"/d/file"))

    assert (set(entry.links), entry.replica.trusted) == ({ME, OTHER}, False)
    assert cache.status().used_bytes == entry.replica.stored_bytes


@before_or_during_the_check
def test_a_new_version_replaces_a_suspect_replica(open_cache, is_open):
    cache = open_cache()
    mine, theirs, repair = suspect(cache, is_open=is_open)

    assert theirs.read_bytes() == OLD
    store(cache, b"/d/file", NEW, OTHER)
    finish(repair or begin(cache, VERSION), OLD)

    assert (mine.read_bytes(), theirs.read_bytes()) == (OLD, NEW)
    assert cache.lookup(VERSION, ME) == str(mine), "the new link has not spoilt the check"


@before_or_during_the_check
def test_a_suspect_sibling_can_be_found_outdated(open_cache, is_open):
    cache = open_cache()
    _, theirs, repair = suspect(cache, is_open=is_open)
    inode = theirs.stat().st_ino

    remove_outdated(cache, theirs, OTHER)
    finish(repair or begin(cache, VERSION), OLD)

    assert cache.disks.all[0].store.tree.linked_inode(OTHER, b"/d/file") != inode


def test_a_removed_replica_is_not_repaired(open_cache):
    cache = open_cache()
    mine, theirs, _ = suspect(cache, is_open=False)

    assert cache.remove(VERSION.version_id, None) is Removal.GONE

    assert cache.take_damaged() == {VERSION.version_id: None}
    assert not (mine.exists() or theirs.exists())


def test_a_replica_that_is_removed_during_its_check_stays_removed(open_cache):
    cache = open_cache()
    mine, _, repair = suspect(cache)
    assert cache.remove(VERSION.version_id, None) is Removal.GONE

    with pytest.raises(LocalError, match="removed while it was checked"):
        finish(repair, OLD)
    repair.discard()

    assert not mine.exists()
    assert cache.status().used_bytes == 0


@pytest.mark.parametrize("keeps_mtime", [False, True])
@pytest.mark.parametrize("is_relinked", [False, True])
def test_a_change_behind_the_check_is_noticed(open_cache, keeps_mtime, is_relinked):
    cache = open_cache()
    mine, _, repair = suspect(cache)
    list(repair.recover())
    corrupt(mine, keeps_mtime=keeps_mtime)
    if is_relinked:
        cache.remove(VERSION.version_id, OTHER)

    repair.publish(())

    assert cache.lookup(VERSION, ME) is None
    finish(begin(cache, VERSION), OLD)
    assert mine.read_bytes() == OLD


@pytest.mark.parametrize("change", ["rename", "write", "closed mapping", "open mapping"])
def test_only_a_write_spoils_the_second_check(open_cache, change):
    cache = open_cache()
    mine, _, first = suspect(cache)
    touch(mine)
    finish(first, OLD)
    assert cache.lookup(VERSION, ME) is None
    second = begin(cache, VERSION)
    list(second.recover())

    before = mine.stat()
    touch(mine)
    with ExitStack() as stack:
        if change == "rename":
            mine.rename(mine.with_name("away")).rename(mine)
        elif change == "write":
            corrupt(mine)
        else:
            mine.chmod(0o600)
            with mine.open("r+b") as file:
                stack.enter_context(mmap.mmap(file.fileno(), 1))[0] ^= 1
        if change == "closed mapping":
            stack.close()
        os.utime(mine, ns=(before.st_atime_ns, before.st_mtime_ns))
        second.publish(())

    assert cache.lookup(VERSION, ME) == (str(mine) if change == "rename" else None)


@before_or_during_the_check
@pytest.mark.parametrize("is_pinned", [False, True])
def test_a_young_corrupt_replica_gives_its_room_unless_it_is_pinned(open_cache, is_open, is_pinned):
    cache = open_cache(room_mib=2, min_age_s=3600)
    corrupt(store(cache, b"/d/file", OLD))
    assert cache.lookup(VERSION, ME) is None
    if is_pinned:
        cache.pin(VERSION.version_id, ME.uid)
    if is_open:
        list(begin(cache, VERSION).recover())

    cache.disks.all[0].store.uses.hold(version_of(b"/e/other", NEW).version_id)  # a client waits
    with pytest.raises(NoSpace) if is_pinned else nullcontext():
        store(cache, b"/e/other", NEW)

    assert cache.disks.all[0].store.knows(VERSION.version_id) == is_pinned


def test_a_program_that_runs_is_repaired_in_a_new_file(open_cache):
    cache = open_cache()
    program = Path(shutil.which("sh")).read_bytes() + OLD
    version = version_of(b"/d/sh", program)
    path = store(cache, version.path, program)
    cache.pin(version.version_id, ME.uid)
    path.chmod(0o755)
    with path.open("r+b") as file:
        os.pwrite(file.fileno(), b"!", len(program) - 1)

    with subprocess.Popen([path], stdin=subprocess.PIPE):
        assert cache.lookup(version, ME) is None
        finish(begin(cache, version), program)

    [entry] = chain.from_iterable(cache.entries(version.path))
    assert path.read_bytes() == program
    assert cache.lookup(version, ME) == str(path)
    assert set(entry.pinned_by) == {ME.uid}
    assert cache.disks.all[0].account.reserved_bytes() == 0


def test_the_links_go_as_soon_as_the_check_finds_a_corrupt_chunk(open_cache):
    cache = open_cache()
    mine, theirs, _ = suspect(cache, is_open=False)
    corrupt(mine, keeps_mtime=True)
    repair = begin(cache, VERSION)

    list(repair.recover())
    assert not (mine.exists() or theirs.exists())

    finish(repair, OLD)
    assert (mine.read_bytes(), theirs.read_bytes()) == (OLD, OLD)


@pytest.mark.parametrize("is_modified", [False, True])
def test_an_unlink_leaves_a_replica_that_eviction_spares_as_it_was(open_cache, is_modified):
    cache = open_cache()
    mine, _ = (store(cache, b"/d/file", OLD, user) for user in (ME, OTHER))
    uses = cache.disks.all[0].store.uses

    assert uses.leave(VERSION.version_id, float("inf"))
    assert cache.disks.all[0].store.checked(VERSION.version_id) is None
    if is_modified:
        corrupt(mine, keeps_mtime=True)
    cache.remove(VERSION.version_id, OTHER)
    uses.left(VERSION.version_id)

    assert cache.lookup(VERSION, ME) == (None if is_modified else str(mine))


def test_a_write_during_a_change_of_links_is_noticed_by_the_check(open_cache):
    cache = open_cache()
    mine, _, repair = suspect(cache)
    list(repair.recover())

    with cache.disks.all[0].editor.links.restamping(VERSION.version_id):
        corrupt(mine)
    repair.publish(())

    assert cache.lookup(VERSION, ME) is None
