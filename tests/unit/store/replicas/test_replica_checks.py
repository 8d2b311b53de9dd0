"""Durability of replicas: fsync, its failures, and power cuts."""

from __future__ import annotations

import errno
import os
from pathlib import Path

import pytest

from swarmcache.engine.layout.user_tree import User
from swarmcache.errors import LocalError
from swarmcache.store.cache_directory.cache_dir import CacheDir
from swarmcache.store.index.cache_index import CacheIndex
from swarmcache.store.index.rows import Trust
from swarmcache.system.files import disk_calls
from tests.support.disk_helpers import (
    CHUNK_BYTES,
    ME,
    a_file,
    needs_root,
    object_of,
    open_cache,
    publish,
    recovered,
    run_as,
)
from tests.support.users import ANN


def test_after_a_restart_only_durable_replicas_are_served_without_hashing(root: Path) -> None:
    cache = open_cache(root)
    durable, good, corrupt, unchanged = (a_file(9000, b"/nfs/%d" % i, i) for i in range(4))
    for version, data in (durable, good, corrupt, unchanged):
        publish(cache, version, data)
    cache.checks.make_durable(durable[0].version_id)
    cache.close()
    where = object_of(root, corrupt[0])
    where.chmod(0o600)
    with where.open("r+b") as file:
        file.write(bytes(100))  # delayed blocks that never reached the disk
    os.utime(object_of(root, good[0]), ns=(0, 0))  # neither did this time

    cache = open_cache(root)
    assert [
        cache.lookups.lookup(version, ME) is not None for version, _ in (durable, good, corrupt)
    ] == [
        True,
        False,
        False,
    ]
    assert list(cache.serving.replicas()) == [durable[0].version_id]
    for version, _ in (good, corrupt, unchanged):
        assert cache.serving.open_source(version.version_id) is None

    assert set(recovered(cache)) == {good[0].version_id, unchanged[0].version_id}
    assert set(cache.serving.replicas()) == {v.version_id for v, _ in (durable, good, unchanged)}
    path = cache.lookups.lookup(good[0], ME)
    assert path is not None
    assert Path(path).read_bytes() == good[1]
    assert os.stat(path).st_mtime_ns == good[0].mtime_ns
    assert cache.lookups.lookup(corrupt[0], ME) is None
    assert list(cache.serving.take_damaged()) == [corrupt[0].version_id]
    assert not Path(cache.lookups.user_path(corrupt[0], ME)).exists()
    cache.close()


@needs_root
def test_users_keep_reading_while_an_unverified_copy_is_hashed(root: Path) -> None:
    user = User(ANN, "user")
    version, data = a_file(9000)
    cache = open_cache(root)
    path = publish(cache, version, data, user)[user.uid]
    cache.close()

    cache = open_cache(root)
    assert cache.lookups.lookup(version, user) is None
    partial = cache.downloads.begin(version, CHUNK_BYTES)
    assert partial.resumable
    assert run_as(user.uid, "cat", path).stdout == data
    assert run_as(user.uid, "test", "-w", path).returncode == 1
    cache.close()


def test_a_failed_fsync_drops_the_copy_and_is_not_retried(
    cache: CacheDir, root: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    version, data = a_file(9000)
    path = publish(cache, version, data)[ME.uid]
    calls = []

    def broken_fsync(fd: int) -> None:
        calls.append(fd)
        raise OSError(errno.EIO, os.strerror(errno.EIO))

    monkeypatch.setattr(os, "fsync", broken_fsync)
    with pytest.raises(LocalError, match="sync"):
        cache.checks.make_durable(version.version_id)

    assert len(calls) == 1
    assert cache.lookups.lookup(version, ME) is None
    assert not Path(path).exists()
    assert not object_of(root, version).exists()
    assert cache.serving.take_damaged() == {version.version_id: None}, "the tracker is to know"


def test_many_copies_are_made_durable_with_one_call(
    cache: CacheDir, root: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    files = [a_file(9000, b"/nfs/%d" % number, number) for number in range(3)]
    for version, data in files:
        publish(cache, version, data)
    version_ids = [version.version_id for version, _ in files]
    calls: list[int] = []
    monkeypatch.setattr(disk_calls, "sync_file_system", calls.append)

    cache.checks.make_all_durable([b"absent" * 5 + b"--"])
    assert calls == []
    cache.checks.make_all_durable([*version_ids[:2], b"absent" * 5 + b"--"])

    assert len(calls) == 1
    index = CacheIndex(str(root / ".swarmcache" / "index.sqlite"))
    replicas = [index.find(version_id) for version_id in version_ids]
    index.close()
    trust = [replica.trust for replica in replicas if replica is not None]
    assert trust == [Trust.DURABLE, Trust.DURABLE, Trust.DOUBTFUL]


def test_a_failed_sync_drops_all_its_copies(
    cache: CacheDir, root: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    files = [a_file(9000, b"/nfs/%d" % number, number) for number in range(3)]
    for version, data in files:
        publish(cache, version, data)

    def broken_sync(fd: int) -> None:
        raise OSError(errno.EIO, os.strerror(errno.EIO))

    monkeypatch.setattr(disk_calls, "sync_file_system", broken_sync)
    with pytest.raises(LocalError, match="sync"):
        cache.checks.make_all_durable([version.version_id for version, _ in files[:2]])

    assert [cache.lookups.lookup(version, ME) is not None for version, _ in files] == [
        False,
        False,
        True,
    ]
    assert [object_of(root, version).exists() for version, _ in files] == [False, False, True]
    assert cache.serving.take_damaged() == {version.version_id: None for version, _ in files[:2]}


def test_linking_keeps_a_replica_durable(cache: CacheDir, root: Path) -> None:
    version, data = a_file(9000)
    publish(cache, version, data)
    cache.checks.make_durable(version.version_id)
    cache.lookups.lookup(version, User(ME.uid, "me-too"))
    index = CacheIndex(str(root / ".swarmcache" / "index.sqlite"))
    replica = index.find(version.version_id)
    index.close()
    assert replica is not None
    assert replica.trust == Trust.DURABLE
