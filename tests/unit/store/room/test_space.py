"""Disk limits beyond plain bytes: sparse files, inodes, outdated versions, and ZFS."""

import os
import subprocess
from dataclasses import replace
from pathlib import Path
from random import Random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from swarmcache.chunks import FileVersion
from swarmcache.errors import NoSpace
from swarmcache.store.room.space import UNCOUNTED_MAX_BYTES, Demand
from swarmcache.system.files import disk_calls, sparse
from tests.support.directories.cached_trees import Tree, reopening, store
from tests.support.disk_helpers import (
    CHUNK_BYTES,
    ME,
    a_file,
    fill,
    install_together,
    object_of,
    open_cache,
    publish,
    recovered,
    write,
)

MIB = 1 << 20


def small_cache(root, room_bytes, **options):
    return open_cache(root, max_usage=lambda _: room_bytes + UNCOUNTED_MAX_BYTES, **options)


def test_a_file_that_fits_is_not_refused_for_the_failed_eviction_of_another(root):
    cache = small_cache(root, MIB)
    cache.account.evicting_for = Demand(FileVersion(b"/nfs/huge", 2 * MIB, 1), 2 * MIB)

    cache.downloads.begin(FileVersion(b"/nfs/small", 100, 1), CHUNK_BYTES)

    cache.close()


def allocated_bytes(file):
    return 512 * os.stat(file).st_blocks


def sparse_file(size_bytes, data_bytes, estimate_bytes):
    data = (bytes(MIB) + Random(1).randbytes(data_bytes)).ljust(size_bytes, b"\0")
    return FileVersion(b"/nfs/data.mdb", size_bytes, 1, data_bytes=estimate_bytes), data


@pytest.fixture
def own_disk(root):
    """A cache directory on a tmpfs of 64 MiB and 400 inodes that no other process writes to."""
    root.mkdir()
    subprocess.run(["mount", "-ttmpfs", "-osize=64m,nr_inodes=400,mode=755", "d", root], check=True)
    yield root / "cache"
    subprocess.run(["umount", "--lazy", root], check=True)


# --- sparse files ---------------------------------------------------------------------------------


@settings(derandomize=True, deadline=None)
@given(st.lists(st.sampled_from([0, 0, 0, 0, 7]), max_size=40).map(bytes), st.integers(0, 9))
def test_runs_cover_the_data_and_find_every_block_of_zeros(data, offset):
    found = list(sparse.runs(memoryview(data), offset, bytes(4)))
    marks = [is_zero for start, end, is_zero in found for _ in range(start, end)]
    starts = [at - (at + offset) % 4 for at in range(len(data))]
    assert marks == [not any(data[max(start, 0) : start + 4]) for start in starts]


