"""A node's cache across several directories: placement, disk failures and opening."""

from __future__ import annotations

import errno
import logging
import os
import shutil
import sqlite3
import tempfile
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import pytest

from swarmcache.chunks import FileVersion
from swarmcache.disk import Cache
from swarmcache.errors import (
    CacheDirUnusable,
    DirectoryUnusable,
    DiskFailed,
    DiskHangs,
    LocalError,
    NoSpace,
)
from swarmcache.store.cache_directory.cache_dir import CacheDir
from swarmcache.store.cache_directory.cache_listing import Removal
from swarmcache.store.downloads.partial import Partial
from swarmcache.store.files.cache_root import CacheRoot
from swarmcache.store.index.cache_index import CacheIndex
from swarmcache.store.room.space import UNCOUNTED_MAX_BYTES
from swarmcache.system.files import in_use
from swarmcache.system.files.disk_calls import reserve
from swarmcache.system.files.process_scan import Scan
from swarmcache.system.service.executor import ThreadPool
from swarmcache.values.ids import VersionId
from tests.support.descriptors import has_open
from tests.support.disk_helpers import (
    CHUNK_BYTES,
    ME,
    a_file,
    fill,
    left_in_partial,
    open_cache,
    write,
)

MIB = 1 << 20
DEADLINE_S = 10.0


def limited(root: Path, name: str, room_bytes: int = 64 * MIB) -> CacheDir:
    """A cache directory with its own limit, as if it were on its own disk."""
    return open_cache(root / name, max_usage=lambda _: room_bytes + UNCOUNTED_MAX_BYTES)


@pytest.fixture
def two(root: Path) -> Iterator[Cache]:
    """``a`` has space for 64 MiB, ``b`` for slightly less."""
    cache = Cache([limited(root, "a"), limited(root, "b", 63 * MIB)])
    yield cache
    cache.close()


def put(cache: Cache, path: bytes, size_bytes: int = 5000, seed: int = 1) -> str:
    """Cache a file; returns the name of its cache directory."""
    version, data = a_file(size_bytes, path, seed)
    fill(cache.begin(version, CHUNK_BYTES), data).publish([ME])
    return place(cache, version)


def place(cache: Cache, version: FileVersion) -> str:
    found = cache.lookup(version, ME)
    assert found is not None
    return found.removesuffix("/me" + os.fsdecode(version.path)).rpartition("/")[2]


def lost_directories(cache: Cache) -> list[str]:
    return [os.path.basename(each.path) for each in cache.directories() if each.lost]


def test_cached_files_survive_a_restart(root: Path) -> None:
    version, data = a_file(5000)
    first = Cache([open_cache(root)])
    path = fill(first.begin(version, CHUNK_BYTES), data).publish([ME])[ME.uid]
    first.make_durable([version.version_id])
    first.close()

    second = Cache([open_cache(root)])

    assert second.lookup(version, ME) == path == second.user_path(version, ME)
    assert list(second.replicas()) == [version.version_id]
    assert second.status().file_count == 1
    second.close()


# --- where new files go ---------------------------------------------------------------------------


def test_a_new_file_goes_to_the_disk_with_most_space(two: Cache) -> None:
    assert put(two, b"/nfs/1/f", 3 * MIB) == "a"
    assert put(two, b"/nfs/2/f", 1 * MIB) == "b"
    assert put(two, b"/nfs/3/f", 4 * MIB) == "b"
    assert put(two, b"/nfs/4/f") == "a"


def test_files_of_one_source_directory_stay_together_while_they_fit(root: Path) -> None:
    cache = Cache([limited(root, "a", 4 * MIB), limited(root, "b", 3 * MIB)])
    assert put(cache, b"/nfs/one/0", 2 * MIB) == "a"
    assert put(cache, b"/nfs/one/1") == "a"  # although the other has more space
    assert put(cache, b"/nfs/one/too long", 2 * MIB) == "b"
    assert put(cache, b"/nfs/one/2") == "a"
    cache.close()

    # The disk with more of them, although the other has some too, and more space.
    cache = Cache([limited(root, "a", 3 * MIB), limited(root, "b", 4 * MIB)])
    assert put(cache, b"/nfs/one/3") == "a"
    cache.close()


