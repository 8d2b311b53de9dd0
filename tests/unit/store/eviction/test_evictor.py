"""Eviction in a cache directory: the order of victims, and what protects a replica."""

from __future__ import annotations

import dataclasses
import errno
import logging
import os
import threading
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path

import pytest
from msgspec.structs import replace

from swarmcache.chunks import FileVersion
from swarmcache.engine.logic.claims import Job
from swarmcache.errors import LocalError, NoSpace
from swarmcache.store.cache_directory import partial_store
from swarmcache.store.cache_directory.cache_dir import CacheDir
from swarmcache.store.eviction.kept_directories import LastLook
from swarmcache.store.eviction.victims import Search
from swarmcache.store.index.cache_index import PAGE_ROWS, CacheIndex
from swarmcache.store.index.rows import Trust
from swarmcache.system.files import disk_calls
from swarmcache.values.locations import BUCKETS_ROOT
from swarmcache.values.units import rounded_size
from swarmcache.values.usage import Use
from tests.support.disk_helpers import (
    CHUNK_BYTES,
    ME,
    User,
    a_file,
    fill,
    left_in_partial,
    make_old,
    object_of,
    open_cache,
    publish,
    write,
)
from tests.support.loop_disks import loop_disk
from tests.support.store.eviction import (
    HOUR_S,
    SIZE_BYTES,
    begin,
    here,
    numbered,
    small_cache,
)
from tests.support.users import ANN


@pytest.fixture
def three(root: Path) -> Iterator[tuple[CacheDir, list[FileVersion]]]:
    """A cache filled by three old files, the first being the oldest."""
    cache = small_cache(root, 3)
    versions = [numbered(number)[0] for number in range(3)]
    for number in range(3):
        publish(cache, *numbered(number))
    make_old(root, *versions)
    yield cache, versions
    cache.close()


def test_the_least_recently_used_file_is_evicted_completely(
    three: tuple[CacheDir, list[FileVersion]], root: Path
) -> None:
    cache, versions = three
    path = cache.lookups.user_path(versions[0], ME)

    publish(cache, *numbered(3))

    assert here(cache, versions) == [False, True, True]
    assert not os.path.lexists(path)
    assert not object_of(root, versions[0]).exists()
    assert not object_of(root, versions[0]).with_suffix(".manifest").exists()
    assert cache.lookups.lookup(versions[0], ME) is None
    assert cache.status().used_bytes == 3 * (SIZE_BYTES + 4096)


def test_an_iterator_gets_the_room_of_a_download_that_has_just_given_way(root):
    kept, data = a_file(SIZE_BYTES, BUCKETS_ROOT + b"/set/kept")
    ahead, reached = numbered(1)[0], numbered(2)[0]
    with closing(small_cache(root, 2)) as cache:
        publish(cache, kept, data)
        cache.registry.claims.claim(Job(ME.uid, "theirs"), [kept.path])
        make_old(root, kept)
        cache.store.uses.hold(ahead.version_id)
        cache.downloads.begin(ahead, CHUNK_BYTES).close()
        cache.store.hooks.streamed[reached.version_id] = time.monotonic()
        with pytest.raises(NoSpace, match="claimed"):
            cache.downloads.begin(reached, CHUNK_BYTES)

        cache.store.uses.release(ahead.version_id)
        cache.downloads.begin(reached, CHUNK_BYTES).discard()

        assert here(cache, [kept]) == [True]


def test_a_full_cache_does_not_fill_the_log(
    three: tuple[CacheDir, list[FileVersion]], caplog: pytest.LogCaptureFixture
) -> None:
    cache, versions = three
    caplog.set_level(logging.INFO)

    begin(cache)

    assert here(cache, versions) == [False, True, True]
    assert not caplog.records


def test_at_equal_age_files_that_other_nodes_have_are_evicted_first(
    three: tuple[CacheDir, list[FileVersion]],
) -> None:
    cache, versions = three
    asked: list[set[bytes]] = []

    def ask(version_ids: Sequence[bytes]) -> dict[bytes, int]:
        asked.append(set(version_ids))
        return {versions[0].version_id: 0, versions[2].version_id: 5}

    cache.store.hooks.count_elsewhere = ask

    begin(cache)
    assert here(cache, versions) == [True, True, False]
    begin(cache, 2)
    assert here(cache, versions) == [False, True, False]
    assert asked == [{each.version_id for each in some} for some in (versions, versions[:2])]


