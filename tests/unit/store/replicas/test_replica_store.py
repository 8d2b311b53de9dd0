"""Removing replicas, including removals that fail."""

from __future__ import annotations

import errno
import os
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from swarmcache.engine.layout.user_tree import User
from swarmcache.errors import LocalError
from swarmcache.store.cache_directory.cache_dir import CacheDir
from swarmcache.store.cache_directory.cache_listing import Removal
from swarmcache.store.index.cache_index import CacheIndex
from swarmcache.store.index.rows import Replica
from tests.support.disk_helpers import (
    CHUNK_BYTES,
    ME,
    a_file,
    change_index,
    fill,
    object_of,
    publish,
)


def test_a_copy_fetched_again_after_a_failed_drop_stays(
    cache: CacheDir, monkeypatch: pytest.MonkeyPatch
) -> None:
    version, data = a_file(3 * CHUNK_BYTES)
    publish(cache, version, data)

    def failing(*name: object, **directory: object) -> None:
        raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))

    with monkeypatch.context() as patch, pytest.raises(LocalError):
        patch.setattr(os, "unlink", failing)
        cache.store.drop_if_there(version.version_id)
    partial = cache.downloads.begin(version, CHUNK_BYTES)
    assert not partial.resumable, "why it was to go is not known here"
    path = fill(partial, data).publish([ME])[ME.uid]

    cache.flush()

    assert cache.lookups.lookup(version, ME) == path
    assert Path(path).read_bytes() == data


def test_a_replica_being_evicted_is_not_reported_as_modified(
    cache: CacheDir, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    version, data = a_file(3 * CHUNK_BYTES)
    publish(cache, version, data)
    version_id = version.version_id
    delete_all = CacheIndex.delete_all
    answers: list[object] = []

    def asked_meanwhile(index: CacheIndex, replicas: Sequence[Replica]) -> None:
        """The files are gone, and the rows are not."""
        answers.extend([cache.serving.open_source(version_id), cache.lookups.renew(version_id)])
        answers.append(cache.checks.verify(version_id))
        delete_all(index, replicas)

    monkeypatch.setattr(CacheIndex, "delete_all", asked_meanwhile)
    [forgotten] = cache.listing.forget(lambda path: True, 0.0)

    assert (forgotten.dropped, answers) == (1, [None, False, None])
    assert cache.serving.take_damaged() == {}
    assert "modified" not in caplog.text


def test_lookups_do_not_wait_while_a_large_file_is_freed(
    cache: CacheDir, root: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The last close frees the blocks, at 0.1 s per GiB in the page cache (ext4)."""
    big, other = a_file(3 * CHUNK_BYTES, b"/nfs/big"), a_file(CHUNK_BYTES, b"/nfs/other")
    for file in (big, other):
        publish(cache, *file)
    inode = os.stat(object_of(root, big[0])).st_ino
    close, paths = os.close, []

    def close_slowly(fd: int) -> None:
        status = os.fstat(fd)
        if (status.st_ino, status.st_nlink) == (inode, 0):
            with ThreadPoolExecutor(1) as meanwhile:
                looked_up = meanwhile.submit(cache.lookups.lookup, other[0], User(ME.uid, "new"))
                paths.append(looked_up.result(timeout=20))
        close(fd)

    monkeypatch.setattr(os, "close", close_slowly)
    assert cache.listing.remove(big[0].version_id) is Removal.GONE

    assert paths == [cache.lookups.user_path(other[0], User(ME.uid, "new"))]


def test_a_permanently_failing_removal_does_not_block_the_flush(
    cache: CacheDir, root: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    stays, goes, used = (a_file(CHUNK_BYTES, b"/nfs/%d" % number, number) for number in range(3))
    for file in (stays, goes, used):
        publish(cache, *file)
    unlink, failing = os.unlink, [stays, goes]

    def unlink_others(name: str, **directory: int) -> None:
        if any(version.version_id.hex() in os.fsdecode(name) for version, _ in failing):
            raise OSError(errno.EPERM, os.strerror(errno.EPERM))  # as for an immutable file
        unlink(name, **directory)

    monkeypatch.setattr(os, "unlink", unlink_others)
    for version, _ in failing:
        with pytest.raises(LocalError):
            cache.store.drop_if_there(version.version_id)
    failing.remove(goes)
    change_index(root, "UPDATE replica SET last_used_s = 1")
    cache.lookups.lookup(used[0], ME)

    with pytest.raises(LocalError, match="remove"):
        cache.flush()
    failing.clear()

    assert not object_of(root, goes[0]).exists()
    index = CacheIndex(str(root / ".swarmcache" / "index.sqlite"))
    replica = index.find(used[0].version_id)
    index.close()
    assert replica is not None and replica.last_used_s > 1


@pytest.mark.parametrize(
    ("change", "editable", "level"),
    [
        ("content", "never", "WARNING"),
        ("content", "later", "WARNING"),
        ("content", "already", None),
        ("mode", "never", "WARNING"),
        ("mode", "already", "INFO"),
        ("removal", "already", "INFO"),
    ],
)
def test_a_changed_copy_is_not_served_and_stays_only_as_a_jobs_edit(
    cache, root, caplog, change, editable, level
):
    version, data = a_file(CHUNK_BYTES)
    path = Path(publish(cache, version, data)[ME.uid])
    before_ns = path.stat().st_ctime_ns
    while path.stat().st_ctime_ns == before_ns:
        path.chmod(0o644)
    if change == "content":
        path.write_bytes(b"result")
    elif change == "removal":
        object_of(root, version).unlink()

    changed_ns = path.stat().st_ctime_ns
    since_ns = {"never": None, "already": changed_ns, "later": changed_ns + 1}
    cache.store.objects.editable_since_ns = since_ns[editable]
    with caplog.at_level("INFO"), cache.store.lock:
        assert cache.store.checked(version.version_id) is None
        assert cache.store.checked(version.version_id) is None

    assert cache.store.is_damaged(version.version_id)
    assert [record.levelname for record in caplog.records] == ([level] if level else [])
    assert level or path.read_bytes() == b"result"
