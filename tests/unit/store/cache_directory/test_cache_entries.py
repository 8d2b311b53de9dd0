"""Listings, removal and pins of a cache directory."""

from __future__ import annotations

import os
import time
from dataclasses import replace
from pathlib import Path

import pytest

from swarmcache.engine.layout.user_tree import User
from swarmcache.store.cache_directory.cache_dir import CacheDir
from swarmcache.store.cache_directory.cache_listing import Removal
from swarmcache.store.index import cache_index
from swarmcache.store.index.cache_index import CacheIndex
from swarmcache.store.index.rows import USERS_MAX, ListedReplica, Replica, Trust
from swarmcache.system.files.disk_calls import Stamp
from tests.support import users
from tests.support.disk_helpers import (
    CHUNK_BYTES,
    ME,
    a_file,
    change_index,
    killed,
    needs_root,
    object_of,
    open_cache,
    publish,
    recovered,
)

ANN, BEN = User(users.ANN, "ann"), User(users.BEN, "ben")


def listed(cache: CacheDir, path: bytes = b"/", user: User | None = None) -> list[ListedReplica]:
    return [entry for page in cache.listing.entries(path, user) for entry in page]


def paths(cache: CacheDir, path: bytes = b"/", user: User | None = None) -> list[bytes]:
    return [entry.replica.path for entry in listed(cache, path, user)]


# --- listings ------------------------------------------------------------------------------------


def test_a_path_selects_a_file_or_a_whole_directory(cache: CacheDir, root: Path) -> None:
    names = [b"/n/a", b"/n/a!", b"/n/a.hdf", b"/n/a/x", b"/n/a/y\n\xff", b"/n/a0", b"/n/b/a"]
    for seed, name in enumerate(names):
        publish(cache, *a_file(10, name, seed))
    mine = bytes(root) + b"/me"

    assert paths(cache) == names
    assert paths(cache, bytes(root)) == names
    assert paths(cache, b"/n/a") == [b"/n/a", b"/n/a/x", b"/n/a/y\n\xff"]
    assert paths(cache, b"/n/a!") == [b"/n/a!"]
    assert paths(cache, b"/n") == names
    linked = names[1:]  # the directory has replaced /n/a
    assert paths(cache, mine) == paths(cache, mine + b"/n") == linked
    assert paths(cache, mine + b"/n/b") == [b"/n/b/a"]
    for nothing in (b"/m", b"/n/a/x/y", bytes(root) + b"/\xff/n", mine + b"2", mine + b"/n/a/z"):
        assert paths(cache, nothing) == []


