"""When a build looks for files that the node already has, and which of them it takes."""

import os
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import replace

import pytest
from msgspec import structs

from swarmcache.core.directories.snapshot import Segment
from swarmcache.storage.directories.building.local_files import Coverage, LocalFiles
from swarmcache.storage.directories.user_files import UserFiles
from tests.unit.storage.directories.test_directories import ME, MIB, Tree, open_cache, store

__all__ = ["open_cache"]

ROOT = "/data/set"
FILES = {"a": b"first", "b": b"second", "c": b"third", "d": b"fourth"}
PATIENCE_S = 30


@contextmanager
def updating(cache, tree):
    """Yield the ``LocalFiles`` of an update, which is then aborted."""
    build = tree.begin(cache)
    try:
        yield LocalFiles(cache.trees.disks(), tree.source, ME)
    finally:
        build.abort()


def entries_of(tree, names):
    return [entry for entry in tree.snapshot.entries() if entry.name.decode() in names]


def taken(local, tree, names):
    """The verified content that a pack of these files gets from the node, by name."""
    segment = Segment.of(entries_of(tree, names))
    part = local.part(segment)
    if part is None or not part.verified:
        return {}
    return {
        entry.name.decode(): bytes(part.data[offset : offset + entry.size_bytes])
        for offset, entry in segment.files_by_offset().items()
        if offset not in part.missing
    }


def only(names):
    return {name: FILES[name] for name in names}


def edit(path):
    """Change the content, and keep the size, mode and mtime."""
    before = path.stat()
    path.chmod(0o600)
    path.write_bytes(path.read_bytes().upper())
    path.chmod(before.st_mode)
    os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))


@pytest.fixture
def reads(monkeypatch):
    """The names that each read of a copy has asked for."""
    names, read_into = [], UserFiles.read_into

    def read(files, top, buffer, placed):
        names.append("".join(entry.name.decode() for _, entry in placed))
        return read_into(files, top, buffer, placed)

    monkeypatch.setattr(UserFiles, "read_into", read)
    return names


def test_a_cold_directory_is_not_searched_for_its_snapshot_or_its_large_files(open_cache):
    cache, tree = open_cache(), Tree("/data/set", {"small": b"x"})
    store(cache, tree.source.snapshot_version(b"", 1).path, b"x", ME)
    store(cache, b"/data/set/large", bytes(MIB + 1), ME)
    store(cache, b"/data/set2/small", b"x", ME)
    assert not LocalFiles(cache.trees.disks(), tree.source, ME).may_exist

    store(cache, b"/data/set/small", b"x", ME)
    assert LocalFiles(cache.trees.disks(), tree.source, ME).may_exist


def test_an_update_knows_without_a_read_of_which_packs_it_has_files(open_cache, reads):
    cache, new = open_cache(), Tree(ROOT, {**FILES, "b": b"other", "e": b"new"})
    Tree(ROOT, FILES).get(cache)
    packs = [Segment.of(entries_of(new, names)) for names in ("be", "ab", "cd")]

    with updating(cache, new) as local:
        coverages = [local.coverage(pack, lambda _: False) for pack in packs]

    assert (coverages, reads) == ([Coverage.NONE, Coverage.SOME, Coverage.ALL], [])


@pytest.mark.parametrize(("inode", "is_taken"), [(0, False), (7, True)])
def test_an_update_takes_no_file_whose_marks_would_miss_a_rewrite(open_cache, inode, is_taken):
    (a,) = entries_of(Tree(ROOT, FILES), "a")
    marks = [structs.replace(a, ctime_ns=a.mtime_ns, inode=inode)]
    cache, new = open_cache(), Tree(ROOT, {**FILES, "b": b"other"}, extra=marks)
    Tree(ROOT, FILES, extra=marks).get(cache)

    with updating(cache, new) as local:
        assert taken(local, new, "abc") == only("ac" if is_taken else "c")


def test_an_update_verifies_a_former_segment_once_for_all_parts_of_a_pack(open_cache, reads):
    cache, new = open_cache(), Tree(ROOT, {**FILES, "b": b"other"})
    Tree(ROOT, FILES).get(cache)

    with updating(cache, new) as local:
        assert [taken(local, new, names) for names in ("ab", "cd")] == [only("a"), only("cd")]

    assert reads == ["abcd", "cd"]


