"""A cache directory on real disks: publishing, resuming, tampering, user isolation and limits."""

from __future__ import annotations

import errno
import os
import shutil
import stat
import subprocess
import sys
import tempfile
import textwrap
import threading
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from random import Random
from typing import Any

import pytest
from blake3 import blake3
from hypothesis import given, settings
from hypothesis import strategies as st

from swarmcache.chunks import ChunkLayout, FileVersion, Manifest
from swarmcache.engine.layout.manifest_files import decode_manifest, encode_header, encode_manifest
from swarmcache.engine.layout.user_tree import User, UserTree
from swarmcache.errors import CacheDirUnusable, LocalError, NoSpace, SourceChanged
from swarmcache.store.cache_directory.cache_dir import CacheDir
from swarmcache.store.downloads.partial import (
    JOURNAL_MAGIC,
    Partial,
    decode_journal,
)
from swarmcache.store.files.cache_root import open_cache_root
from swarmcache.store.index.cache_index import CacheIndex
from swarmcache.store.room.space import OVERHEAD_BYTES, UNCOUNTED_MAX_BYTES
from tests.support.disk_helpers import (
    CHUNK_BYTES,
    ME,
    REPOSITORY,
    a_file,
    as_stranger,
    change_index,
    fill,
    install_together,
    killed,
    left_in_partial,
    make_old,
    needs_root,
    object_of,
    open_cache,
    publish,
    recovered,
    run_as,
    write,
)
from tests.support.users import ANN, BEN

# --- publishing -----------------------------------------------------------------------------------


def encode_record(chunk: int, digest: bytes) -> bytes:
    return chunk.to_bytes(4, "little") + digest


@pytest.mark.parametrize("size_bytes", [0, 1, CHUNK_BYTES, 3 * CHUNK_BYTES + 1])
def test_a_published_file_has_bytes_mtime_and_path_of_its_source(
    cache: CacheDir, root: Path, size_bytes: int
) -> None:
    version, data = a_file(size_bytes, b"/nfs/a b\n/\xff.hdf")
    assert cache.lookups.lookup(version, ME) is None

    paths = publish(cache, version, data)

    path = paths[ME.uid]
    assert os.fsencode(path) == os.fsencode(root) + b"/me/nfs/a b\n/\xff.hdf"
    assert cache.lookups.lookup(version, ME) == path == cache.lookups.user_path(version, ME)
    assert Path(path).read_bytes() == data
    status = os.stat(path)
    assert status.st_mtime_ns == version.mtime_ns
    assert stat.S_IMODE(status.st_mode) == 0o444
    assert left_in_partial(root) == []
    assert list(cache.serving.replicas()) == [version.version_id]
    assert cache.status().file_count == 1


def test_the_manifest_of_a_replica_lists_the_digests_of_its_chunks(cache: CacheDir) -> None:
    version, data = a_file(2 * CHUNK_BYTES + 5)
    assert cache.serving.manifest(version.version_id) is None
    publish(cache, version, data)

    manifest = cache.serving.manifest(version.version_id)

    assert manifest is not None
    assert manifest.layout == ChunkLayout(len(data), CHUNK_BYTES)
    assert manifest.digests[2] == blake3(data[2 * CHUNK_BYTES :]).digest()


def test_publishing_a_version_costs_the_same_however_many_versions_exist(
    cache: CacheDir, root: Path
) -> None:
    log = root / ".swarmcache" / "index.sqlite-wal"
    written_bytes = []
    for number in range(12):
        before_bytes = log.stat().st_size
        publish(cache, *a_file(100, b"/nfs/latest", number))
        written_bytes.append(log.stat().st_size - before_bytes)

    assert written_bytes[-1] == written_bytes[2]


def test_a_new_version_replaces_the_users_link(cache: CacheDir) -> None:
    old, old_data = a_file(5000, seed=1)
    new, new_data = a_file(7000, seed=2)
    path = publish(cache, old, old_data)[ME.uid]

    assert publish(cache, new, new_data)[ME.uid] == path
    assert Path(path).read_bytes() == new_data
    assert cache.lookups.lookup(old, ME) == path  # the source was put back
    assert Path(path).read_bytes() == old_data
    cache.store.drop_if_there(
        new.version_id
    )  # must not remove the link, which now leads to the old version
    assert Path(path).read_bytes() == old_data


def test_an_older_stat_does_not_replace_the_link_of_a_newer_one(
    cache: CacheDir,
) -> None:
    old, old_data = a_file(5000, seed=1)
    new, new_data = a_file(7000, seed=2)
    publish(cache, old, old_data)
    publish(cache, new, new_data)

    path = cache.lookups.lookup(new, ME, seen_s=2.0)
    assert path is not None
    with pytest.raises(SourceChanged):
        cache.lookups.lookup(old, ME, seen_s=1.0)
    assert cache.lookups.lookup_many([old], ME, seen_s=1.0) == [None]
    assert Path(path).read_bytes() == new_data

    assert cache.lookups.lookup(old, ME, seen_s=3.0) == path  # the source was put back
    assert Path(path).read_bytes() == old_data


def test_a_copy_open_for_writing_is_fetched_again_instead_of_repaired(
    cache: CacheDir, root: Path
) -> None:
    version, data = a_file(3 * CHUNK_BYTES)
    path = Path(publish(cache, version, data)[ME.uid])
    object_of(root, version).chmod(0o600)  # which root need not do

    with path.open("r+b", buffering=0) as file:
        file.write(b"changed")
        assert cache.lookups.lookup(version, ME) is None
        partial = cache.downloads.begin(version, CHUNK_BYTES)
        assert not partial.resumable
        file.write(b"once more")
        assert Path(fill(partial, data).publish([ME])[ME.uid]).read_bytes() == data


