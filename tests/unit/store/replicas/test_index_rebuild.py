"""A lost, corrupt or old cache index: every file is served again without being fetched."""

from __future__ import annotations

import logging
import os
import shutil
import sqlite3
import threading
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import pytest

from swarmcache.errors import LocalError, NoSpace
from swarmcache.store.cache_directory.cache_dir import CacheDir
from swarmcache.store.index.cache_index import CacheIndex
from swarmcache.store.index.database import LOG_SIZE_MAX_BYTES
from swarmcache.store.room.space import UNCOUNTED_MAX_BYTES
from tests.support.disk_helpers import (
    CHUNK_BYTES,
    ME,
    User,
    a_file,
    change_index,
    fill,
    killed,
    left_in_partial,
    needs_root,
    object_of,
    open_cache,
    publish,
    recovered,
    run_as,
)
from tests.support.disk_helpers import make_old as grow_old
from tests.support.users import ANN, BEN


def index_of(root: Path) -> Path:
    return root / ".swarmcache" / "index.sqlite"


def list_objects(cache: CacheDir) -> None:
    for _ in cache.list_objects():
        pass


def damage_pages(index: Path) -> None:
    """Overwrite all pages but the first, so that the corruption shows only on use."""
    data = bytearray(index.read_bytes())
    data[4096:] = b"\xa5" * (len(data) - 4096)
    index.write_bytes(data)


def make_old(index: Path) -> None:
    change_index(index.parent.parent, "PRAGMA user_version = 1")


def test_other_programs_files_cause_no_eviction_during_the_rebuild(root: Path) -> None:
    def max_usage(_: int) -> int:
        return UNCOUNTED_MAX_BYTES + (1 << 20)  # the disk has more

    versions = [a_file(9000, b"/nfs/%d" % number, number) for number in range(3)]
    cache = open_cache(root, max_usage=max_usage)
    for version, data in versions:
        publish(cache, version, data)
    cache.close()
    grow_old(root, *(version for version, _ in versions))
    index_of(root).unlink()

    cache = open_cache(root, max_usage=max_usage)
    for _ in cache.list_objects():
        cache.keep_limits()
    cache.keep_limits()
    assert set(recovered(cache)) == {version.version_id for version, _ in versions}
    cache.close()


RUINS = [
    lambda index: index.write_bytes(b"garbage " * 1000),
    lambda index: os.truncate(index, 5000),
    lambda index: os.truncate(index, 0),
    lambda index: index.unlink(),
    damage_pages,
    make_old,
]


@pytest.mark.parametrize("ruin", RUINS)
def test_every_file_is_served_again_after_any_index_loss(
    root: Path, ruin: Callable[[Path], None], caplog: pytest.LogCaptureFixture
) -> None:
    other = User(ME.uid, "other")
    cache = open_cache(root)
    files = [a_file(5000 * i, b"/nfs/%d" % i, i) for i in range(4)]
    for version, data in files:
        publish(cache, version, data, ME, other)
    cache.close()
    before = {path: path.stat() for path in root.glob("*/nfs/*")}
    ruin(index_of(root))

    cache = open_cache(root)
    warnings = [r.message for r in caplog.records if r.levelno >= logging.WARNING]
    assert len(warnings) == 1
    assert "rebuilding it from the files" in warnings[0]
    list_objects(cache)
    assert cache.status().file_count == 4
    assert all(cache.lookups.lookup(version, ME) is None for version, _ in files), (
        "not digested yet"
    )
    assert set(recovered(cache)) == {version.version_id for version, _ in files}

    for version, data in files:
        for user in (ME, other):
            path = cache.lookups.lookup(version, user)
            assert path is not None
            assert Path(path).read_bytes() == data
    assert {path: path.stat().st_ino for path in before} == {
        path: status.st_ino for path, status in before.items()
    }
    for version, _ in files:
        cache.store.drop_if_there(version.version_id)
    assert not list(root.glob("*/nfs")), "a link was forgotten"
    cache.close()
    assert len([r for r in caplog.records if r.levelno >= logging.WARNING]) == 1
    assert sorted(os.listdir(root / ".swarmcache")) == [
        "form-1",
        "form-2",
        "form-3",
        "index.sqlite",
        "index.sqlite.spare",
        "lock",
        "objects",
        "partial",
    ]