def test_users_own_files_survive_the_eviction_of_a_neighbour(
    three: tuple[CacheDir, list[FileVersion]],
) -> None:
    cache, versions = three
    place = Path(cache.lookups.user_path(versions[0], ME)).parent
    (place / "notes").write_text("mine")
    (place / "link").symlink_to("/etc")

    begin(cache, 3)

    assert here(cache, versions) == [False, False, False]
    assert sorted(os.listdir(place)) == ["link", "notes"]


def test_a_lookup_keeps_a_file(three: tuple[CacheDir, list[FileVersion]]) -> None:
    cache, versions = three
    assert cache.lookups.lookup(versions[0], ME)
    begin(cache)
    assert here(cache, versions) == [True, False, True]

    cache.flush()  # whether the index has the time makes no difference
    begin(cache, 2)
    assert here(cache, versions) == [True, False, False]


def test_a_read_by_a_job_counts_as_use(
    three: tuple[CacheDir, list[FileVersion]], root: Path
) -> None:
    cache, versions = three
    for version, ago_s in ((versions[0], 2 * HOUR_S), (versions[1], HOUR_S / 2)):
        where = object_of(root, version)
        status = where.stat()
        os.utime(where, ns=(time.time_ns() - int(ago_s * 1e9), status.st_mtime_ns))

    begin(cache)
    assert here(cache, versions) == [True, True, False]
    begin(cache, 2)
    assert here(cache, versions) == [False, True, False]
    with pytest.raises(NoSpace, match=r"within cache\.min_age"):
        begin(cache, 3)
    assert here(cache, versions) == [False, True, False]