@pytest.mark.parametrize("asked", [False, True])
def test_a_repaired_copy_does_not_replace_the_link_of_another_version(
    cache: CacheDir, root: Path, asked: bool
) -> None:
    """``asked``: whether a lookup has already noticed the modification."""
    old, old_data = a_file(2 * CHUNK_BYTES, seed=1)
    new, new_data = a_file(2 * CHUNK_BYTES, seed=2)
    publish(cache, old, old_data)
    where = object_of(root, old)
    where.chmod(0o600)
    with where.open("r+b") as file:
        file.write(b"broken")
    if asked:
        assert cache.lookups.lookup(old, ME) is None
    repaired = cache.downloads.begin(old, CHUNK_BYTES)
    assert [chunk for chunk, _ in repaired.recover()] == [1]

    path = publish(cache, new, new_data)[ME.uid]
    fill(repaired, old_data).publish([])

    assert Path(path).read_bytes() == new_data


@pytest.mark.parametrize("together", [False, True])
@pytest.mark.parametrize(
    ("before", "after"),
    [(b"/nfs/model", b"/nfs/model/part/1"), (b"/nfs/model/part/1", b"/nfs/model")],
)
def test_a_directory_can_replace_a_file_and_the_reverse(
    cache: CacheDir, before: bytes, after: bytes, together: bool
) -> None:
    old, new = a_file(3000, before), a_file(3001, after, seed=2)
    other = User(ANN, "ann")
    publish(cache, *old, ME, other)

    if together:
        assert install_together(cache, [new], [ME]) == [new[0].version_id]
    else:
        assert list(publish(cache, *new)) == [ME.uid]

    place = cache.lookups.lookup(new[0], ME)
    assert place is not None
    assert Path(place).read_bytes() == new[1]
    assert Path(cache.lookups.user_path(old[0], other)).read_bytes() == old[1], (
        "ann has not asked for new"
    )


def test_a_users_own_file_can_replace_a_copy_unless_it_is_held(
    cache: CacheDir,
) -> None:
    old = a_file(3000, b"/nfs/model")
    publish(cache, *old)
    cache.store.uses.hold(old[0].version_id)
    with pytest.raises(CacheDirUnusable, match="model is not a directory"):
        cache.editor.make_directories(b"/nfs/model/part", ME)
    cache.store.uses.release(old[0].version_id)
    cache.editor.make_directories(b"/nfs/model/part", ME)
    assert Path(cache.lookups.user_path(old[0], ME)).is_dir()


def test_pieces_count_only_after_their_chunk_is_committed(cache: CacheDir) -> None:
    version, data = a_file(CHUNK_BYTES + 100)
    partial = cache.downloads.begin(version, CHUNK_BYTES)
    partial.write_piece(0, data[:1000])
    partial.write_piece(1000, data[1000:CHUNK_BYTES])
    assert not partial.has(0)

    partial.commit_chunk(0, blake3(data[:CHUNK_BYTES]).digest())
    assert partial.has(0)
    partial.write_piece(0, b"too late, the chunk is being served")
    write(partial, data, 1)

    assert Path(partial.publish([ME])[ME.uid]).read_bytes() == data


def test_many_threads_write_and_serve_one_file_at_once(cache: CacheDir) -> None:
    version, data = a_file(64 * CHUNK_BYTES + 17)
    partial = cache.downloads.begin(version, CHUNK_BYTES)
    source = cache.serving.open_source(version.version_id)
    assert source is not None
    chunks = list(range(partial.layout.chunk_count)) * 2  # each one from two peers
    Random(1).shuffle(chunks)

    def fetch(chunk: int) -> bool:
        write(partial, data, chunk)
        begin, length = partial.layout.offset_bytes(chunk), partial.layout.length_bytes(chunk)
        return source.has(chunk) and os.pread(source.fd, length, begin) == data[begin:][:length]

    with ThreadPoolExecutor(8) as threads:
        assert all(threads.map(fetch, chunks))
    assert Path(partial.publish([ME])[ME.uid]).read_bytes() == data
    assert source.has(64)  # still valid, for it is the same file
    source.close()
    source.close()


def hold_up_writes(monkeypatch: pytest.MonkeyPatch) -> tuple[threading.Event, threading.Event]:
    """Block the writes of the thread "slow"; returns the events "blocked" and "may continue"."""
    in_write, go_on = threading.Event(), threading.Event()
    real_pwrite = os.pwrite

    def slow_pwrite(fd: int, piece: bytes, offset_bytes: int) -> int:
        if threading.current_thread().name == "slow":
            in_write.set()
            assert go_on.wait(10)
        return real_pwrite(fd, piece, offset_bytes)

    monkeypatch.setattr(os, "pwrite", slow_pwrite)
    return in_write, go_on


def test_publish_waits_for_a_second_copy_of_a_chunk_that_is_still_being_written(
    cache: CacheDir, monkeypatch: pytest.MonkeyPatch
) -> None:
    version, data = a_file(CHUNK_BYTES)
    partial = cache.downloads.begin(version, CHUNK_BYTES)
    in_write, go_on = hold_up_writes(monkeypatch)
    slow = threading.Thread(target=partial.write_piece, args=(0, data), name="slow")
    slow.start()
    assert in_write.wait(10)
    write(partial, data, 0)
    with ThreadPoolExecutor(1) as threads:
        published = threads.submit(partial.publish, [ME])
        with pytest.raises(TimeoutError):
            published.result(timeout=0.05)
        go_on.set()
        published.result(timeout=10)
    slow.join()

    assert cache.lookups.lookup(version, ME) is not None


@pytest.mark.parametrize("end", [Partial.discard, Partial.close])
def test_a_closed_partial_file_stays_open_for_running_writers(
    cache: CacheDir, monkeypatch: pytest.MonkeyPatch, end: Callable[[Partial], None]
) -> None:
    version, data = a_file(CHUNK_BYTES)
    partial = cache.downloads.begin(version, CHUNK_BYTES)
    in_write, go_on = hold_up_writes(monkeypatch)
    slow = threading.Thread(target=partial.write_piece, args=(0, data), name="slow")
    slow.start()
    assert in_write.wait(10)

    end(partial)

    os.fstat(partial.file.fd)  # or the bytes would go to whatever is opened next
    go_on.set()
    slow.join()
    with pytest.raises(OSError, match=os.strerror(errno.EBADF)):
        os.fstat(partial.file.fd)


