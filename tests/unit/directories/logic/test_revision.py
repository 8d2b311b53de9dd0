"""Which part of a directory is cached if the whole does not fit."""

import random

import pytest

from swarmcache.directories.logic import revision
from swarmcache.directories.logic.revision import DirectoryQuota, OverQuota, Revision
from swarmcache.engine.wire.directories import Quota
from swarmcache.engine.wire.snapshot import Entry, Kind, Snapshot, encode_snapshot
from swarmcache.run.logic.room import InputRoom, files_that_fit

KIB, MIB, GIB = 1 << 10, 1 << 20, 1 << 30


def snapshot_of(sizes, mtimes_ns=None):
    """``sizes``: of the files, by name."""
    entries = {}
    for name, size in sizes.items():
        mtime_ns = (mtimes_ns or {}).get(name, 1)
        entries[name] = Entry(name.encode(), Kind.FILE, size, mtime_ns)
        while name := name.rpartition("/")[0]:
            entries[name] = Entry(name.encode(), Kind.DIRECTORY)
    return Snapshot(encode_snapshot(entries[name] for name in sorted(entries)))


def cut(snapshot, portion_bytes, subtrees_max=20_000, cached=frozenset(), block_bytes=4 * KIB):
    allowed = DirectoryQuota(
        Quota(0, portion_bytes, subtrees_max), b"/nfs/data", block_bytes, cached
    )
    try:
        revised = Revision({}, False, None, 0, False, allowed).apply(snapshot.data, snapshot.digest)
    except OverQuota:
        return Snapshot(encode_snapshot([]))
    return revised.snapshot


def names_in(snapshot, *kinds):
    return {entry.name for entry in snapshot.entries() if entry.kind in (kinds or [Kind.FILE])}


def random_files(rng, prefix="", depth=3):
    sizes = {}
    for number in range(rng.choice([1, 3, 8] if depth else [1, 5, 40])):
        if depth and rng.random() < 0.5:
            sizes |= random_files(rng, f"{prefix}d{number}/", depth - 1)
        else:
            sizes[f"{prefix}f{number}"] = rng.randrange(1, rng.choice([KIB, MIB, 50 * MIB]))
    return sizes


@pytest.mark.parametrize("seed", range(20))
def test_portions_keep_their_quota_grow_with_it_and_keep_what_is_cached(seed):
    rng = random.Random(seed)
    whole = snapshot_of(random_files(rng))
    subtrees_max = rng.choice([5, 20_000])

    smaller = Snapshot(encode_snapshot([]))
    for quota_bytes in sorted(rng.randrange(1, 2 * whole.size_bytes + 2) for _ in range(5)):
        part = cut(whole, quota_bytes, subtrees_max)
        cached = names_in(smaller, Kind.FILE, Kind.DIRECTORY)
        with_links = {entry.name.rpartition(b"/")[0] for entry in part.originals}

        assert part.size_bytes <= quota_bytes
        assert names_in(smaller) <= names_in(part)
        assert len({name.count(b"/") for name in with_links if name}) == len(with_links - {b""})
        assert names_in(cut(whole, 1, subtrees_max, cached)) == names_in(smaller)
        assert names_in(cut(whole, quota_bytes, subtrees_max, cached)) <= names_in(part)
        smaller = part


@pytest.mark.parametrize(
    "sizes",
    [
        {f"{number}.tar": GIB for number in range(6)},
        {f"{number}.tar": GIB for number in range(500)},
        {f"train/{kind}/{number}.jpg": 100 * KIB for kind in range(100) for number in range(30)},
        {f"{number}.jpg": 100 * KIB for number in range(3000)},
        {"all.tar": 3 * GIB, **{f"parts/{number}": 70 * MIB for number in range(100)}},
    ],
    ids=["few shards", "many shards", "classes", "flat", "one huge file"],
)
def test_half_of_a_dataset_of_one_and_a_half_disks_is_cached(sizes):
    whole = snapshot_of(sizes)
    disk_bytes = whole.size_bytes * 2 // 3

    part = cut(whole, InputRoom(disk_bytes, 0).portion_bytes)

    assert whole.size_bytes / 2 <= part.size_bytes <= 0.9 * disk_bytes


@pytest.mark.parametrize("block_bytes", [4 * KIB, 64 * KIB])
def test_tiny_files_take_a_whole_block_of_the_room(block_bytes):
    sizes = {f"{kind}/{number}": 100 for kind in range(20) for number in range(20)}
    room = InputRoom(200 * block_bytes, 0, block_bytes)

    part = cut(snapshot_of(sizes), room.portion_bytes, block_bytes=block_bytes)
    named = files_that_fit(room, {b"huge": GIB} | {name.encode(): 100 for name in sizes})

    assert 100 < part.files <= 180
    assert 100 < len(named) <= 180


def test_an_environment_comes_before_data_and_its_packages_are_not_split():
    packages = {
        f"venv/lib/site-packages/{name}/{number}.py": MIB for name in "ab" for number in range(10)
    }
    shards = {f"{number}.tar": MIB for number in range(100)}
    whole = snapshot_of({"venv/pyvenv.cfg": 1, **packages, **shards})

    assert names_in(cut(whole, 25 * MIB)) > {name.encode() for name in packages}
    assert cut(whole, 15 * MIB).size_bytes == 10 * MIB + 1


def test_a_flat_directory_gives_no_more_files_than_can_be_mounted(monkeypatch):
    whole = snapshot_of({f"{number}.jpg": KIB for number in range(100)})

    assert cut(whole, GIB, subtrees_max=10).files == 10
    monkeypatch.setattr(revision, "SPLIT_ENTRIES_MAX", 99)
    assert cut(whole, GIB, subtrees_max=10).files == 0


def test_recent_work_shows_in_what_is_left_out():
    whole = snapshot_of({"a": MIB, "runs/1/big": GIB, "runs/2/big": 2 * GIB}, {"runs/2/big": 7})

    originals = {entry.name: entry.mtime_ns for entry in cut(whole, 2 * MIB).originals}

    assert originals == {b"runs/1/big": 1, b"runs/2": 7}