def test_the_order_is_right_across_pages_of_the_index(
    root: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Files read since they were last served are reordered, also across pages."""
    count = PAGE_ROWS + 50
    cache = open_cache(root, min_age_s=HOUR_S)
    index = CacheIndex(str(root / ".swarmcache" / "index.sqlite"))
    now_s = time.time()
    version, data = a_file(10)
    publish(cache, version, data)
    row = index.find(version.version_id)
    assert row is not None
    cache.store.drop_if_there(version.version_id)
    for number in range(count):
        index.insert(
            [
                replace(
                    row,
                    version_id=number.to_bytes(32, "big"),
                    trust=Trust.DOUBTFUL,
                    last_used_s=now_s - 10 * HOUR_S + number,
                )
            ]
        )
    read_s = {(0).to_bytes(32, "big"): now_s - 10 * HOUR_S + 3.5}
    read_s[(1).to_bytes(32, "big")] = now_s - 10 * HOUR_S + PAGE_ROWS + 7.5
    read_s[(2).to_bytes(32, "big")] = now_s
    monkeypatch.setattr(cache.store.objects, "read_s", lambda each: read_s.get(each, 0.0))
    told: list[bytes] = []

    def tell(version_ids: Sequence[bytes]) -> Future[None]:
        told.extend(version_ids)
        done: Future[None] = Future()
        done.set_result(None)
        return done

    cache.store.hooks.notify = tell
    with pytest.raises(NoSpace):
        cache.evictor.make_room(row.stored_bytes * count)
    assert told == []
    cache.evictor.make_room(row.stored_bytes * (count - 1))

    order = [int.from_bytes(version_id, "big") for version_id in told]
    expected = [3, 0, *range(4, PAGE_ROWS + 8), 1, *range(PAGE_ROWS + 8, count)]
    assert order == expected
    index.close()
    cache.close()


def test_pinned_held_open_or_served_files_stay_and_the_error_says_why(root: Path) -> None:
    cache = small_cache(root, 5)
    versions = [numbered(number)[0] for number in range(5)]
    paths = [publish(cache, *numbered(number))[ME.uid] for number in range(5)]
    pinned, held, _, served, _ = versions
    cache.listing.pin(pinned.version_id, ME.uid)
    cache.store.uses.hold(held.version_id)
    cache.flush()
    make_old(root, *versions)
    source = cache.serving.open_source(served.version_id)
    assert source is not None

    with Path(paths[2]).open("rb"), pytest.raises(NoSpace) as refused:
        begin(cache, 2)
    each_bytes = SIZE_BYTES + 4096
    kept = f"{rounded_size(3 * each_bytes)} are in use: "
    assert kept in str(refused.value)
    assert here(cache, versions) == [True] * 5

    make_old(root, *versions)
    with Path(paths[2]).open("rb"):
        begin(cache)
    assert here(cache, versions) == [True, True, True, True, False]

    source.close()
    cache.index.unpin(pinned.version_id, ME.uid)
    cache.store.uses.release(held.version_id)
    make_old(root, *versions[:4])
    begin(cache, 5)
    assert here(cache, versions) == [False] * 5
    cache.close()


def test_a_superseded_copy_is_evictable_immediately(root: Path) -> None:
    cache, ann = small_cache(root, 2), User(ANN, "ann")
    old, data = numbered(0)
    new = dataclasses.replace(old, mtime_ns=old.mtime_ns + 1)
    publish(cache, old, data, ME, ann)
    publish(cache, new, data)
    with pytest.raises(NoSpace, match=r"within cache\.min_age"):
        begin(cache)

    assert cache.lookups.lookup(new, ann) is not None
    begin(cache)
    assert here(cache, [old, new]) == [False, True]
    cache.close()


def test_nothing_is_evicted_in_vain(three: tuple[CacheDir, list[FileVersion]], root: Path) -> None:
    cache, versions = three
    with pytest.raises(NoSpace, match=r"but cache\.max_usage leaves"):
        begin(cache, 4)
    assert here(cache, versions) == [True] * 3
    assert left_in_partial(root) == []

    cache.store.uses.hold(versions[2].version_id)
    with pytest.raises(NoSpace, match="KiB are in use"):
        begin(cache, 3)
    assert here(cache, versions) == [True] * 3


def test_the_tracker_is_notified_first_and_victims_are_not_served_meanwhile(
    three: tuple[CacheDir, list[FileVersion]], root: Path
) -> None:
    cache, versions = three
    seen: list[tuple[int, list[bool], str | None, object]] = []

    def tell(version_ids: Sequence[bytes]) -> Future[None]:
        there = [object_of(root, version).exists() for version in versions]
        path = cache.lookups.lookup(versions[0], ME)
        source = cache.serving.open_source(versions[0].version_id)
        seen.append((len(version_ids), there, path, source))
        told: Future[None] = Future()
        told.set_result(None)
        return told

    cache.store.hooks.notify = tell
    begin(cache, 2)

    assert seen == [(2, [True, True, True], None, None)]
    assert here(cache, versions) == [False, False, True]


def test_a_victim_requested_after_the_choice_is_spared_and_replaced(
    three: tuple[CacheDir, list[FileVersion]], monkeypatch: pytest.MonkeyPatch
) -> None:
    cache, versions = three
    real = cache.store.uses.leave
    with ExitStack() as stack:

        def leave(version_id: bytes, newest_s: float) -> bool:
            path = cache.lookups.lookup(versions[0], ME)  # between the choice and its removal
            assert path is not None
            monkeypatch.setattr(cache.store.uses, "leave", real)
            return real(version_id, newest_s)

        monkeypatch.setattr(cache.store.uses, "leave", leave)
        begin(cache)
        stack.pop_all()

    assert here(cache, versions) == [True, False, True]


@pytest.mark.parametrize("position", [0, 1])
@pytest.mark.parametrize("use", ["opened", "pinned", "held"])
def test_a_victim_that_comes_into_use_after_the_choice_stays(
    three: tuple[CacheDir, list[FileVersion]],
    monkeypatch: pytest.MonkeyPatch,
    use: str,
    position: int,
) -> None:
    cache, versions = three
    victim, evict = versions[position], cache.evictor._evict_victims

    def use_and_evict(*arguments, **options) -> int:
        if use == "opened":
            job.callback(os.close, os.open(cache.lookups.user_path(victim, ME), os.O_RDONLY))
        elif use == "pinned":
            cache.index.pin(victim.version_id, ME.uid)  # ``listing.pin`` would also count as a use
        else:
            cache.store.uses.hold(victim.version_id)
        return evict(*arguments, **options)

    monkeypatch.setattr(cache.evictor, "_evict_victims", use_and_evict)
    with ExitStack() as job:
        begin(cache, 2)

    assert here(cache, versions) == [version == victim for version in versions]
    assert cache.lookups.lookup(victim, ME) is not None


def test_a_just_returned_path_is_protected_even_with_zero_min_age(root: Path) -> None:
    cache = small_cache(root, 1, min_age_s=0.0)
    version, data = numbered(0)
    publish(cache, version, data)
    cache.store.uses.hold(version.version_id)  # a job is waiting for its path
    with pytest.raises(NoSpace, match="in use"):
        begin(cache)
    cache.store.uses.release(version.version_id)
    begin(cache)
    assert here(cache, [version]) == [False]
    cache.close()


def test_concurrent_downloads_keep_the_space_that_they_freed(root: Path) -> None:
    """Forty threads need space that only eviction can free; each gets what it freed."""
    cache = small_cache(root, 8)
    old = [numbered(number)[0] for number in range(8)]
    for number in range(8):
        publish(cache, *numbered(number))
    make_old(root, *old)
    limit_bytes = 8 * (SIZE_BYTES + 4096)

    def put(number: int) -> bool:
        version, data = numbered(number)
        try:
            partial = cache.downloads.begin(version, CHUNK_BYTES)
        except NoSpace:
            return False
        with cache.account.lock:  # else a file being committed may count twice
            assert cache.status().used_bytes <= limit_bytes
        fill(partial, data).publish([ME])
        return True

    with ThreadPoolExecutor(8) as threads:
        done = list(threads.map(put, range(100, 140)))

    assert done.count(True) == 8  # the new ones are young
    assert here(cache, old) == [False] * 8
    assert left_in_partial(root) == []
    cache.close()


def test_a_download_with_a_waiting_client_displaces_one_without(root: Path) -> None:
    cache = small_cache(root, 2)
    waited_for, new = numbered(0)[0], numbered(1)[0]
    cache.store.uses.hold(waited_for.version_id)
    cache.downloads.begin(waited_for, CHUNK_BYTES)
    version, data = numbered(2)
    unwanted = cache.downloads.begin(version, CHUNK_BYTES)
    write(unwanted, data, 0)
    with pytest.raises(NoSpace):
        cache.downloads.begin(new, CHUNK_BYTES)

    cache.store.uses.hold(new.version_id)
    cache.downloads.begin(new, CHUNK_BYTES)
    with pytest.raises(LocalError, match="no longer open"):
        write(unwanted, data, 1)
    cache.store.uses.hold(version.version_id)
    with pytest.raises(NoSpace):
        cache.downloads.begin(version, CHUNK_BYTES)
    cache.close()


def test_unexpected_enospc_is_retried_after_an_eviction(
    three: tuple[CacheDir, list[FileVersion]], root: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    cache, versions = three
    cache.store.drop_if_there(versions[2].version_id)
    real = disk_calls.reserve
    refused = 0

    def full(fd: int, size_bytes: int, *, keep_size: bool = False) -> bool:
        nonlocal refused
        if cache.status().file_count == 2:
            refused += 1
            raise OSError(errno.ENOSPC, "No space left on device")
        return real(fd, size_bytes, keep_size=keep_size)

    monkeypatch.setattr(partial_store, "reserve", full)
    begin(cache)
    assert refused == 1
    assert here(cache, versions) == [False, True, False]
    assert left_in_partial(root) == []

    monkeypatch.setattr(cache, "status", lambda: type("", (), {"file_count": 2}))
    with pytest.raises(NoSpace, match="could not begin"):  # only one more time
        begin(cache)
    assert here(cache, versions) == [False, False, False]
    assert left_in_partial(root) == []


@pytest.mark.box
@pytest.mark.slow
def test_a_write_to_a_disk_filled_by_others_evicts_and_continues(tmp_path: Path) -> None:
    """ext3 cannot preallocate, so other programs can take a download's space."""
    with loop_disk(tmp_path, "ext3", 64) as disk:
        root = disk.path / "cache"
        cache = open_cache(root)
        old, old_data = a_file(16 << 20, b"/nfs/old", 1)
        fill(cache.downloads.begin(old, 1 << 20), old_data).publish([ME])
        make_old(root, old)
        new, data = a_file(8 << 20, b"/nfs/new", 2)
        partial = cache.downloads.begin(new, 1 << 20)
        with (disk.path / "others").open("wb", buffering=0) as others, pytest.raises(OSError):
            while others.write(bytes(1 << 20)):
                pass

        fill(partial, data)

        assert Path(partial.publish([ME])[ME.uid]).read_bytes() == data
        assert list(cache.serving.replicas()) == [new.version_id]
        cache.close()


def test_a_last_use_in_the_future_counts_as_now(
    three: tuple[CacheDir, list[FileVersion]], root: Path
) -> None:
    """A clock that was wrong for a while must not keep files for ever."""
    cache, versions = three
    where = object_of(root, versions[0])
    os.utime(where, (time.time() + 10**8, where.stat().st_mtime))
    begin(cache)
    index = CacheIndex(str(root / ".swarmcache" / "index.sqlite"))
    replica = index.find(versions[0].version_id)
    index.close()
    assert replica is not None
    assert replica.last_used_s <= time.time()
    assert here(cache, versions) == [True, False, True]


def test_a_copy_that_is_being_scrubbed_is_evicted_like_any_other(three):
    cache, versions = three
    reading, evicted = threading.Event(), threading.Event()
    own_reads = cache.store.own_reads

    def until_asked(_):
        reading.set()
        while not (own_reads._suspended or evicted.wait(0.01)):
            pass

    with ThreadPoolExecutor(1) as threads:
        scrub = threads.submit(cache.checks.verify, versions[0].version_id, until_asked)
        assert reading.wait(60)
        try:
            publish(cache, *numbered(3))
        finally:
            evicted.set()

    assert here(cache, versions) == [False, True, True]
    assert scrub.result() is None


def test_a_copy_that_is_being_synced_is_evicted_like_any_other(three, monkeypatch):
    cache, versions = three
    syncing, evicted = threading.Event(), threading.Event()
    own_reads = cache.store.own_reads

    def until_asked(_):
        if not syncing.is_set():
            syncing.set()
            while not (own_reads._suspended or evicted.wait(0.01)):
                pass
            time.sleep(0.1)

    monkeypatch.setattr(os, "fsync", until_asked)
    with ThreadPoolExecutor(1) as threads:
        sync = threads.submit(cache.checks.make_durable, versions[0].version_id)
        assert syncing.wait(60)
        try:
            publish(cache, *numbered(3))
        finally:
            evicted.set()

    assert here(cache, versions) == [False, True, True]
    assert sync.result() is None


def test_removing_a_copy_interrupts_its_scrub(three):
    cache, versions = three
    version_id = versions[0].version_id

    assert cache.checks.verify(version_id, lambda _: cache.listing.remove(version_id)) is None


def test_unrequested_files_leave_half_of_a_jobs_disk_free(root, monkeypatch):
    fitting, too_large = numbered(0, 50)[0], numbered(1, 51)[0]
    with closing(open_cache(root)) as cache:
        monkeypatch.setattr(cache.account, "usage_max_bytes", lambda: 100)
        monkeypatch.setattr(cache.account, "room_bytes", lambda: 100)
        evictor = cache.evictor
        evictor.admit_unrequested(too_large)  # a node's cache has no such limit
        cache.store.hooks.job_start_s = time.time()

        with pytest.raises(NoSpace, match="left to the job"):
            evictor.admit_unrequested(too_large)
        evictor.admit_unrequested(fitting)

        assert set(cache.store.hooks.streamed) == {fitting.version_id}
        cache.store.hooks.is_kept = True  # its own limits leave room to the job
        evictor.admit_unrequested(too_large)


@pytest.mark.parametrize("absent_count", [1, 5000])
def test_a_refusal_does_not_look_up_each_file_of_a_long_call(three, monkeypatch, absent_count):
    cache, versions = three
    stored_bytes = cache.index.find(versions[0].version_id).stored_bytes
    cache.store.uses.hold(versions[0].version_id)
    for number in range(absent_count):
        cache.store.uses.hold(number.to_bytes(32))

    rows, queries = cache.index._rows, []
    monkeypatch.setattr(cache.index, "_rows", lambda *query: queries.append(query) or rows(*query))

    assert Search(cache.registry).kept("", LastLook()).sizes == {Use.IN_USE: stored_bytes}
    assert cache.estimates.spare_bytes() == 2 * stored_bytes
    assert len(queries) < 20