def test_a_download_can_begin_while_another_is_committed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Without preallocation, space is counted from the partial files, one of which is moving."""
    (first, data), (second, _) = a_file(9000, b"/nfs/first"), a_file(9000, b"/nfs/second")
    with tempfile.TemporaryDirectory(dir="/dev/shm") as in_memory:
        cache = open_cache(Path(in_memory) / "cache")
        put_in_place = cache.downloads._install
        begun: list[Partial] = []

        def begin_the_second(partial: Partial, users: Sequence[User]) -> dict[int, str]:
            paths = put_in_place(partial, users)
            begun.append(cache.downloads.begin(second, CHUNK_BYTES))
            return paths

        monkeypatch.setattr(cache.downloads, "_install", begin_the_second)
        publish(cache, first, data)
        cache.close()

    assert [partial.version for partial in begun] == [second]


def test_nothing_can_be_written_after_a_partial_file_has_ended(cache: CacheDir, root: Path) -> None:
    version, data = a_file(CHUNK_BYTES)
    for end in (Partial.discard, Partial.close):
        partial = cache.downloads.begin(version, CHUNK_BYTES)
        end(partial)
        end(partial)
        with pytest.raises(LocalError, match="no longer open"):
            write(partial, data, 0)
    cache.downloads.begin(version, CHUNK_BYTES).discard()
    assert left_in_partial(root) == []


def test_a_chunk_source_outlives_its_file(cache: CacheDir) -> None:
    version, data = a_file(CHUNK_BYTES)
    publish(cache, version, data)
    source = cache.serving.open_source(version.version_id)
    assert source is not None
    assert (source.has(0), source.has(1)) == (True, False)

    cache.store.drop_if_there(version.version_id)

    assert os.pread(source.fd, CHUNK_BYTES, 0) == data
    assert cache.serving.open_source(version.version_id) is None
    source.close()
    with pytest.raises(OSError, match=os.strerror(errno.EBADF)):
        os.fstat(source.fd)


def test_chunks_committed_together_are_present_and_recovered(cache: CacheDir) -> None:
    version, data = a_file(4 * CHUNK_BYTES)
    pieces = [data[at : at + CHUNK_BYTES] for at in range(0, len(data), CHUNK_BYTES)]
    digests = [blake3(piece).digest() for piece in pieces]
    partial = cache.downloads.begin(version, CHUNK_BYTES)
    for chunk in (0, 1, 3):
        partial.write_piece(chunk * CHUNK_BYTES, pieces[chunk])

    partial.commit_chunks({chunk: digests[chunk] for chunk in (3, 0)})
    journal_end = partial._journal_end
    partial.commit_chunks({0: digests[0]})
    assert partial._journal_end == journal_end  # each is journalled once, within the reserved space
    partial.commit_chunks({0: digests[0], 1: digests[1]})
    assert [partial.has(chunk) for chunk in range(4)] == [True, True, False, True]

    partial.close()
    found = dict(cache.downloads.begin(version, CHUNK_BYTES).recover())
    assert found == {chunk: digests[chunk] for chunk in (0, 1, 3)}


def test_a_discarded_partial_file_serves_nothing(cache: CacheDir) -> None:
    version, data = a_file(2 * CHUNK_BYTES)
    partial = cache.downloads.begin(version, CHUNK_BYTES)
    write(partial, data, 1)
    source = cache.serving.open_source(version.version_id)
    assert source is not None
    assert source.has(1)
    partial.discard()
    assert not source.has(1)
    source.close()


# --- resuming after a crash -----------------------------------------------------------------------

WRITE_THREE = """
    version, data = a_file(5 * CHUNK_BYTES)
    partial = cache.downloads.begin(version, CHUNK_BYTES)
    for chunk in (4, 0, 2): write(partial, data, chunk)
