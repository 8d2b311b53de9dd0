"""Trees in memory, and their copies in a cache on a real disk."""

import os
import subprocess
import time
from contextlib import contextmanager
from pathlib import Path

import pytest
from blake3 import blake3

from swarmcache.chunks import FileVersion, choose_chunk_size
from swarmcache.disk import Cache
from swarmcache.engine.layout.user_tree import User
from swarmcache.engine.wire.local import Outdated, Treatment
from swarmcache.engine.wire.snapshot import DirectorySource, Entry, Kind, Snapshot, encode_snapshot
from swarmcache.store.cache_directory.cache_dir import CacheDir
from swarmcache.store.room.space import UNCOUNTED_MAX_BYTES

ME = User(os.geteuid(), "me")
MIB = 1 << 20
MTIME_NS = 1_700_000_000_123_456_789


class Link(bytes):
    """The text of a symbolic link in the description of a tree."""


class Tree:
    """A source directory that exists only as a description: content by name."""

    def __init__(self, root, files, *, user=ME, selection=b"", extra=()):
        self.root, self.user = root.encode(), user
        self.files = {name.encode(): data for name, data in files.items()}
        self.source = DirectorySource(self.root, user.uid, selection=selection)
        entries = {entry.name: entry for entry in extra}
        for name, data in self.files.items():
            entries.setdefault(name, _entry(name, data))
            while name := os.path.dirname(name):
                entries[name] = Entry(name, Kind.DIRECTORY)
        self.snapshot = Snapshot(encode_snapshot(entries[name] for name in sorted(entries)))

    def pack(self, index):
        entries = self.snapshot.segments[index].entries()
        return b"".join(self.files[entry.name] for entry in entries if entry.packed)

    def begin(self, cache, writable=()):
        return cache.trees.begin(self.source, self.user, self.snapshot, time.time(), writable)

    def fill(self, cache, build):
        for entry in build.large_files():
            store(cache, entry.real_path(self.root), self.files[entry.name], self.user)
        for index in build.segments:
            build.unpack(index, self.pack(index))

    def get(self, cache, writable=()):
        build = self.begin(cache, writable)
        self.needed = build.segments
        try:
            self.fill(cache, build)
            return Path(os.fsdecode(build.commit().path))
        finally:
            build.abort()

    def is_hit(self, cache, writable=(), exact=False):
        condition = {"digest": self.snapshot.digest} if exact else {"scanned_after_s": 0.0}
        return cache.trees.lookup(self.source, self.user, writable, **condition) is not None


def _entry(name, data):
    if isinstance(data, Link):
        return Entry(name, Kind.SYMLINK, target=bytes(data))
    return Entry(name, Kind.FILE, len(data), MTIME_NS, ctime_ns=_ctime(data))


def _ctime(data):
    return int.from_bytes(blake3(data).digest()[:7], "little")


def version_of(path, data):
    return FileVersion(path, len(data), MTIME_NS, f" 0 id {_ctime(data)}", executable=False)


def store(cache, path, data, user=ME, version=None):
    """Cache a single file, on any disk or on a given one; returns the path of the user's copy."""
    is_disk = isinstance(cache, CacheDir)
    lookups, downloads = (cache.lookups, cache.downloads) if is_disk else (cache, cache)
    version = version or version_of(path, data)
    if (found := lookups.lookup(version, user)) is not None:
        return Path(found)
    partial = downloads.begin(version, choose_chunk_size(len(data)))
    for chunk in range(partial.layout.chunk_count):
        start = partial.layout.offset_bytes(chunk)
        piece = data[start : start + partial.layout.length_bytes(chunk)]
        partial.write_chunk(chunk, piece, blake3(piece).digest())
    return Path(partial.publish([user])[user.uid])


def remove_outdated(cache, path, user=ME, treatment=Treatment.REMOVE):
    """Report a copy as outdated, as the check of its siblings does. Returns whether it stays."""
    request = Outdated([bytes(path)], [path.lstat().st_ino], treatment)
    return bool(cache.trees.treat_outdated(request, user))


def content(top):
    return {
        str(path.relative_to(top)): Link(os.fsencode(path.readlink()))
        if path.is_symlink()
        else path.read_bytes()
        for path in top.rglob("*")
        if path.is_symlink() or path.is_file()
    }


def shards(names, byte=b"x", **options):
    return Tree("/nfs/data", dict.fromkeys(names, byte * (2 * MIB)), **options)


def begin_shard(cache, name):
    return cache.begin(version_of(b"/nfs/data/" + name, b"x" * (2 * MIB)), MIB)


@contextmanager
def job_in(directory):
    with subprocess.Popen(["cat"], cwd=directory, stdin=subprocess.PIPE) as job:
        yield job


def user_of(path):
    """A process whose working directory is a path."""
    return subprocess.Popen(["cat"], stdin=subprocess.PIPE, cwd=path)


@contextmanager
def reopening(path):
    """Gives a function that closes the cache, without a flush if ``killed``, and opens it."""
    opened = []

    def reopen(room_mib=64, min_age_s=0.0, killed=False):
        for cache in opened:
            for directory in cache.disks.all if killed else ():
                directory.abandon()
            cache.close()
        limit_bytes = UNCOUNTED_MAX_BYTES + (room_mib << 20)
        limits = {"min_free": lambda _: 0, "max_usage": lambda _: limit_bytes}
        opened[:] = [Cache.open([path], min_age_s=min_age_s, **limits)]
        return opened[0]

    try:
        yield reopen
        for disk in (disk for cache in opened for disk in cache.disks.in_use):
            disk.registry.charges.check()
            disk.views.check()
    finally:
        for cache in opened:
            cache.close()


@pytest.fixture
def open_cache(tmp_path):
    with reopening(tmp_path / "cache") as reopen:
        yield reopen