@pytest.mark.parametrize("listed", [False, True])
def test_an_unverified_file_is_served_once_its_own_chunks_are_hashed(
    root: Path, listed: bool
) -> None:
    other = User(ME.uid, "other")
    version, data = a_file(5 * CHUNK_BYTES)
    cache = open_cache(root)
    path = Path(publish(cache, version, data, other, ME)[ME.uid])
    inode = path.stat().st_ino
    cache.close()
    index_of(root).unlink()
    cache = open_cache(root)
    if listed:
        list_objects(cache)

    # A different chunk size from the one proposed now.
    partial = cache.downloads.begin(version, 2 * CHUNK_BYTES)
    assert len(dict(partial.recover())) == 5
    assert partial.complete
    assert cache.status().used_bytes == 6 * CHUNK_BYTES
    assert Path(partial.publish([ME])[ME.uid]) == path
    assert path.stat().st_ino == inode, "it was copied"
    assert cache.lookups.lookup(version, ME) == str(path)
    list_objects(cache)
    assert cache.status().used_bytes == 6 * CHUNK_BYTES

    # A link that the index does not know is still removed with the copy.
    assert os.stat(cache.lookups.user_path(version, other)).st_ino == inode
    cache.store.drop_if_there(version.version_id)
    assert not list(root.glob("*/nfs"))
    assert cache.status().used_bytes == 0
    cache.close()


def test_only_the_corrupt_chunk_of_an_unverified_file_is_fetched(root: Path) -> None:
    version, data = a_file(5 * CHUNK_BYTES)
    cache = open_cache(root)
    path = Path(publish(cache, version, data)[ME.uid])
    cache.close()
    index_of(root).unlink()
    path.chmod(0o600)
    with path.open("r+b") as file:
        file.seek(3 * CHUNK_BYTES)
        file.write(bytes(10))

    cache = open_cache(root)
    partial = cache.downloads.begin(version, CHUNK_BYTES)
    assert [chunk for chunk, _ in partial.recover()] == [0, 1, 2, 4]
    assert not path.exists(), "wrong bytes in a user's directory"
    path = Path(fill(partial, data).publish([ME])[ME.uid])
    assert path.read_bytes() == data
    cache.close()


def test_incomplete_pairs_are_removed_and_foreign_files_stay(
    root: Path, caplog: pytest.LogCaptureFixture
) -> None:
    cache = open_cache(root)
    files = [a_file(5000, b"/nfs/%d" % i, i) for i in range(5)]
    for version, data in files:
        publish(cache, version, data)
    cache.close()
    whole, no_manifest, no_object, cut_short, wrong_name = (object_of(root, v) for v, _ in files)
    index_of(root).unlink()
    no_manifest.with_name(no_manifest.name + ".manifest").unlink()
    no_object.unlink()
    cut_short.chmod(0o600)
    os.truncate(cut_short, 10)
    wrong_name.with_name(wrong_name.name + ".manifest").write_bytes(
        whole.with_name(whole.name + ".manifest").read_bytes()
    )
    others = {whole.parent / "notes", whole.parent / "notes.manifest"}
    for other in others:
        other.write_text("mine")

    cache = open_cache(root)
    list_objects(cache)
    assert set(recovered(cache)) == {files[0][0].version_id}
    left = {path for path in (root / ".swarmcache" / "objects").glob("*/*") if path.is_file()}
    assert left == {whole, whole.with_name(whole.name + ".manifest"), *others}
    assert len([r for r in caplog.records if "removed 4 " in r.message]) == 1
    cache.close()