"""


def test_a_killed_download_resumes_with_its_chunks(root: Path) -> None:
    killed(root, WRITE_THREE)
    version, data = a_file(5 * CHUNK_BYTES)
    cache = open_cache(root)
    partial = cache.downloads.begin(version, CHUNK_BYTES)
    assert partial.resumable

    expected = {c: blake3(data[c * CHUNK_BYTES :][:CHUNK_BYTES]).digest() for c in (0, 2, 4)}
    assert dict(partial.recover()) == expected
    assert [partial.has(chunk) for chunk in range(5)] == [True, False, True, False, True]
    fill(partial, data)
    assert Path(partial.publish([ME])[ME.uid]).read_bytes() == data
    cache.close()


def test_a_torn_journal_and_corrupt_chunks_lose_only_those_chunks(root: Path) -> None:
    killed(root, WRITE_THREE)
    version, data = a_file(5 * CHUNK_BYTES)
    name = root / ".swarmcache" / "partial" / version.version_id.hex()
    journal = name.with_suffix(".chunks")
    whole = journal.read_bytes()
    # A power cut: a flipped byte in chunk 4, zeros in the journal, and the last record cut off.
    journal.write_bytes(whole[:-36] + bytes(36) + encode_record(1000, bytes(32)) + whole[-36:-1])
    with name.open("r+b") as file:
        file.seek(4 * CHUNK_BYTES + 7)
        file.write(bytes([data[4 * CHUNK_BYTES + 7] ^ 1]))
    cache = open_cache(root)

    partial = cache.downloads.begin(version, CHUNK_BYTES)
    assert [chunk for chunk, _ in partial.recover()] == [0]
    write(partial, data, 4)
    partial.close()

    partial = cache.downloads.begin(version, CHUNK_BYTES)
    assert [chunk for chunk, _ in partial.recover()] == [0, 4]
    cache.close()


def test_a_partial_file_with_an_empty_journal_is_removed_at_the_start(root: Path) -> None:
    with closing(open_cache(root)) as cache:
        cache.downloads.begin(a_file(CHUNK_BYTES)[0], CHUNK_BYTES).close()
    (journal,) = (root / ".swarmcache/partial").glob("*.chunks")
    os.truncate(journal, 0)

    with closing(open_cache(root)):
        assert not list(journal.parent.iterdir())


def test_a_journal_with_another_chunk_size_is_discarded(root: Path) -> None:
    killed(root, WRITE_THREE)
    version, data = a_file(5 * CHUNK_BYTES)
    cache = open_cache(root)
    partial = cache.downloads.begin(version, 2 * CHUNK_BYTES)
    assert not partial.resumable
    assert Path(fill(partial, data).publish([ME])[ME.uid]).read_bytes() == data
    assert cache.status().used_bytes == 5 * CHUNK_BYTES + 4096
    cache.close()


def test_unmatched_files_are_removed_from_partial(root: Path) -> None:
    open_cache(root).close()
    partial = root / ".swarmcache" / "partial"
    for name in ("cd" * 32, "cd" * 32 + ".chunks"):
        (partial / name).write_bytes(bytes(8192))
        os.utime(partial / name, (0, 0))  # its age is a matter for eviction
    for name in ("ef" * 32, "01" * 32 + ".chunks", "23" * 32 + ".manifest", "45" * 32 + ".link"):
        (partial / name).write_bytes(b"left over")

    cache = open_cache(root)

    assert left_in_partial(root) == ["cd" * 32, "cd" * 32 + ".chunks"]
    assert cache.status().used_bytes == 2 * 8192
    cache.close()


def test_a_kill_right_after_publishing_loses_nothing(root: Path) -> None:
    killed(root, "publish(cache, *a_file(9000), ME)")
    version, data = a_file(9000)
    cache = open_cache(root)
    assert recovered(cache) == [version.version_id]
    path = cache.lookups.lookup(version, ME)
    assert path is not None
    assert Path(path).read_bytes() == data
    cache.close()


@pytest.mark.slow
@pytest.mark.parametrize("when", ["before", "after"])
@pytest.mark.parametrize(
    ("doing", "method"),
    [
        ("publish", "insert"),
        ("publish", "doubt"),
        ("publish", "settle"),
        ("link", "doubt"),
        ("link", "settle"),
    ],
)
def test_a_kill_around_any_write_of_the_index_leaves_no_wrong_row(
    root: Path, method: str, when: str, doing: str
) -> None:
    """Re-hashing afterwards recovers what is good, wherever the kill happened."""
    version, data = a_file(9000)
    script = f"""
        version, data = a_file(9000)
        if "{doing}" == "link":
            publish(cache, version, data)
            cache.checks.make_durable(version.version_id)
        real = CacheIndex.{method}
        def deadly(*args, **more):
            if "{when}" == "after": real(*args, **more)
            die()
        CacheIndex.{method} = deadly
        if "{doing}" == "link": cache.lookups.lookup(version, User(ME.uid, "other"))
        else: publish(cache, version, data)
    """
    killed(root, script)
    cache = open_cache(root)
    found = cache.lookups.lookup(version, ME) is not None
    in_place = doing == "link" or method != "insert"
    as_before_or_settled = (method, when) in (("doubt", "before"), ("settle", "after"))
    assert found == (doing == "link" and as_before_or_settled)

    assert recovered(cache) == ([version.version_id] if in_place - found else [])
    if not in_place:
        cache.downloads.begin(version, CHUNK_BYTES).discard()
        publish(cache, version, data)
    for user in (ME, User(ME.uid, "other")):
        assert Path(cache.lookups.lookup(version, user) or "").read_bytes() == data
    cache.store.drop_if_there(version.version_id)
    assert os.listdir(root / "me") == os.listdir(root / "other") == []
    assert cache.status().used_bytes == 0
    cache.close()


def test_a_kill_before_the_file_is_in_place_leaves_the_partial_file(root: Path) -> None:
    killed(
        root,
        """
        type(cache.store.objects).enter = die
        publish(cache, *a_file(9000), ME)
        """,
    )
    version, data = a_file(9000)
    cache = open_cache(root)
    assert cache.lookups.lookup(version, ME) is None
    assert recovered(cache) == []
    partial = cache.downloads.begin(version, CHUNK_BYTES)
    assert [chunk for chunk, _ in partial.recover()] == [0, 1, 2]
    assert Path(partial.publish([ME])[ME.uid]).read_bytes() == data
    assert cache.status().file_count == 1
    cache.close()


# --- the index ------------------------------------------------------------------------------------


def test_the_index_counts_the_files_of_one_source_directory(cache: CacheDir, root: Path) -> None:
    paths = (b"/nfs/a/1", b"/nfs/a/2", b"/nfs/a/b/3", b"/nfs/4", b"/nfs/ab/5")
    for number, path in enumerate(paths):
        publish(cache, *a_file(10, path, number))
    index = CacheIndex(str(root / ".swarmcache" / "index.sqlite"))

    assert [index.count_beside(path) for path in (b"/nfs/a/new", b"/nfs/new", b"/new")] == [2, 1, 0]
    index.close()


def test_times_of_last_use_reach_the_index_with_flush(cache: CacheDir, root: Path) -> None:
    version, data = a_file(9000)
    publish(cache, version, data)
    change_index(root, "UPDATE replica SET last_used_s = 1")
    index = CacheIndex(str(root / ".swarmcache" / "index.sqlite"))

    def last_used_s() -> float:
        replica = index.find(version.version_id)
        assert replica is not None
        return replica.last_used_s

    cache.lookups.lookup(version, ME)
    assert last_used_s() == 1
    cache.flush()
    assert last_used_s() > 1
    index.close()


# --- tampering ------------------------------------------------------------------------------------


def flip(path: Path) -> None:
    path.chmod(0o600)
    with path.open("r+b") as file:
        file.write(b"\0")


def restore_mtime_after_flip(path: Path) -> None:
    before = path.stat()
    flip(path)
    os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))


def cut(path: Path) -> None:
    path.chmod(0o600)
    os.truncate(path, 10)


def exchange(path: Path) -> None:
    data = path.read_bytes()
    path.unlink()
    path.write_bytes(data)


@pytest.mark.parametrize(
    ("tamper", "use"),
    [
        (flip, True),
        (restore_mtime_after_flip, True),
        (exchange, False),
        (cut, False),
        (Path.unlink, False),
    ],
)
def test_a_modified_copy_is_quarantined_for_all_users(
    cache: CacheDir, root: Path, tamper: Callable[[Path], None], use: bool
) -> None:
    """``use``: whether its good chunks can be reused."""
    version, data = a_file(9000)
    paths = publish(cache, version, data, ME, User(ME.uid, "other"))
    tamper(object_of(root, version))

    # The first call detects it; the user's own link may still look unchanged.
    source = cache.serving.open_source(version.version_id)
    assert source is None
    assert cache.lookups.lookup(version, ME) is None
    assert object_of(root, version).exists() == use
    assert cache.status().used_bytes == (16384 if use else 0)
    assert [bool(damaged) for damaged in cache.serving.take_damaged().values()] == [use]
    partial = cache.downloads.begin(version, CHUNK_BYTES)
    assert [chunk for chunk, _ in partial.recover()] == ([1, 2] if use else [])
    assert not Path(paths[ME.uid]).exists()
    assert not (root / "me" / "nfs").exists()  # no empty directories either
    path = fill(partial, data).publish([ME])[ME.uid]
    assert cache.lookups.lookup(version, ME) == path
    assert Path(path).read_bytes() == data


def test_a_lookup_alone_notices_a_change_through_the_users_link(cache: CacheDir) -> None:
    version, data = a_file(9000)
    path = publish(cache, version, data)[ME.uid]
    restore_mtime_after_flip(Path(path))
    assert cache.lookups.lookup(version, ME) is None


def test_a_link_that_the_user_removed_is_made_again(cache: CacheDir, root: Path) -> None:
    version, data = a_file(9000)
    path = publish(cache, version, data)[ME.uid]
    shutil.rmtree(root / "me")
    # Removing a link changes the ctime, so the copy counts as touched.
    assert cache.lookups.lookup(version, ME) is None
    assert publish(cache, version, data)[ME.uid] == path
    assert Path(path).read_bytes() == data


# --- the users' directories -----------------------------------------------------------------------


@needs_root
def test_each_user_reaches_the_one_inode_through_their_own_directory_only(
    cache: CacheDir, root: Path
) -> None:
    version, data = a_file(9000)
    bob, eve = User(ANN, "bob"), User(BEN, "eve")
    publish(cache, version, data, bob)
    theirs = cache.lookups.lookup(version, eve)
    assert theirs is not None
    path = Path(cache.lookups.user_path(version, bob))
    assert path.stat().st_ino == Path(theirs).stat().st_ino
    assert cache.lookups.lookup(version, bob) == str(path)

    assert run_as(bob.uid, "cat", path).stdout == data
    assert run_as(eve.uid, "cat", theirs).stdout == data
    for forbidden in (path, path.parent, root / "bob"):
        assert run_as(eve.uid, "cat", forbidden).returncode != 0
        assert run_as(eve.uid, "ls", forbidden).returncode != 0
    assert run_as(bob.uid, "ls", root / ".swarmcache").returncode != 0

    # Users can add files beside the copies, but cannot change them.
    assert run_as(bob.uid, "touch", path.parent / "notes").returncode == 0
    assert run_as(bob.uid, "chmod", "u+w", path).returncode != 0
    assert run_as(bob.uid, "sh", "-c", f"echo >> '{path}'").returncode != 0
    assert cache.lookups.lookup(version, bob) == str(path)

    cache.store.drop_if_there(version.version_id)
    assert sorted(os.listdir(path.parent)) == ["notes"]
    assert os.listdir(root / "eve") == []


@needs_root
def test_a_user_who_plants_something_in_the_way_loses_only_their_own_link(
    cache: CacheDir, root: Path
) -> None:
    bob, eve = User(ANN, "bob"), User(BEN, "eve")
    publish(cache, *a_file(10, b"/nfs/first", 5), bob)
    target = root.parent / "target"
    target.mkdir()
    os.chown(target, bob.uid, bob.uid)
    in_the_way = root / "bob" / "nfs" / "corpus"
    assert run_as(bob.uid, "touch", in_the_way).returncode == 0

    version, data = a_file(9000)
    paths = publish(cache, version, data, bob, eve)
    assert list(paths) == [eve.uid]
    with pytest.raises(CacheDirUnusable, match="corpus"):
        cache.lookups.lookup(version, bob)
    assert cache.lookups.lookup(version, eve) == paths[eve.uid]
    assert os.listdir(target) == []
    cache.store.drop_if_there(version.version_id)
    assert in_the_way.exists()


def test_a_users_own_file_in_the_place_of_the_link_is_left_alone(
    cache: CacheDir, root: Path
) -> None:
    version, data = a_file(9000)
    path = Path(cache.lookups.user_path(version, ME))
    path.parent.mkdir(parents=True)
    path.write_text("mine")
    before = path.lstat()

    assert publish(cache, version, data) == {}
    with pytest.raises(CacheDirUnusable, match=r"train\.hdf is not a cached file"):
        cache.lookups.lookup(version, ME)
    assert path.lstat() == before

    path.unlink()
    assert cache.lookups.lookup(version, ME) == str(path)


def test_a_users_file_that_replaced_the_link_survives_a_drop(cache: CacheDir) -> None:
    version, data = a_file(9000)
    path = Path(publish(cache, version, data)[ME.uid])
    path.unlink()
    path.write_text("mine")
    cache.store.drop_if_there(version.version_id)
    assert path.read_text() == "mine"
    assert cache.status().file_count == 0


@needs_root
def test_a_directory_of_another_user_with_the_same_name_is_not_opened(cache: CacheDir) -> None:
    version, data = a_file(9000)
    publish(cache, version, data, User(ANN, "bob"))
    with pytest.raises(CacheDirUnusable, match=f"uid {BEN}"):
        cache.lookups.lookup(version, User(BEN, "bob"))
    with pytest.raises(CacheDirUnusable, match="is open to a user other"):
        cache.lookups.lookup(version, User(ME.uid, "bob"))


@needs_root
def test_a_directory_half_created_before_a_kill_is_finished(cache: CacheDir, root: Path) -> None:
    (root / "bob" / "nfs").mkdir(parents=True, mode=0o700)
    (root / "bob").chmod(0o700)
    version, data = a_file(9000)
    assert publish(cache, version, data, User(ANN, "bob")) == {}  # not empty, owner unknown
    (root / "bob" / "nfs").rmdir()
    path = cache.lookups.lookup(version, User(ANN, "bob"))
    assert path is not None
    assert run_as(ANN, "cat", path).stdout == data


@needs_root
def test_a_closed_cache_directory_is_named_as_the_reason(cache: CacheDir, root: Path) -> None:
    version, data = a_file(9000)
    publish(cache, version, data)
    root.chmod(0o700)
    with pytest.raises(CacheDirUnusable, match=r"chmod o\+x"):
        cache.lookups.lookup(version, User(ANN, "bob"))


@pytest.mark.parametrize("name", ["", ".", "..", "a/b", ".swarmcache", "a\0b"])
def test_a_user_name_that_is_not_a_valid_directory_name_is_refused(
    cache: CacheDir, name: str
) -> None:
    with pytest.raises(CacheDirUnusable):
        cache.lookups.user_path(a_file(1)[0], User(ME.uid, name))


@pytest.mark.parametrize(
    "path", [b"x", b"/a/../b", b"/a//b", b"/", b"/a\0b", b"/a/" + b"b/" * 2100]
)
def test_a_path_that_cannot_be_below_the_cache_is_refused(cache: CacheDir, path: bytes) -> None:
    with pytest.raises(CacheDirUnusable):
        cache.lookups.user_path(FileVersion(path, 1, 1), ME)


# --- space ----------------------------------------------------------------------------------------


@pytest.mark.parametrize("limit", ["max_usage", "min_free"])
def test_keep_limits_evicts_all_but_recent_and_pinned_copies(root: Path, limit: str) -> None:
    """The settings changed, or users filled the disk with their own files."""
    lacking_bytes = 0

    def allowed(capacity_bytes: int) -> int:
        if limit == "max_usage":
            return capacity_bytes if not lacking_bytes else UNCOUNTED_MAX_BYTES
        disk = os.statvfs(root)
        free_bytes = disk.f_bavail * disk.f_frsize - UNCOUNTED_MAX_BYTES
        return free_bytes + lacking_bytes if lacking_bytes else 0

    options: dict[str, Any] = {limit: allowed}
    cache = open_cache(root, **options)
    files = [a_file(1 << 20, b"/nfs/%d" % number, number) for number in range(4)]
    for file in files:
        publish(cache, *file, ME)
    oldest, old, pinned, young = [version for version, _ in files]
    cache.close()
    make_old(root, oldest, old, pinned)
    cache = open_cache(root, **options)
    assert len(recovered(cache)) == 4
    assert cache.listing.pin(pinned.version_id, ME.uid)

    cache.keep_limits()
    assert cache.status().file_count == 4
    lacking_bytes = 1 << 30
    cache.keep_limits()

    here = [version for version, _ in files if cache.lookups.lookup(version, ME)]
    assert here == [pinned, young]
    cache.close()


def test_a_held_copy_does_not_stop_eviction_of_others(root: Path) -> None:
    limits_bytes = [1 << 40]
    cache = open_cache(root, max_usage=lambda _: limits_bytes[-1])
    files = [a_file(9000, b"/nfs/%d" % number, number) for number in range(4)]
    for file in files:
        publish(cache, *file)
    cache.flush()
    make_old(root, *(version for version, _ in files))
    cache.store.uses.hold(files[2][0].version_id)
    limits_bytes.append(0)
    cache.keep_limits()
    assert list(cache.serving.replicas()) == [files[2][0].version_id]
    cache.close()


def test_the_limits_hold_for_concurrent_reservations(root: Path) -> None:
    size_bytes = 100 * 4096
    each_bytes = size_bytes + 4096 + OVERHEAD_BYTES  # the journal
    limit_bytes = 10 * each_bytes + UNCOUNTED_MAX_BYTES
    cache = open_cache(root, max_usage=lambda _: limit_bytes)
    versions = [FileVersion(b"/nfs/%d" % i, size_bytes, i) for i in range(40)]

    def begin(version: FileVersion) -> Partial | None:
        try:
            return cache.downloads.begin(version, 2 * 4096)
        except NoSpace as error:
            assert "cache.max_usage" in str(error)
            return None

    with ThreadPoolExecutor(8) as threads:
        begun = [partial for partial in threads.map(begin, versions) if partial]

    assert len(begun) == 10
    assert len(left_in_partial(root)) == 20
    blocks = [os.fstat(partial.file.fd).st_blocks * 512 for partial in begun]
    assert min(blocks) >= size_bytes  # allocated on the disk, not only in the account
    begun[0].discard()
    cache.downloads.begin(versions[39], 2 * 4096).discard()
    for partial in begun[1:]:
        partial.close()
    assert cache.status().used_bytes == 9 * (size_bytes + 4096)
    cache.close()

    cache = open_cache(root)  # the space stays accounted
    assert cache.status().used_bytes >= 9 * size_bytes
    cache.close()


def test_min_free_is_kept(root: Path) -> None:
    disk = os.statvfs(root.parent)
    room_bytes = 1 << 30
    keep_bytes = disk.f_bavail * disk.f_frsize - UNCOUNTED_MAX_BYTES - room_bytes
    cache = open_cache(root, min_free=lambda capacity_bytes: keep_bytes)
    with pytest.raises(NoSpace, match=r"cache\.min_free"):
        cache.downloads.begin(FileVersion(b"/nfs/a", room_bytes * 2, 1), 1 << 20)
    assert left_in_partial(root) == []
    cache.downloads.begin(FileVersion(b"/nfs/a", room_bytes // 8, 1), 1 << 20).discard()
    cache.close()


def test_a_failed_begin_leaves_nothing_new(
    cache: CacheDir, root: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (fresh, _), (resumed, data) = a_file(9000, b"/nfs/fresh"), a_file(9000, b"/nfs/resumed")
    partial = cache.downloads.begin(resumed, CHUNK_BYTES)
    write(partial, data, 1)
    partial.close()
    cache.store.uses.hold(resumed.version_id)  # or the full disk would evict it
    used_bytes = cache.status().used_bytes

    def broken(fd: int, size_bytes: int) -> None:
        raise OSError(errno.EDQUOT, os.strerror(errno.EDQUOT))

    monkeypatch.setattr(os, "ftruncate", broken)
    for version in (fresh, resumed):
        with pytest.raises(NoSpace):
            cache.downloads.begin(version, CHUNK_BYTES)
    monkeypatch.undo()

    name = resumed.version_id.hex()
    assert left_in_partial(root) == [name, name + ".chunks"]
    assert cache.status().used_bytes == used_bytes
    assert [chunk for chunk, _ in cache.downloads.begin(resumed, CHUNK_BYTES).recover()] == [1]


def test_publishing_and_dropping_keep_the_account_right(cache: CacheDir) -> None:
    files = [a_file(5000 * i, b"/nfs/%d" % i, i) for i in range(1, 5)]
    for version, data in files:
        publish(cache, version, data)
    expected = sum(-(-len(data) // 4096) * 4096 + 4096 for _, data in files)
    assert (cache.status().file_count, cache.status().used_bytes) == (4, expected)
    for version, _ in files:
        cache.store.drop_if_there(version.version_id)
    assert (cache.status().file_count, cache.status().used_bytes) == (0, 0)


def test_a_full_disk_in_the_middle_of_a_chunk_raises_no_space(
    cache: CacheDir, root: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    version, data = a_file(3 * CHUNK_BYTES)
    partial = cache.downloads.begin(version, CHUNK_BYTES)
    write(partial, data, 0)
    real_pwrite = os.pwrite
    room = [CHUNK_BYTES + 10]  # the chunk, and a part of its record in the journal

    def full_disk(fd: int, piece: memoryview, offset_bytes: int) -> int:
        if not room[0]:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        written = real_pwrite(fd, piece[: room[0]], offset_bytes)
        room[0] -= written
        return written

    monkeypatch.setattr(os, "pwrite", full_disk)
    with pytest.raises(NoSpace):
        write(partial, data, 1)
    assert not partial.has(1)
    monkeypatch.undo()

    write(partial, data, 2)
    partial.close()
    partial = cache.downloads.begin(version, CHUNK_BYTES)
    assert [chunk for chunk, _ in partial.recover()] == [0, 2]
    partial.discard()


@pytest.mark.parametrize("call", ["rename", "link", "mkdir", "utime", "fchmod"])
def test_a_publication_that_fails_leaves_nothing_behind(
    cache: CacheDir, root: Path, call: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    version, data = a_file(9000)
    partial = fill(cache.downloads.begin(version, CHUNK_BYTES), data)

    def broken(*args: object, **more: object) -> None:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    monkeypatch.setattr(os, call, broken)
    if call == "link":  # only the user's path is missing
        assert partial.publish([ME]) == {}
        monkeypatch.undo()
        assert cache.lookups.lookup(version, ME) is not None
        return
    with pytest.raises(NoSpace):
        partial.publish([ME])
    partial.discard()
    monkeypatch.undo()
    assert cache.lookups.lookup(version, ME) is None
    assert left_in_partial(root) == []
    assert not object_of(root, version).exists()
    assert cache.status().used_bytes == 0
    publish(cache, version, data)
    assert cache.lookups.lookup(version, ME) is not None


IN_A_MOUNT = """
    set -e
    truncate -s 48M "$1/image"
    mkfs.ext3 -q -m 0 "$1/image"
    mkdir "$1/disk"
    mount -o loop "$1/image" "$1/disk"
    "$2" -c "$3" "$4" "$1/disk/cache"
    umount "$1/disk"