def test_concurrent_downloads_from_one_directory_go_to_one_disk(two: Cache) -> None:
    versions = [a_file(2 * MIB, b"/nfs/one/%d" % i, i)[0] for i in range(16)]
    with ThreadPoolExecutor(8) as threads:
        partials = list(threads.map(lambda version: two.begin(version, MIB), versions))

    assert [each.disk.used_bytes > 0 for each in two.directories()] == [True, False]
    for partial in partials:
        partial.discard()


def test_a_directory_requested_as_a_whole_goes_to_one_disk(root: Path) -> None:
    cache = Cache([limited(root, "a", 8 * MIB), limited(root, "b", 8 * MIB - 1)])
    for path in (b"/nfs/tree/1/f", b"/nfs/tree/2/f", b"/nfs/tree/2/3/f", b"/nfs/target/of a link"):
        cache.placement.keep_together(b"/nfs/tree", path)
        assert put(cache, path, MIB) == "a"
    assert put(cache, b"/nfs/treetop/f", MIB) == "b"
    assert put(cache, b"/nfs/tree/4/f") == "b"  # not requested as part of the tree
    cache.close()

    cache = Cache([limited(root, "a", 5 * MIB), limited(root, "b", 8 * MIB)])
    cache.placement.keep_together(b"/nfs/tree", b"/nfs/tree/5/f")
    assert put(cache, b"/nfs/tree/5/f") == "a"  # where most of it is, not where most space is
    cache.close()


def test_a_partial_file_resumes_on_its_disk(root: Path) -> None:
    version, data = a_file(3 * CHUNK_BYTES)
    cache = Cache([limited(root, "a", MIB), limited(root, "b", 2 * MIB)])
    partial = cache.begin(version, CHUNK_BYTES)
    write(partial, data, 1)
    cache.close()

    cache = Cache([limited(root, "a", 3 * MIB), limited(root, "b", 2 * MIB)])
    partial = cache.begin(version, CHUNK_BYTES)
    assert [chunk for chunk, _ in partial.recover()] == [1]
    fill(partial, data).publish([ME])
    assert place(cache, version) == "b"
    assert left_in_partial(root / "a") == left_in_partial(root / "b") == []
    cache.close()