def test_a_piece_of_a_sparse_file_is_written_on_both_sides_of_a_hole(cache):
    version, _ = sparse_file(16 * MIB, 5000, 8192)
    partial = cache.downloads.begin(version, CHUNK_BYTES)
    piece = b"before" + bytes(MIB) + b"after"

    partial.write_piece(0, piece)

    assert os.pread(partial.file.fd, len(piece), 0) == piece
    assert partial.data_bytes in range(1, MIB // 4)


def test_a_sparse_file_stays_sparse_and_is_charged_for_its_data(root):
    version, data = sparse_file(16 * MIB, 5000, 8192)
    cache = small_cache(root, MIB)
    partial = cache.downloads.begin(version, CHUNK_BYTES)
    write(partial, data, MIB // CHUNK_BYTES)
    cache.close()

    cache = small_cache(root, MIB)  # resumed after a restart
    partial = cache.downloads.begin(version, CHUNK_BYTES)
    assert len(list(partial.recover())) == 1
    partial.write_piece(0, b"left by a read that failed")
    path = fill(partial, data).publish([ME])[ME.uid]

    assert Path(path).read_bytes() == data
    assert allocated_bytes(path) <= cache.status().used_bytes < MIB // 4
    cache.close()

    (root / ".swarmcache" / "index.sqlite").unlink()
    cache = small_cache(root, MIB)
    list(cache.list_objects())
    assert recovered(cache) == [version.version_id]
    assert allocated_bytes(path) <= cache.status().used_bytes < MIB // 4

    os.utime(path)  # a modified copy is verified again, within the same space
    assert cache.lookups.lookup(version, ME) is None
    [damaged] = cache.serving.take_damaged().values()
    assert allocated_bytes(cache.downloads.begin(damaged.version, CHUNK_BYTES).file.fd) < MIB // 4
    cache.close()


@pytest.mark.parametrize("can_punch", [True, False])
def test_more_data_than_estimated_never_exceeds_the_limit(root, monkeypatch, can_punch):
    if not can_punch:
        monkeypatch.setattr(sparse, "punch_hole", lambda *_: False)
    version, data = sparse_file(16 * MIB, 8 * MIB if can_punch else 1, MIB)
    cache = small_cache(root, 6 * MIB)
    partial = cache.downloads.begin(version, CHUNK_BYTES)
    with pytest.raises(NoSpace, match=r"cache\.max_usage"):
        fill(partial, data)
    assert MIB < allocated_bytes(partial.file.fd) <= cache.status().used_bytes <= 6 * MIB
    cache.close()


@pytest.mark.parametrize(("data_mib", "estimate_mib"), [(4, 1), (15, 0)])
def test_a_wrong_estimate_evicts_only_for_a_file_that_may_fit(root, data_mib, estimate_mib):
    cache = small_cache(root, 8 * MIB, min_age_s=0)
    old = a_file(4 * MIB, b"/nfs/old")
    publish(cache, *old)
    version, data = sparse_file(16 * MIB, data_mib * MIB, estimate_mib * MIB)
    if estimate_mib:
        assert Path(publish(cache, version, data)[ME.uid]).read_bytes() == data
    else:
        with pytest.raises(NoSpace):
            publish(cache, version, data)
    assert (cache.lookups.lookup(old[0], ME) is None) == bool(estimate_mib)
    cache.close()


@pytest.mark.box
@pytest.mark.parametrize("data_bytes", [None, 20 * MIB])
def test_space_that_fallocate_only_claims_to_reserve_is_not_counted_twice(
    own_disk, monkeypatch, data_bytes
):
    monkeypatch.setattr(disk_calls, "_magic_of", lambda _: disk_calls._ZFS_MAGIC)
    monkeypatch.setattr(disk_calls, "_fallocate", lambda *_: 0)  # as ZFS does
    cache = open_cache(own_disk, min_free=lambda _: 20 * MIB)
    first, second = (FileVersion(p, 21 * MIB, 1, data_bytes=data_bytes) for p in (b"/a", b"/b"))
    cache.downloads.begin(first, MIB)
    with pytest.raises(NoSpace, match=r"cache\.min_free"):
        cache.downloads.begin(second, MIB)
    cache.close()

    cache = open_cache(own_disk, min_free=lambda _: 20 * MIB)
    cache.downloads.begin(second, MIB)  # the first one takes no space until it is resumed
    with pytest.raises(NoSpace, match=r"cache\.min_free"):
        cache.downloads.begin(first, MIB)
    cache.close()


# --- inodes ---------------------------------------------------------------------------------------


@pytest.mark.box
@pytest.mark.parametrize("restarts", [1, 2])
def test_a_cache_opens_and_evicts_without_a_free_inode(own_disk, restarts):
    with reopening(own_disk) as reopen:
        tree = Tree("/d", {f"sub/{n}": b"1" for n in range(100)})
        paths = [tree.get(reopen()), store(reopen(), b"/file", b"1")]

    for turn in range(restarts):
        for number in range(os.statvfs(own_disk).f_favail):
            (own_disk.parent / f"{turn}.{number}").touch()
        open_cache(own_disk).close()
    for number in range(os.statvfs(own_disk).f_favail):
        (own_disk.parent / str(number)).touch()
    cache = open_cache(own_disk, min_free=lambda size: size // 2, min_age_s=0)
    cache.keep_limits()
    cache.flush()
    cache.registry.trash.empty()

    assert not any(path.exists() for path in paths)
    assert os.statvfs(own_disk).f_favail > 100
    cache.close()


@pytest.mark.box
@pytest.mark.parametrize("together", [1, 5])
def test_copies_are_evicted_to_keep_inodes_free(own_disk, together):
    cache = open_cache(own_disk, min_free=lambda size: size // 4, min_age_s=0)
    for start in range(0, 100, together):
        files = [a_file(9, b"/nfs/%d/f" % n, n) for n in range(start, start + together)]
        if together == 1:
            publish(cache, *files[0])
        else:
            assert len(install_together(cache, files, [ME])) == together
        assert os.statvfs(own_disk).f_favail >= 100
    assert 10 < cache.status().file_count < 100

    for number in range(os.statvfs(own_disk).f_favail - 80):  # a job takes inodes
        (own_disk.parent / str(number)).touch()
    cache.keep_limits()
    assert os.statvfs(own_disk).f_favail >= 100
    cache.close()


@pytest.mark.box
@pytest.mark.parametrize("limit", ["min_free", "max_usage"])
def test_the_refusal_names_inodes_and_the_limit(own_disk, limit):
    cache = open_cache(own_disk, **{limit: lambda size: size // 2})

    def fill_the_cache():
        for number in range(100):
            publish(cache, *a_file(9, b"/nfs/%d" % number, number))

    with pytest.raises(NoSpace, match=rf"not enough free inodes: .*min_age.*cache\.{limit}"):
        fill_the_cache()
    cache.close()


# --- outdated versions ----------------------------------------------------------------------------


@pytest.mark.parametrize("kept_by", [None, "open", "hold", "pin", "room", "too big", "other mount"])
def test_an_outdated_version_is_evicted_only_if_that_is_needed_and_enough(root, kept_by):
    cache = small_cache(root, (9 if kept_by == "room" else 5) * MIB)
    old, data = a_file(3 * MIB)
    path = publish(cache, old, data)[ME.uid]
    new = replace(old, mtime_ns=2, size_bytes=(6 if kept_by == "too big" else 3) * MIB)
    if kept_by == "other mount":
        new = replace(new, origin="mounted-by-1000 1000")
    elif kept_by == "hold":
        cache.store.uses.hold(old.version_id)
    elif kept_by == "pin":
        cache.listing.pin(old.version_id, ME.uid)

    with open(path if kept_by == "open" else os.devnull):
        if kept_by in (None, "room"):
            assert (
                cache.estimates.wanted_bytes(new, CHUNK_BYTES) <= cache.estimates.attainable_bytes()
            )
            cache.downloads.begin(new, CHUNK_BYTES)
        else:
            with pytest.raises(NoSpace):
                cache.downloads.begin(new, CHUNK_BYTES)

    assert object_of(root, old).exists() == os.path.exists(path) == (kept_by is not None)
    cache.close()