"""


@pytest.mark.box
@pytest.mark.slow
def test_the_account_covers_a_disk_without_preallocation(root: Path) -> None:
    """ext3 has no fallocate: 48 MiB, three files of 20 MiB, one of which does not fit."""
    script = """
        import sys
        from pathlib import Path
        sys.path.insert(0, sys.argv[1])
        from tests.support.disk_helpers import *
        cache = open_cache(Path(sys.argv[2]))
        free = cache.status().free_bytes
        size = 20 << 20 if free > 49 << 20 else 14 << 20
        files = [a_file(size, b"/nfs/%d" % i, i) for i in range(3)]
        first = cache.downloads.begin(files[0][0], 1 << 20)
        assert os.fstat(first.file.fd).st_blocks == 0
        second = cache.downloads.begin(files[1][0], 1 << 20)
        for attempt in range(2):  # before and after the space is taken
            try:
                cache.downloads.begin(files[2][0], 1 << 20)
            except NoSpace as error:
                assert error.refusal.limit == "the disk"
                headroom = 8 << 20
                assert error.refusal.room_bytes <= free - 2 * size - headroom < size
            else:
                raise AssertionError("overbooked")
            if attempt == 0:
                fill(first, files[0][1]).publish([ME])
        path = fill(second, files[1][1]).publish([ME])[ME.uid]
        assert Path(path).read_bytes() == files[1][1]
        cache.store.drop_if_there(files[0][0].version_id)
        cache.downloads.begin(files[2][0], 1 << 20).discard()
        cache.close()
    """
    done = subprocess.run(
        [
            "unshare",
            "--mount",
            "sh",
            "-c",
            textwrap.dedent(IN_A_MOUNT),
            "sh",
            str(root.parent),
            sys.executable,
            textwrap.dedent(script),
            str(REPOSITORY),
        ],
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stderr


@needs_root
def test_a_non_root_daemon_keeps_a_directory_with_a_users_symlink(
    root: Path,
) -> None:
    root.parent.chmod(0o1777)
    ann = User(ANN, "ann")
    with as_stranger():
        path, fd = open_cache_root(str(root))
        tree = UserTree(path, fd, os.fstat(fd).st_dev)
        object_fd = os.open("object", os.O_CREAT | os.O_WRONLY, dir_fd=fd)
        tree.link(ann, b"/nfs/runs/a", ("object", fd), ("scratch", fd), set())
        copy = Path(os.fsdecode(tree.path(ann, b"/nfs/runs/a")))
        (copy.parent / "best").symlink_to("a")

        tree.unlink(ann, b"/nfs/runs/a", os.fstat(object_fd).st_ino)

        assert os.listdir(copy.parent) == ["best"]
        os.close(object_fd)
        os.close(fd)


@pytest.mark.box
@pytest.mark.slow
def test_without_acls_only_the_daemons_own_user_is_served(root: Path) -> None:
    script = """
        import sys
        sys.path.insert(0, sys.argv[1])
        from tests.support.disk_helpers import *
        from tests.support.users import ANN
        from swarmcache.store.files.cache_root import open_cache_root
        from swarmcache.engine.layout.user_tree import UserTree
        path, fd = open_cache_root(sys.argv[2])
        tree = UserTree(path, fd, os.fstat(fd).st_dev)
        os.close(os.open("object", os.O_CREAT | os.O_WRONLY, dir_fd=fd))
        tree.link(ME, b"/nfs/a", ("object", fd), ("scratch", fd), set())
        try:
            tree.link(User(ANN, "bob"), b"/nfs/a", ("object", fd), ("scratch", fd), set())
        except CacheDirUnusable as error:
            assert "has no POSIX ACLs" in str(error)
        else:
            raise AssertionError("served without ACLs")
        assert sorted(os.listdir(fd)) == ["me", "object"]
    """
    mount = 'mount -t ramfs ramfs "$1" && chmod 755 "$1" && exec "$2" -c "$3" "$4" "$1/cache"'
    done = subprocess.run(
        [
            "unshare",
            "--mount",
            "sh",
            "-c",
            mount,
            "sh",
            str(root.parent),
            sys.executable,
            textwrap.dedent(script),
            str(REPOSITORY),
        ],
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stderr


# --- formats --------------------------------------------------------------------------------------

digests = st.binary(min_size=32, max_size=32)
versions = st.builds(
    FileVersion,
    st.binary(min_size=1, max_size=60),
    st.integers(0, 20),
    st.integers(-(2**63), 2**63 - 1),
    st.text(st.characters(codec="utf-8"), max_size=8),
)


@settings(max_examples=50)
@given(
    versions,
    st.lists(st.tuples(st.integers(0, 30), digests), max_size=8),
    st.integers(0, 36),
    st.data(),
)
def test_a_journal_decodes_to_whole_records_of_valid_chunks(
    version: FileVersion, records: list[tuple[int, bytes]], torn: int, data: st.DataObject
) -> None:
    layout = ChunkLayout(version.size_bytes, 2)
    header = encode_header(JOURNAL_MAGIC, version, layout)
    journal = header + b"".join(encode_record(*record) for record in records)
    kept = records[:-1] if torn and records else records
    cut = journal[: max(len(header), len(journal) - torn)]

    decoded = decode_journal(cut, version, layout)

    assert decoded is not None
    listed, end = decoded
    assert end == len(header) + 36 * len(kept)
    expected: dict[int, set[bytes]] = {}
    for chunk, digest in kept:
        if chunk < layout.chunk_count:
            expected.setdefault(chunk, set()).add(digest)
    assert listed == expected
    at = data.draw(st.integers(0, len(header) - 1))
    broken = cut[:at] + bytes([cut[at] ^ 1]) + cut[at + 1 :]
    assert decode_journal(broken, version, layout) is None
    assert decode_journal(cut, version, ChunkLayout(version.size_bytes, 4)) is None


@given(versions, st.data())
def test_a_manifest_decodes_whole_or_not_at_all(version: FileVersion, data: st.DataObject) -> None:
    layout = ChunkLayout(version.size_bytes, 2)
    count = layout.chunk_count
    listed = data.draw(st.lists(digests, min_size=count, max_size=count))
    manifest = Manifest(layout, tuple(listed))
    encoded = encode_manifest(version, manifest)
    assert decode_manifest(encoded) == (version, manifest)
    at = data.draw(st.integers(0, len(encoded) - 1))
    assert decode_manifest(encoded[:at]) is None
    assert decode_manifest(encoded[:at] + bytes([encoded[at] ^ 1]) + encoded[at + 1 :]) is None


def test_a_download_discarded_during_enospc_handling_fails_cleanly(
    cache: CacheDir, monkeypatch: pytest.MonkeyPatch
) -> None:
    version, data = a_file(CHUNK_BYTES)
    partial = cache.downloads.begin(version, CHUNK_BYTES)

    def full(fd: int, data: bytes, offset: int) -> int:
        partial.discard()
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    monkeypatch.setattr(os, "pwrite", full)
    with pytest.raises(LocalError):
        write(partial, data, 0)


def test_recovery_goes_on_after_a_chunk_that_was_fetched_again(cache: CacheDir) -> None:
    version, data = a_file(3 * CHUNK_BYTES)
    fill(cache.downloads.begin(version, CHUNK_BYTES), data).close()
    partial = cache.downloads.begin(version, CHUNK_BYTES)

    write(partial, data, 1)

    assert [chunk for chunk, _ in partial.recover()] == [0, 2]


def test_a_file_is_whole_until_its_check_finds_a_corrupt_chunk(cache: CacheDir) -> None:
    version, data = a_file(2 * CHUNK_BYTES)
    first = cache.downloads.begin(version, CHUNK_BYTES)
    write(first, data, 0)
    first.write_chunk(1, bytes(CHUNK_BYTES), blake3(data[CHUNK_BYTES:]).digest())
    first.close()
    partial = cache.downloads.begin(version, CHUNK_BYTES)
    assert partial.is_whole

    assert [chunk for chunk, _ in partial.recover()] == [0]

    assert not partial.is_whole


def test_a_corrupt_chunk_costs_no_waiting_user_the_link(cache: CacheDir) -> None:
    version, data = a_file(2 * CHUNK_BYTES)
    first = cache.downloads.begin(version, CHUNK_BYTES)
    first.write_chunk(0, bytes(CHUNK_BYTES), blake3(data[:CHUNK_BYTES]).digest())
    first.close()
    partial = cache.downloads.begin(version, CHUNK_BYTES)
    partial.users.append(ME)

    assert list(partial.recover()) == []
    fill(partial, data).publish([])

    assert Path(cache.lookups.user_path(version, ME)).read_bytes() == data