def test_the_limits_hold_for_each_disk_by_itself(root: Path) -> None:
    cache = Cache([limited(root, "a", 3 * MIB), limited(root, "b", 3 * MIB)])
    assert put(cache, b"/nfs/1/f", 2 * MIB) != put(cache, b"/nfs/2/f", 2 * MIB)
    with pytest.raises(NoSpace, match=r"cache\.max_usage"):
        cache.begin(a_file(2 * MIB, b"/nfs/3/f")[0], MIB)  # 2 MiB are left, but not together
    put(cache, b"/nfs/4/f", MIB // 2)
    assert cache.status().file_count == 3
    assert cache.status().used_bytes == sum(d.disk.used_bytes for d in cache.directories())
    cache.close()


def test_each_call_reaches_the_disk_that_has_the_file(two: Cache) -> None:
    put(two, b"/nfs/0/f", 3 * MIB)
    version, data = a_file(9000)
    path = fill(two.begin(version, CHUNK_BYTES), data).publish([ME])[ME.uid]
    assert place(two, version) == "b"

    assert two.user_path(version, ME) == path
    assert len(list(two.replicas())) == 2
    manifest = two.manifest(version.version_id)
    source = two.open_source(version.version_id)
    assert manifest is not None
    assert source is not None
    assert manifest.layout.size_bytes == 9000
    assert os.pread(source.fd, 9000, 0) == data
    source.close()
    two.make_durable([version.version_id])
    two.drop(version.version_id)
    assert two.lookup(version, ME) is None
    assert two.open_source(version.version_id) is None
    assert two.manifest(version.version_id) is None
    assert two.status().file_count == 1


def test_a_new_replica_is_not_taken_for_a_deleted_file_that_had_its_inode(
    two: Cache, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Only some file systems reuse an inode at once, so the scan is edited to have seen it."""
    scan = Scan()
    monkeypatch.setattr(in_use, "SEEN_MAX_S", 3600.0)
    monkeypatch.setattr(in_use, "scan_processes", lambda *_, **__: scan)

    def cache_as_seen(path: bytes) -> VersionId:
        version, data = a_file(5000, path)
        status = os.stat(fill(two.begin(version, CHUNK_BYTES), data).publish([ME])[ME.uid])
        scan.opened.add((status.st_dev, status.st_ino))
        return version.version_id

    older = cache_as_seen(b"/nfs/1/before the scan")
    assert two.in_use([older]) == {older}
    newer = cache_as_seen(b"/nfs/2/after the scan")

    assert two.in_use([older, newer]) == {older}
    monkeypatch.setattr(in_use, "SEEN_MAX_S", 0.0)
    assert two.in_use([older, newer]) == {older, newer}, "the next scan counts for both"


def test_a_replica_that_cannot_be_examined_for_a_peer_is_closed(two, monkeypatch):
    version, data = a_file(9000)
    fill(two.begin(version, CHUNK_BYTES), data).publish([ME])
    earlier = two.open_source(version.version_id)
    file = Path(f"/proc/self/fd/{earlier.fd}").readlink()

    def fail(_fd):
        raise OSError(errno.ENOMEM, "no memory")

    with monkeypatch.context() as patched, pytest.raises(LocalError):
        patched.setattr(os, "fstat", fail)
        two.open_source(version.version_id)
    earlier.close()
    two.close_unused_files()
    two.close_unused_files()

    assert not has_open(file)


def test_a_replica_stays_open_only_while_it_is_sent(two: Cache) -> None:
    version, data = a_file(9000)
    fill(two.begin(version, CHUNK_BYTES), data).publish([ME])
    first = two.open_source(version.version_id)
    two.close_unused_files()
    second = two.open_source(version.version_id)
    assert second.fd == first.fd
    fd = first.fd
    first.close()
    second.close()
    assert os.pread(fd, 9000, 0) == data

    two.close_unused_files()

    with pytest.raises(OSError, match="Bad file descriptor"):
        os.fstat(fd)


# --- losing a disk --------------------------------------------------------------------------------


def unmount(directory: Path) -> None:
    """To a process that has it open, a renamed directory looks like an unmounted disk."""
    directory.rename(directory.with_name("unmounted"))


def mount_another(directory: Path) -> None:
    unmount(directory)
    directory.mkdir()


def remove_everything(directory: Path) -> None:
    shutil.rmtree(directory / ".swarmcache")


LOSSES = [unmount, mount_another, remove_everything]


@pytest.mark.parametrize("lose", LOSSES)
def test_a_lost_disk_takes_only_its_own_files_away(
    two: Cache,
    root: Path,
    lose: Callable[[Path], None],
    caplog: pytest.LogCaptureFixture,
) -> None:
    told: list[list[Partial]] = []
    two.disks.on_lost = lambda reason, partials: told.append(partials)
    on_a, on_b = a_file(3 * MIB, b"/nfs/0/f"), a_file(9000, b"/nfs/1/f")
    for version, data in (on_a, on_b):
        fill(two.begin(version, CHUNK_BYTES), data).publish([ME])
    assert [place(two, version) for version, _ in (on_a, on_b)] == ["a", "b"]
    partial = two.begin(a_file(9000, b"/nfs/0/g")[0], CHUNK_BYTES)
    lose(root / "a")

    two.look_after()

    assert lost_directories(two) == ["a"]
    assert told == [[partial]]
    assert two.lookup(on_a[0], ME) is None
    assert place(two, on_b[0]) == "b"
    assert list(two.replicas()) == [on_b[0].version_id]
    with pytest.raises(LocalError):
        write(partial, a_file(9000)[1], 0)
    assert put(two, b"/nfs/0/g", 9000) == "b"  # also what was being fetched for the other
    two.look_after()
    [record] = [r for r in caplog.records if r.levelno >= logging.WARNING]
    assert "lost the cache directory" in record.message
    assert "Restart the daemon" in record.message
    assert not (root / "a" / ".swarmcache").exists()
    assert not (root / "a" / "me" / "nfs" / "0" / "g").exists()


def test_a_vanished_index_means_a_lost_disk(root: Path) -> None:
    index = CacheIndex(str(root.parent / "index.sqlite"))
    for name in list(root.parent.iterdir()):
        name.rename(name.with_name("unmounted " + name.name))
    for call in (index.database.sync, index.database.shorten_log):
        with pytest.raises(DiskFailed, match="is no longer there"):
            call()
    index.close()


@pytest.mark.parametrize("lose", LOSSES)
def test_a_lost_disk_is_noticed_by_the_next_miss(
    two: Cache, root: Path, lose: Callable[[Path], None]
) -> None:
    assert put(two, b"/nfs/0/f", 9000) == "a"
    version, data = a_file(9000, b"/nfs/0/f")
    lose(root / "a")

    found = two.lookup(version, ME)
    assert found is None or Path(found).read_bytes() == data
    assert put(two, b"/nfs/0/g") == "b"
    assert lost_directories(two) == ["a"]


def test_a_complete_download_is_not_committed_to_a_lost_disk(two: Cache, root: Path) -> None:
    version, data = a_file(9000)
    partial = fill(two.begin(version, CHUNK_BYTES), data)
    unmount(root / "a")

    def publish_meanwhile(reason: str, partials: list[Partial]) -> None:
        with pytest.raises(DiskFailed, match="is lost"):
            partial.publish([ME])

    two.disks.on_lost = publish_meanwhile
    two.look_after()
    assert lost_directories(two) == ["a"]
    with pytest.raises(LocalError, match="no longer open"):
        partial.publish([ME])
    partial.discard()
    assert two.lookup(version, ME) is None


def test_with_no_disk_left_every_request_fails_with_the_reason(two: Cache, root: Path) -> None:
    put(two, b"/nfs/0/f")
    for name in ("a", "b"):
        unmount(root / name)
        (root / "unmounted").rename(root / f"{name} unmounted")

    with pytest.raises(DiskFailed, match=r"no cache directory is left: .*/a.*/b is no longer"):
        two.begin(a_file(9000)[0], CHUNK_BYTES)

    assert two.lookup(a_file(5000, b"/nfs/0/f")[0], ME) is None
    assert two.status().capacity_bytes == 0
    assert list(two.replicas()) == []
    with pytest.raises(DiskFailed):
        two.user_path(a_file(9000)[0], ME)
    two.look_after()
    assert len(lost_directories(two)) == 2


def test_an_error_on_one_file_does_not_lose_the_disk(
    two: Cache, monkeypatch: pytest.MonkeyPatch
) -> None:
    bad = [True] * 4  # both disks, without an eviction and with one

    def bad_sector(fd: int, size_bytes: int, **more: bool) -> bool:
        if bad and bad.pop():
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        return reserve(fd, size_bytes, **more)

    monkeypatch.setattr("swarmcache.store.cache_directory.partial_store.reserve", bad_sector)
    with pytest.raises(DiskFailed):
        two.begin(a_file(9000)[0], CHUNK_BYTES)
    assert bad == []
    bad.append(True)
    assert put(two, b"/nfs/0/f") == "b"
    assert put(two, b"/nfs/1/f") == "a"

    assert lost_directories(two) == []


def test_a_file_goes_to_the_next_disk_if_the_first_fails(
    two: Cache, monkeypatch: pytest.MonkeyPatch
) -> None:
    calls = []

    def fail_once(directory: CacheRoot) -> None:
        calls.append(directory.path)
        if len(calls) <= 2:  # the space query, then the probe
            raise DiskFailed("the device does not answer")

    monkeypatch.setattr(CacheRoot, "check_alive", fail_once)
    assert put(two, b"/nfs/0/f") == "b"
    assert calls[0] == calls[1] != calls[2]
    assert lost_directories(two) == ["a"]


# --- a disk that hangs ----------------------------------------------------------------------------


def test_an_abandoned_call_does_not_continue_on_the_next_disk(root: Path) -> None:
    asked, answers, ended = (threading.Event() for _ in range(3))

    def hang(capacity_bytes: int) -> int:
        asked.set()
        assert answers.wait(DEADLINE_S)
        raise OSError(errno.EIO, os.strerror(errno.EIO))

    hanging = open_cache(root / "a", min_free=hang)
    cache = Cache([hanging, limited(root, "b")])
    version, data = a_file(9000)

    def begin() -> None:
        try:
            cache.begin(version, CHUNK_BYTES)
        finally:
            ended.set()

    given_up = ThreadPool(1).submit(begin)
    assert asked.wait(DEADLINE_S)
    cache.disks.shut_out(hanging, "no answer")
    with pytest.raises(DiskHangs):
        given_up.result(DEADLINE_S)
    fill(cache.begin(version, CHUNK_BYTES), data).publish([ME])

    answers.set()
    assert ended.wait(DEADLINE_S)
    assert place(cache, version) == "b"
    cache.close()
    hanging.close()


def test_a_recovered_disk_does_not_wait_for_a_hash_to_finish(two: Cache) -> None:
    version, data = a_file(3 * CHUNK_BYTES)
    fill(two.begin(version, CHUNK_BYTES), data).publish([ME])
    hanging = two.disks.all[0]
    pieces = []

    def hang(size_bytes: int) -> None:
        pieces.append(size_bytes)
        two.disks.shut_out(hanging, "no answer")

    assert two.verify(version.version_id, hang) is None
    assert pieces == [CHUNK_BYTES]
    two.disks.take_back(hanging)
    assert two.verify(version.version_id) == []


def test_a_file_duplicated_during_a_hang_is_removed_from_both_disks(
    two: Cache,
) -> None:
    version, data = a_file(9000)
    for _ in range(2):
        fill(two.begin(version, CHUNK_BYTES), data).publish([ME])
        two.disks.shut_out(two.disks.all[0], "no answer")
    two.disks.take_back(two.disks.all[0])
    assert two.status().file_count == 2

    assert two.remove(version.version_id, ME) is Removal.GONE
    assert two.lookup(version, ME) is None


def test_holds_apply_to_a_disk_that_opens_late(root: Path) -> None:
    version, data = a_file(5 * MIB)
    late: Future[CacheDir] = Future()
    cache = Cache([], {"late": "no answer"}, {"late": late})
    with pytest.raises(DiskFailed, match="no answer"):
        cache.begin(version, CHUNK_BYTES)
    cache.disks.hold(version.version_id)
    limit_bytes = 8 * MIB + UNCOUNTED_MAX_BYTES
    directory = open_cache(root / "late", max_usage=lambda _: limit_bytes, min_age_s=0.0)
    fill(directory.downloads.begin(version, CHUNK_BYTES), data).publish([ME])

    late.set_result(directory)
    assert cache.disks.add("late") is directory
    assert place(cache, version) == "late"
    other, _ = a_file(5 * MIB, b"/nfs/0/other")
    with pytest.raises(NoSpace):
        cache.begin(other, CHUNK_BYTES)
    cache.disks.release(version.version_id)
    cache.begin(other, CHUNK_BYTES).discard()
    assert cache.lookup(version, ME) is None
    cache.close()


def test_an_unusable_directory_that_opens_late_is_left_out(root: Path) -> None:
    late: Future[CacheDir] = Future()
    cache = Cache([limited(root, "a")], {"late": "no answer"}, {"late": late})
    late.set_exception(DiskFailed("input/output error"))
    assert cache.disks.add("late") is None
    assert [each.lost for each in cache.directories()] == ["", "input/output error"]
    cache.close()


# --- opening --------------------------------------------------------------------------------------


def open_all(*roots: Path) -> Cache:
    return Cache.open(roots, min_free=lambda capacity: 0, max_usage=lambda capacity: capacity)


def test_a_single_cache_directory_is_created_if_missing(root: Path) -> None:
    open_all(root / "new").close()
    assert (root / "new" / ".swarmcache").is_dir()


def test_two_cache_directories_on_one_disk_are_refused(root: Path) -> None:
    for name in ("a", "b"):
        (root / name).mkdir(parents=True)
    with pytest.raises(CacheDirUnusable, match=r"/a and .*/b are on one disk"):
        open_all(root / "a", root / "b")
    assert os.listdir(root / "a") == []


def test_an_unmounted_disk_is_left_out_and_not_treated_as_empty(
    root: Path, caplog: pytest.LogCaptureFixture
) -> None:
    (root / "a").mkdir(parents=True)
    cache = open_all(root / "a", root / "mount point" / "cache")

    assert not (root / "mount point").exists()
    assert lost_directories(cache) == ["cache"]
    assert put(cache, b"/nfs/0/f") == "a"
    [record] = caplog.records
    assert "is not there: is its disk mounted? If it is new, run: mkdir -m 711 '" in record.message
    cache.close()
    with pytest.raises(DiskFailed, match=r"b/cache is not there.*c/cache is not there"):
        open_all(root / "b" / "cache", root / "c" / "cache")


@pytest.fixture
def elsewhere() -> Iterator[Path]:
    """A directory on another file system, a tmpfs."""
    with tempfile.TemporaryDirectory(dir="/dev/shm") as above:
        os.chmod(above, 0o755)
        yield Path(above) / "cache"


def test_two_disks_are_used_together(root: Path, elsewhere: Path) -> None:
    for directory in (root, elsewhere):
        directory.mkdir()
    cache = open_all(root, elsewhere)
    assert [each.path for each in cache.directories()] == [str(root), str(elsewhere)]
    assert put(cache, b"/nfs/0/f") == "cache"
    cache.close()


def test_a_mount_point_as_cache_directory_is_refused(root: Path) -> None:
    root.mkdir()
    with pytest.raises(CacheDirUnusable, match=r"directory below it in cache\.dir, such as /dev/s"):
        open_all(root, Path("/dev/shm"))


@pytest.mark.parametrize(
    "mistake", [pytest.param("owner", marks=pytest.mark.as_root), "mode", "link", "in use"]
)
def test_a_mistake_in_one_of_several_directories_is_an_error(
    root: Path, elsewhere: Path, mistake: str
) -> None:
    root.mkdir()
    elsewhere.mkdir()
    if mistake == "owner":
        os.chown(elsewhere, 6001, 6001)
    elif mistake == "mode":
        elsewhere.chmod(0o777)
    elif mistake == "link":
        elsewhere.rmdir()
        elsewhere.symlink_to("/dev/shm")
    user = open_cache(elsewhere) if mistake == "in use" else None
    with pytest.raises(DirectoryUnusable):
        open_all(root, elsewhere)
    if user is not None:
        user.close()
    open_all(root).close()  # the good directory's lock was released


def test_more_replicas_can_be_checked_for_use_than_one_query_can_name(two: Cache) -> None:
    version, data = a_file(5000)
    fill(two.begin(version, CHUNK_BYTES), data).publish([ME])
    with closing(sqlite3.connect(":memory:")) as database:
        variables_max = database.getlimit(sqlite3.SQLITE_LIMIT_VARIABLE_NUMBER)
    absent = [VersionId(n.to_bytes(len(version.version_id))) for n in range(variables_max)]
    two.disks.hold(version.version_id)

    assert two.in_use([*absent, version.version_id]) == {version.version_id}
