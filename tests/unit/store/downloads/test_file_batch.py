"""Storing batches of small files."""

from __future__ import annotations

import os
import threading
from pathlib import Path

import pytest

from swarmcache.chunks import CHUNK_SIZE_MIN_BYTES, FileVersion, TinyFile
from swarmcache.disk import Cache
from swarmcache.engine.layout.user_tree import User
from swarmcache.errors import CacheDirUnusable, DiskHangs, LocalError, NoSpace
from swarmcache.store.cache_directory.cache_dir import CacheDir
from swarmcache.store.downloads.file_batch import SLICE_FILES
from swarmcache.store.index.cache_index import CacheIndex
from swarmcache.store.room.space import UNCOUNTED_MAX_BYTES
from swarmcache.system.service.executor import ThreadPool, current_call
from tests.support.cache_checks import assert_right, assert_sound
from tests.support.disk_helpers import (
    CHUNK_BYTES,
    ME,
    a_file,
    fill,
    install_together,
    left_in_partial,
    make_old,
    object_of,
    open_cache,
    publish,
    served_files,
    small_file,
)

OTHER = User(os.geteuid(), "other")
FILES = [
    a_file(100 * number + 1, b"/nfs/%d/%d" % (number % 3, number), number) for number in range(8)
]


def ids(files: list[tuple[FileVersion, bytes]]) -> list[bytes]:
    return [version.version_id for version, _ in files]


def test_a_batch_becomes_replicas_with_links_for_its_users(root: Path) -> None:
    cache = open_cache(root)

    assert install_together(cache, FILES, [ME, OTHER]) == ids(FILES)

    for version, data in FILES:
        for user in (ME, OTHER):
            path = cache.lookups.lookup(version, user)
            assert_right(cache, version.version_id, path, data)
            assert path is not None and os.stat(path).st_mtime_ns == version.mtime_ns
            assert os.stat(path).st_mode & 0o777 == 0o444
    assert left_in_partial(root) == []
    assert_sound(cache, root)
    cache.checks.make_all_durable(ids(FILES))
    cache.close()


def test_an_abandoned_call_releases_its_batchs_reservation(cache: CacheDir) -> None:
    closed = threading.Event()

    def fetch() -> None:
        batch = cache.downloads.begin_batch([version for version, _ in FILES], CHUNK_SIZE_MIN_BYTES)
        call = current_call()
        assert batch is not None and call is not None
        assert cache.status().used_bytes > 0
        call.abandon(DiskHangs("another disk does not answer"))
        batch.close()
        closed.set()

    with pytest.raises(DiskHangs):
        ThreadPool(1).submit(fetch).result(10.0)
    assert closed.wait(10.0)
    assert cache.status().used_bytes == 0


def test_a_batch_that_arrives_after_a_disk_hang_leaves_nothing(cache: CacheDir, root: Path) -> None:
    batch = cache.downloads.begin_batch([version for version, _ in FILES], CHUNK_SIZE_MIN_BYTES)
    assert batch is not None
    cache.partials.close()  # as when the disk responds again
    with pytest.raises(LocalError, match="because the disk hung"):
        batch.install([small_file(*file) for file in FILES], [ME])
    batch.close()
    assert cache.status().file_count == 0
    assert_sound(cache, root)


