"""Which outdated copies go when a client reports them."""

import os
from pathlib import Path

import pytest

from swarmcache.engine.logic.claims import Job
from swarmcache.engine.wire.local import Outdated
from tests.support.directories.cached_trees import (
    Tree,
    open_cache,
    remove_outdated,
    store,
    version_of,
)
from tests.support.disk_helpers import ME

__all__ = ["open_cache"]  # fixture
VERSION_ID = version_of(b"/d/file", b"old").version_id
# The least that a request must spare for a copy with each keeper to stay.
SPARES = ["none", "wanted", "all"]
KEEPERS = {
    "nothing": "all",
    "resting job": "all",
    "earlier job of this cache": "all",
    "running job": "wanted",
    "job of this cache": "wanted",
    "directory": "wanted",
    "pin": "none",
    "hold": "none",
}


@pytest.mark.parametrize("spare", SPARES)
@pytest.mark.parametrize("keeper", KEEPERS)
def test_an_outdated_copy_stays_only_for_a_keeper_that_is_spared(open_cache, keeper, spare):
    cache = open_cache()
    (disk,) = cache.disks.all
    path = Path(cache.own_path(b"/d/file", ME))
    if keeper == "job of this cache":
        disk.dedicate_to_job(keeps_used=True, editable=False)
    Tree("/d", {"file": b"old"}).get(cache) if keeper == "directory" else store(
        cache, b"/d/file", b"old"
    )
    if keeper == "earlier job of this cache":
        disk.dedicate_to_job(keeps_used=True, editable=False)
    elif keeper in ("resting job", "running job"):
        cache.claim_files(Job(ME.uid, "7"), set(), ME, [bytes(path)])
        cache.hooks.running_among = lambda jobs: jobs if keeper == "running job" else set()
    elif keeper == "pin":
        cache.pin(VERSION_ID, ME.uid)
    elif keeper == "hold":
        cache.disks.hold(VERSION_ID)

    stays = remove_outdated(cache, path, spare=spare)

    assert stays == os.path.lexists(path) == (SPARES.index(spare) >= SPARES.index(KEEPERS[keeper]))


@pytest.mark.parametrize("entry", ["added", "writable", "directory", "other inode", "missing"])
def test_what_is_no_outdated_copy_is_left_alone_and_not_fetched(open_cache, entry):
    cache = open_cache()
    copy = Tree("/d", {"file": b"old", "lock.mdb": b"lock", "directory/a": b"a"}).get(cache)
    (copy / "added").write_text("by a job")
    (copy / "added").chmod(0o444)
    path = copy / {"writable": "lock.mdb", "other inode": "file"}.get(entry, entry)
    inode = 1 if entry in ("other inode", "missing") else path.stat().st_ino

    for spare in SPARES:
        assert not cache.trees.remove_outdated(bytes(path), Outdated([b"/"], [inode], spare), ME)

    assert path.exists() == (entry != "missing")