def test_an_update_verifies_however_few_files_it_keeps(open_cache, monkeypatch):
    monkeypatch.setattr("swarmcache.core.directories.reuse.VERIFIED_SEGMENTS_MAX", 0)
    cache, new = open_cache(), Tree(ROOT, only("c"))
    Tree(ROOT, FILES).get(cache)

    with updating(cache, new) as local:
        assert local.whole(new.snapshot.segments[0], lambda _: False).verified
        assert taken(local, new, "c") == only("c")


@pytest.mark.parametrize("name", "abcd")
def test_an_update_takes_nothing_from_a_segment_with_an_edit(open_cache, name):
    cache, new = open_cache(), Tree(ROOT, {**FILES, "b": b"other"})
    edit(Tree(ROOT, FILES).get(cache) / name)

    with updating(cache, new) as local:
        assert [taken(local, new, names) for names in ("ab", "cd")] == [{}, {}]


@pytest.mark.parametrize("name", "acd")
def test_an_update_takes_no_file_that_is_edited_after_its_segment_was_verified(open_cache, name):
    cache, new = open_cache(), Tree(ROOT, {**FILES, "b": b"other"})
    copy = Tree(ROOT, FILES).get(cache)

    with updating(cache, new) as local:
        assert taken(local, new, "abcd") == only("acd")
        edit(copy / name)
        assert taken(local, new, "abcd") == only("acd".replace(name, ""))


def test_an_update_takes_the_files_beside_one_that_another_pack_has_replaced(open_cache):
    cache, new = open_cache(), Tree(ROOT, {**FILES, "b": b"other"})
    copy = Tree(ROOT, FILES).get(cache)

    with updating(cache, new) as local:
        local.verify_before_writing(entries_of(new, "ab"))
        edit(copy / "b")
        assert taken(local, new, "cd") == only("cd")


@pytest.mark.parametrize(("changed", "written"), [("b", "abcd"), ("b", "cd"), ("bcd", "ab")])
def test_an_update_reads_nothing_ahead_that_no_other_pack_loses(
    open_cache, reads, changed, written
):
    cache, new = open_cache(), Tree(ROOT, FILES | dict.fromkeys(changed, b"other"))
    Tree(ROOT, FILES).get(cache)

    with updating(cache, new) as local:
        local.verify_before_writing(entries_of(new, written))

    assert reads == []


def test_an_update_takes_the_files_that_an_interrupted_one_has_left(open_cache):
    cache, new = open_cache(), Tree(ROOT, {**FILES, "b": b"other", "c": b"other"})
    Tree(ROOT, FILES).get(cache)
    Tree(ROOT, {**FILES, "b": b"other"}).begin(cache).abort()

    with updating(cache, new) as local:
        assert taken(local, new, "abcd") == only("ad")


def test_an_update_takes_nothing_from_another_directory_that_had_the_path(open_cache):
    cache, new = open_cache(), Tree(ROOT, {**FILES, "b": b"other"})
    Tree(ROOT, FILES).get(cache)
    new.source = replace(new.source, identity="another export")

    with updating(cache, new) as local:
        assert taken(local, new, "abcd") == {}


def test_an_update_takes_no_file_whose_link_leads_to_another_with_the_same_marks(open_cache):
    def linked_to(source):
        (entry,) = entries_of(Tree(ROOT, FILES), "b")
        return Tree(ROOT, FILES, extra=[structs.replace(entry, source=source)])

    cache, new = open_cache(), linked_to(b"/data/v2")
    linked_to(b"/data/v1").get(cache)

    with updating(cache, new) as local:
        assert taken(local, new, "abcd") == only("acd")


@pytest.mark.slow
def test_a_slow_read_of_one_segment_does_not_delay_another(open_cache, monkeypatch):
    files = {f"{number:04}": b"x" for number in range(1100)}
    cache, new = open_cache(), Tree(ROOT, {**files, "new": b"x"})
    Tree(ROOT, files).get(cache)
    reading, released, read_into = threading.Event(), threading.Event(), UserFiles.read_into

    def read(files, top, buffer, placed):
        if placed[0][1].name == b"0000":
            reading.set()
            assert released.wait(PATIENCE_S)
        return read_into(files, top, buffer, placed)

    monkeypatch.setattr(UserFiles, "read_into", read)
    with updating(cache, new) as local, ThreadPoolExecutor() as threads:
        slow = threads.submit(taken, local, new, ["0000"])
        assert reading.wait(PATIENCE_S)
        assert taken(local, new, ["1099"]) == {"1099": b"x"}

        released.set()
        assert slow.result() == {"0000": b"x"}