def test_a_directorys_first_object_may_arrive_during_its_scan(
    root: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The directory did not exist when it was listed, but the row does."""
    cache = open_cache(root)
    version, data = a_file(CHUNK_BYTES)
    rows_of = CacheIndex.listed

    def listed(index: CacheIndex, first_byte: int) -> set[bytes]:
        if first_byte == version.version_id[0]:
            publish(cache, version, data)
        return rows_of(index, first_byte)

    monkeypatch.setattr(CacheIndex, "listed", listed)
    list_objects(cache)

    path = cache.lookups.lookup(version, ME)
    assert path is not None
    assert Path(path).read_bytes() == data
    cache.close()


def test_a_row_without_files_is_deleted(root: Path) -> None:
    cache = open_cache(root)
    version, data = a_file(5000)
    path = Path(publish(cache, version, data)[ME.uid])
    shutil.rmtree(object_of(root, version).parent)
    list_objects(cache)
    assert cache.status().file_count == 0
    assert not path.exists()
    cache.close()


def test_rows_lost_in_a_power_cut_are_restored(root: Path) -> None:
    """The object was durable already; the last commits of the index were not."""
    cache = open_cache(root)
    version, data = a_file(5000)
    publish(cache, version, data)
    cache.close()
    change_index(root, "DELETE FROM replica")

    cache = open_cache(root)
    list_objects(cache)
    assert recovered(cache) == [version.version_id]
    cache.close()


def test_links_whose_rows_were_lost_are_removed_with_the_copy(root: Path) -> None:
    cache = open_cache(root)
    version, data = a_file(5000)
    path = Path(publish(cache, version, data, User(ME.uid, "other"), ME)[ME.uid])
    change_index(root, "DELETE FROM link")

    cache.store.drop_if_there(version.version_id)
    assert not path.exists()
    assert not list(root.glob("*/nfs"))
    cache.close()


def test_a_commit_during_the_scan_is_not_mistaken_for_an_incomplete_pair(root: Path) -> None:
    cache = open_cache(root)
    version, data = a_file(5000)
    publish(cache, version, data)
    change_index(root, "DELETE FROM replica")
    where = object_of(root, version)
    where.rename(root / "away")
    slices = cache.list_objects()
    next(slices)  # lists the only directory that is not empty
    (root / "away").rename(where)

    for _ in slices:
        pass
    assert where.exists()
    list_objects(cache)
    assert recovered(cache) == [version.version_id]
    cache.close()


@pytest.mark.slow
def test_a_kill_while_an_object_becomes_a_partial_file_loses_nothing(root: Path) -> None:
    version, data = a_file(5 * CHUNK_BYTES)
    for call in ("rename", "unlink"):
        script = f"""
            version, data = a_file(5 * CHUNK_BYTES)
            publish(cache, version, data, ME)
            cache.checks.make_durable(version.version_id)
            os.{call} = lambda *names, **directories: die()
            cache.downloads.begin(version, CHUNK_BYTES)
        """
        killed(root, script)
        cache = open_cache(root)
        list_objects(cache)
        recovered(cache)
        if cache.lookups.lookup(version, ME) is None:
            partial = cache.downloads.begin(version, CHUNK_BYTES)
            assert len(dict(partial.recover())) == 5
            partial.publish([ME])
        path = cache.lookups.lookup(version, ME)
        assert path is not None
        assert Path(path).read_bytes() == data
        cache.store.drop_if_there(version.version_id)
        assert cache.status().used_bytes == 0
        assert left_in_partial(root) == []
        cache.close()


def test_all_used_space_counts_as_cached_until_the_index_is_complete(
    root: Path,
) -> None:
    cache = open_cache(root)
    publish(cache, *a_file(5000))
    cache.close()
    index_of(root).unlink()
    cache = open_cache(root, max_usage=lambda _: UNCOUNTED_MAX_BYTES + (1 << 20))
    with pytest.raises(NoSpace, match="max_usage"):
        cache.downloads.begin(a_file(5000, b"/nfs/new")[0], CHUNK_BYTES)
    list_objects(cache)
    cache.downloads.begin(a_file(5000, b"/nfs/new")[0], CHUNK_BYTES).discard()
    cache.close()


def test_last_use_comes_from_the_atime_and_hashing_is_not_a_use(root: Path) -> None:
    version, data = a_file(5000)
    cache = open_cache(root)
    publish(cache, version, data)
    cache.close()
    index_of(root).unlink()
    os.utime(object_of(root, version), ns=(10**18, version.mtime_ns))

    cache = open_cache(root)
    list_objects(cache)
    recovered(cache)
    cache.close()
    connection = sqlite3.connect(index_of(root))
    assert connection.execute("SELECT last_used_s FROM replica").fetchall() == [(1e9,)]
    connection.close()
    assert object_of(root, version).stat().st_atime_ns == 10**18


@pytest.mark.slow
def test_the_index_log_stays_short_under_load(root: Path) -> None:
    version, data = a_file(5000)
    cache = open_cache(root)
    publish(cache, version, data)
    cache.close()
    index = CacheIndex(str(index_of(root)))
    change_bytes_max = 16 << 10  # three pages with their headers
    changes = 0

    def write() -> None:
        nonlocal changes
        for changes in range(5000):  # some 60 MiB of log
            index.touch({version.version_id: float(changes)})

    writer = threading.Thread(target=write)
    writer.start()
    log = index_of(root).with_name("index.sqlite-wal")
    longest_bytes = 0
    while writer.is_alive():
        index.totals()
        changes_before = changes
        index.database.shorten_log()
        log_bytes = log.stat().st_size
        # The writer continues while this thread is delayed.
        written_since_bytes = (changes + 1 - changes_before) * change_bytes_max
        longest_bytes = max(longest_bytes, log_bytes - written_since_bytes)
    writer.join()
    index.close()

    assert longest_bytes <= LOG_SIZE_MAX_BYTES


@needs_root
def test_the_links_of_all_users_are_found_again(root: Path) -> None:
    bob, eve = User(ANN, "bob"), User(BEN, "eve")
    version, data = a_file(5000)
    cache = open_cache(root)
    publish(cache, version, data, bob, eve)
    cache.close()
    index_of(root).unlink()
    cache = open_cache(root)
    list_objects(cache)
    assert recovered(cache) == [version.version_id]
    index = CacheIndex(str(index_of(root)))
    assert set(index.links(version.version_id)) == {bob, eve}
    index.close()
    path = cache.lookups.lookup(version, bob)
    assert path is not None
    assert run_as(bob.uid, "cat", path).stdout == data

    cache.store.drop_if_there(version.version_id)
    assert [os.listdir(root / name) for name in ("bob", "eve")] == [[], []]
    cache.close()


@pytest.mark.slow
def test_corruption_found_later_raises_and_a_restart_repairs_it(root: Path) -> None:
    cache = open_cache(root)
    for i in range(300):  # so many that the look-up has pages to read
        publish(cache, *a_file(0, b"/nfs/%d" % i, i))
    cache.close()
    index = index_of(root)
    connection = sqlite3.connect(index)
    [(page,)] = connection.execute(
        "SELECT rootpage FROM sqlite_master WHERE name = 'sqlite_autoindex_replica_1'"
    )
    connection.close()
    with index.open("r+b") as file:
        file.seek(4096 * (page - 1))
        file.write(b"\xa5" * 4096)

    cache = open_cache(root)
    with pytest.raises(LocalError, match="restart the daemon to rebuild it"):
        cache.lookups.lookup(a_file(0, b"/nfs/7", 7)[0], ME)
    cache.close()
    cache = open_cache(root)
    list_objects(cache)
    assert len(recovered(cache)) == 300
    assert cache.lookups.lookup(a_file(0, b"/nfs/7", 7)[0], ME) is not None
    cache.close()


def test_an_older_index_keeps_its_rows_and_drops_the_unused_sql_index(
    root: Path,
) -> None:
    cache = open_cache(root)
    version, data = a_file(10)
    publish(cache, version, data)
    cache.close()
    change_index(root, "CREATE INDEX replica_by_trust ON replica (trust, version_id)")
    change_index(root, "PRAGMA user_version = 2")

    cache = open_cache(root)

    assert cache.status().file_count == 1
    with closing(sqlite3.connect(index_of(root))) as connection:
        names = connection.execute("SELECT name FROM sqlite_schema WHERE type = 'index'").fetchall()
    assert ("replica_by_trust",) not in names and ("replica_by_use",) in names
    cache.close()