def test_a_batched_lookup_needs_no_query_per_absent_file(
    root: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    cache = open_cache(root)
    here, absent = FILES[:2], FILES[2:]
    install_together(cache, here, [ME])
    monkeypatch.setattr(CacheIndex, "find_for", lambda *_: pytest.fail("a query for one file"))

    found = cache.lookups.lookup_many([version for version, _ in FILES], ME)

    assert [path is not None for path in found] == [True] * len(here) + [False] * len(absent)
    cache.close()


def test_a_batched_lookup_finds_an_unlinked_replica_among_absent_files(root: Path) -> None:
    cache = open_cache(root)
    install_together(cache, FILES[:1], [OTHER])

    found = cache.lookups.lookup_many([version for version, _ in FILES], ME)

    assert found[0] is not None and os.path.samefile(found[0], object_of(root, FILES[0][0]))
    assert found[1:] == [None] * len(FILES[1:])
    cache.close()


def test_small_files_are_served_unmodified_or_not_at_all(root: Path) -> None:
    cache = open_cache(root)
    install_together(cache, FILES, [ME])
    touched = object_of(root, FILES[2][0])
    os.utime(touched)

    served = served_files(cache, [*ids(FILES), b"n" * 32])

    expected = [small_file(*file) for file in FILES if file is not FILES[2]]
    assert sorted(served, key=lambda file: file.version_id) == sorted(
        expected, key=lambda file: file.version_id
    )
    cache.close()


def test_a_batch_skips_files_that_are_already_known(root: Path) -> None:
    cache = open_cache(root)
    (replica, _), (begun, _), (left, _), (older, data), *others = FILES
    publish(cache, *FILES[0])
    cache.downloads.begin(begun, CHUNK_BYTES)
    cache.downloads.begin(left, CHUNK_BYTES).close()
    former = FileVersion(older.path, older.size_bytes, older.mtime_ns - 1)
    publish(cache, former, data)

    assert install_together(cache, FILES, [ME]) == ids(others)

    assert cache.lookups.lookup(former, ME) is not None
    assert cache.lookups.lookup(replica, ME) is not None
    assert (
        cache.downloads.begin_batch([version for version, _ in FILES], CHUNK_SIZE_MIN_BYTES) is None
    )
    cache.close()


def test_a_file_in_the_way_of_a_link_stays_and_lookup_reports_it(root: Path) -> None:
    cache = open_cache(root)
    publish(cache, *FILES[3])  # makes the directory
    mine = Path(cache.lookups.user_path(FILES[0][0], ME))
    mine.write_text("mine")

    assert install_together(cache, FILES[:3], [ME]) == ids(FILES[:3])

    assert mine.read_text() == "mine"
    with pytest.raises(CacheDirUnusable, match="move it away"):
        cache.lookups.lookup(FILES[0][0], ME)
    assert cache.lookups.lookup(FILES[1][0], ME) is not None
    mine.unlink()
    assert cache.lookups.lookup(FILES[0][0], ME) == str(mine)
    assert_sound(cache, root)
    cache.close()


def test_a_batch_reserves_and_releases_its_space(root: Path) -> None:
    cache = open_cache(root)
    before = cache.status().used_bytes
    batch = cache.downloads.begin_batch([version for version, _ in FILES], CHUNK_SIZE_MIN_BYTES)
    assert batch is not None
    reserved_bytes = cache.status().used_bytes - before
    assert reserved_bytes == 8 * 4096  # a block for each; their manifests share a file

    batch.install([small_file(*file) for file in FILES[:2]], [ME])
    assert cache.status().used_bytes - before == reserved_bytes
    batch.close()

    assert cache.status().used_bytes - before == 2 * 4096
    cache.close()


def test_a_batch_evicts_for_its_space_or_does_not_begin(root: Path) -> None:
    limit_bytes = UNCOUNTED_MAX_BYTES + 9 * 2 * 4096
    cache = open_cache(root, max_usage=lambda _: limit_bytes, min_age_s=3600.0)
    install_together(cache, FILES, [ME])
    more = [a_file(10, b"/nfs/more/%d" % number, 50 + number) for number in range(4)]

    with pytest.raises(NoSpace, match="max_usage"):
        install_together(cache, more, [ME])
    make_old(root, *[version for version, _ in FILES])
    assert install_together(cache, more, [ME]) == ids(more)

    assert [cache.lookups.lookup(version, ME) is None for version, _ in FILES] == [True] * 3 + [
        False
    ] * 5
    assert cache.status().used_bytes <= limit_bytes
    assert_sound(cache, root)
    cache.close()


def test_a_strict_umask_does_not_change_the_mode(root: Path) -> None:
    cache = open_cache(root)
    former = os.umask(0o077)
    try:
        install_together(cache, FILES[:2], [ME])
    finally:
        os.umask(former)
    for version, _ in FILES[:2]:
        assert object_of(root, version).stat().st_mode & 0o777 == 0o444
        assert cache.lookups.lookup(version, ME) is not None
    cache.close()


def test_a_failure_keeps_earlier_slices_and_leaves_nothing_of_the_rest(
    root: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    files = [a_file(10, b"/nfs/many/%d" % number, number) for number in range(SLICE_FILES + 4)]
    cache = open_cache(root)
    renamed, real = [0], os.rename

    def rename_some(*arguments: object, **keywords: object) -> None:
        if renamed[0] > SLICE_FILES + 2:  # each slice has one pack of manifests
            raise OSError(5, "Input/output error")
        real(*arguments, **keywords)  # type: ignore[arg-type]
        renamed[0] += 1

    monkeypatch.setattr(os, "rename", rename_some)
    with pytest.raises(Exception, match="could not store small files"):
        install_together(cache, files, [ME])
    monkeypatch.undo()

    here = [cache.lookups.lookup(version, ME) is not None for version, _ in files]
    assert here == [True] * SLICE_FILES + [False] * 4
    assert left_in_partial(root) == []
    assert_sound(cache, root)
    assert install_together(cache, files, [ME]) == ids(files[SLICE_FILES:])
    cache.close()


def test_a_pack_is_deleted_with_its_last_manifest(root: Path) -> None:
    cache = open_cache(root)
    far = a_file(10, b"/nfs/" + b"d" * 200 + b"/" + b"/".join([b"e" * 200] * 4), 77)
    install_together(cache, [*FILES[:3], far], [ME])
    manifests = [Path(f"{object_of(root, version)}.manifest") for version, _ in FILES[:3]]
    alone = Path(f"{object_of(root, far[0])}.manifest").stat()

    assert len({manifest.stat().st_ino for manifest in manifests}) == 1
    assert alone.st_nlink == 1
    cache.store.drop_if_there(FILES[0][0].version_id)
    assert [cache.serving.manifest(each) is not None for each in ids([*FILES[:3], far])] == [
        False,
        True,
        True,
        True,
    ]
    cache.store.drop_if_there(FILES[1][0].version_id)
    assert manifests[2].stat().st_nlink == 1
    assert_sound(cache, root)
    cache.close()


def test_a_manifest_left_by_a_power_cut_is_replaced(root: Path) -> None:
    cache = open_cache(root)
    for version, _ in FILES[:2]:
        left = Path(f"{object_of(root, version)}.manifest")
        left.parent.mkdir(mode=0o700, exist_ok=True)
        left.write_bytes(b"")

    assert install_together(cache, FILES, [ME]) == ids(FILES)

    assert len(served_files(cache, ids(FILES))) == len(FILES)
    assert_sound(cache, root)
    cache.close()


def test_a_lost_index_is_rebuilt_from_packed_manifests(root: Path) -> None:
    cache = open_cache(root)
    install_together(cache, FILES, [ME])
    used_bytes = cache.status().used_bytes
    cache.close()
    (root / ".swarmcache" / "index.sqlite").unlink()

    cache = open_cache(root)
    list(cache.list_objects())
    good = [version_id for some in cache.checks.recover_undurable() for version_id in some]

    assert sorted(good) == sorted(ids(FILES))
    assert cache.status().used_bytes == used_bytes
    assert len(served_files(cache, ids(FILES))) == len(FILES)
    assert_sound(cache, root)
    cache.close()


def test_ordinary_downloads_work_beside_a_batch(root: Path) -> None:
    cache = open_cache(root)
    batch = cache.downloads.begin_batch([FILES[0][0]], CHUNK_SIZE_MIN_BYTES)
    assert batch is not None
    fill(cache.downloads.begin(FILES[1][0], CHUNK_BYTES), FILES[1][1]).publish([ME])
    stranger = TinyFile(FILES[1][0].version_id, b"d" * 32, b"not asked for")

    assert batch.install([stranger, small_file(*FILES[0])], [ME]) == ids(FILES[:1])

    batch.close()
    assert_sound(cache, root)
    cache.close()


def test_the_cache_facade_stores_and_serves_batches(root: Path) -> None:
    directory = CacheDir(root, min_free=lambda _: 0, max_usage=lambda size_bytes: size_bytes)
    cache = Cache([directory])
    (batch,) = cache.begin_batch([version for version, _ in FILES], CHUNK_SIZE_MIN_BYTES)
    batch.install([small_file(*file) for file in FILES], [ME])
    batch.close()
    assert len(served_files(directory, ids(FILES))) == len(FILES)
    assert cache.begin_batch([version for version, _ in FILES], CHUNK_SIZE_MIN_BYTES) == []
    cache.close()