def test_a_paged_listing_has_every_replica_once_even_with_equal_paths(
    cache: CacheDir, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(cache_index, "LISTED_ROWS", 3)
    for seed in range(10):
        publish(cache, *a_file(10, b"/n/%d" % (seed // 4), seed))

    pages = list(cache.listing.entries(b"/n"))

    assert [len(page) for page in pages if page] == [3, 3, 3, 1]
    found = [entry.replica.version_id for page in pages for entry in page]
    assert len(set(found)) == 10


def test_an_entry_has_the_copys_path_and_last_use(cache: CacheDir, root: Path) -> None:
    version, data = a_file(3 * CHUNK_BYTES)
    path = publish(cache, version, data)[ME.uid]
    (before,) = listed(cache)
    cache.lookups.lookup(version, ME)
    cache.listing.pin(version.version_id, 7)

    (entry,) = listed(cache)

    assert entry.copies == [os.fsencode(path)]
    assert entry.replica.stamp.size_bytes == len(data)
    assert before.replica.last_used_s < entry.replica.last_used_s, "known before it is written down"
    assert entry.pinned_by == (7,)
    assert entry.replica.trusted
    change_index(root, "UPDATE replica SET trust = 0")
    assert not listed(cache)[0].replica.trusted


def test_a_read_by_a_process_counts_as_the_last_use(cache: CacheDir, root: Path) -> None:
    publish(cache, *a_file(10))  # which sets the atime
    cache.flush()
    change_index(root, "UPDATE replica SET last_used_s = 1.0")

    (entry,) = listed(cache)

    assert entry.replica.last_used_s == pytest.approx(time.time(), abs=60)


@needs_root
def test_a_user_sees_only_their_own_files_and_paths(cache: CacheDir, root: Path) -> None:
    both, other = a_file(10, b"/n/both", 1), a_file(10, b"/n/other", 2)
    publish(cache, *both, ANN, BEN)
    publish(cache, *other, ANN)
    of_ann = bytes(root) + b"/ann"

    assert paths(cache, b"/", BEN) == paths(cache, b"/n", BEN) == [b"/n/both"]
    assert paths(cache, b"/", User(BEN.uid, "ann")) == []
    assert [entry.copies for entry in listed(cache, b"/", BEN)] == [[bytes(root) + b"/ben/n/both"]]
    assert paths(cache, of_ann, BEN) == []
    assert paths(cache, of_ann, ANN) == paths(cache, of_ann) == [b"/n/both", b"/n/other"]
    assert [len(entry.copies) for entry in listed(cache)] == [2, 1]
    assert cache.listing.owner_of(of_ann + b"/n") == "ann"
    assert cache.listing.owner_of(b"/n") is cache.listing.owner_of(bytes(root)) is None


def test_an_entry_lists_a_bounded_number_of_users(tmp_path: Path) -> None:
    index = CacheIndex(str(tmp_path / "index"))
    stamp = Stamp(1, 2, 3, 4)
    row = Replica(b"v" * 32, b"/n", 1, 1, Trust.DOUBTFUL, stamp, 1.0, 1.0, 1.0)
    index.insert([row])
    index.doubt(row.version_id, [User(uid, f"user{uid}") for uid in range(USERS_MAX + 1)])
    for uid in range(USERS_MAX + 1):
        index.pin(row.version_id, uid)

    [[entry], []] = index.entries(b"/n")

    assert len(entry.links) == len(entry.pinned_by) == USERS_MAX
    assert [
        [e.links for e in page] for page in index.entries(name=f"user{USERS_MAX}", uid=USERS_MAX)
    ] == [[(User(USERS_MAX, f"user{USERS_MAX}"),)]]
    index.close()


# --- removal and pins ----------------------------------------------------------------------------


@needs_root
def test_the_file_is_deleted_with_its_last_link(cache: CacheDir, root: Path) -> None:
    version, data = a_file(2 * CHUNK_BYTES)
    made = publish(cache, version, data, ANN, BEN)
    version_id = version.version_id

    assert cache.listing.remove(version_id, ME) is Removal.ABSENT
    assert cache.listing.remove(version_id, ANN) is Removal.UNLINKED
    assert not os.path.exists(made[ANN.uid])
    assert cache.lookups.lookup(version, BEN) == made[BEN.uid]
    assert Path(made[BEN.uid]).read_bytes() == data

    assert cache.listing.remove(version_id, ANN) is Removal.ABSENT
    assert cache.listing.remove(version_id, BEN) is Removal.GONE
    assert cache.lookups.lookup(version, BEN) is None
    assert not object_of(root, version).exists()
    assert cache.status().used_bytes == 0


def test_a_pinned_file_is_removed_only_by_force(cache: CacheDir) -> None:
    version, data = a_file(10)
    publish(cache, version, data)
    cache.listing.pin(version.version_id, ME.uid)

    assert cache.listing.remove(version.version_id, ME) is Removal.PINNED
    assert cache.listing.remove(version.version_id) is Removal.PINNED
    assert cache.lookups.lookup(version, ME) is not None
    assert cache.listing.remove(version.version_id, ME, even_pinned=True) is Removal.GONE

    publish(cache, version, data)
    assert listed(cache)[0].pinned_by == (), "a pin goes with what its user removes"


@needs_root
def test_a_file_that_another_user_has_pinned_outlives_all_links(cache: CacheDir) -> None:
    version, data = a_file(10)
    publish(cache, version, data, ANN)
    cache.listing.pin(version.version_id, 0)

    assert cache.listing.remove(version.version_id, ANN) is Removal.UNLINKED
    assert [(entry.links, entry.pinned_by) for entry in listed(cache)] == [((), (0,))]
    assert cache.listing.remove(version.version_id) is Removal.PINNED
    assert cache.listing.remove(version.version_id, even_pinned=True) is Removal.GONE


@needs_root
def test_pins_move_to_the_next_version_with_the_links(cache: CacheDir) -> None:
    former, data = a_file(10)
    latter = replace(former, mtime_ns=former.mtime_ns + 1)
    publish(cache, former, data, ANN, BEN)
    for uid in (0, ANN.uid, BEN.uid):
        cache.listing.pin(former.version_id, uid)

    publish(cache, latter, data, ANN)
    pins = {entry.replica.version_id: entry.pinned_by for entry in listed(cache)}
    assert pins == {former.version_id: (BEN.uid,), latter.version_id: (0, ANN.uid)}

    cache.lookups.lookup(latter, BEN)
    pins = {entry.replica.version_id: entry.pinned_by for entry in listed(cache)}
    assert pins == {former.version_id: (), latter.version_id: (0, ANN.uid, BEN.uid)}


def test_an_unverified_replica_can_be_removed(cache: CacheDir, root: Path) -> None:
    version, data = a_file(10)
    (path,) = publish(cache, version, data).values()
    change_index(root, "UPDATE replica SET trust = 0")

    assert cache.listing.remove(version.version_id, ME) is Removal.GONE
    assert not os.path.exists(path)


@needs_root
def test_unlinking_an_unverified_replica_leaves_it_unverified(cache: CacheDir, root: Path) -> None:
    version, data = a_file(10)
    made = publish(cache, version, data, ANN, BEN)
    change_index(root, "UPDATE replica SET trust = 0")

    assert cache.listing.remove(version.version_id, ANN) is Removal.UNLINKED
    assert not os.path.exists(made[ANN.uid])
    assert cache.lookups.lookup(version, BEN) is None
    assert recovered(cache) == [version.version_id]
    assert cache.lookups.lookup(version, BEN) == made[BEN.uid]


@needs_root
@pytest.mark.slow
@pytest.mark.parametrize("last", ["doubt", "unlink", "settle"])
def test_a_kill_during_an_unlink_does_not_lose_the_file(root: Path, last: str) -> None:
    script = f"""
        version, data = a_file(10)
        ann, ben = User({ANN.uid}, "ann"), User({BEN.uid}, "ben")
        publish(cache, version, data, ann, ben)
        whole = cache.index.{last}
        def once(*arguments):
            whole(*arguments)
            die()
        cache.index.{last} = once
        cache.listing.remove(version.version_id, ann)
    """
    killed(root, script)

    cache = open_cache(root)
    version, data = a_file(10)
    assert recovered(cache) == [version.version_id]
    path = cache.lookups.lookup(version, BEN)
    assert path is not None and Path(path).read_bytes() == data
    assert cache.listing.remove(version.version_id, ANN) in (Removal.UNLINKED, Removal.ABSENT)
    assert cache.listing.remove(version.version_id, BEN) is Removal.GONE
    cache.close()
