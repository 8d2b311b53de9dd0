"""When a build looks for files that the node has elsewhere, and which of them it takes."""

from contextlib import contextmanager
from dataclasses import replace

import pytest
from msgspec import structs

from swarmcache.chunks import MOUNTED_BY, FileVersion
from swarmcache.directories.logic.plan import may_be_other_name
from swarmcache.engine.layout.user_tree import User
from swarmcache.engine.wire.relay import bucket_path
from swarmcache.engine.wire.snapshot import Segment
from swarmcache.store.building.local_files import LocalFiles
from swarmcache.system.files.mount_table import MountEntry
from tests.support.directories.cached_trees import ME, MIB, Tree, open_cache, store
from tests.support.directories.local_files import FILES, ROOT, edit, only

__all__ = ["open_cache"]  # fixture


def local_files(cache, tree):
    return LocalFiles(cache.trees.disks(), tree.source, tree.user, tree.snapshot.entries())


@contextmanager
def updating(cache, tree):
    """Yield the ``LocalFiles`` of a build, which is then aborted."""
    build = tree.begin(cache)
    try:
        yield local_files(cache, tree)
    finally:
        build.abort()


def entries_of(tree, names):
    return [entry for entry in tree.snapshot.entries() if entry.name.decode() in names]


def taken(local, tree, names):
    """The content that a pack of these files gets from the node, by name."""
    pack = Segment.of(entries_of(tree, names))
    assembly = local.assemble(pack, pack)
    return {
        entry.name.decode(): bytes(assembly.data[offset : offset + entry.size_bytes])
        for offset, entry in pack.files_by_offset().items()
        if entry.name not in assembly.missing
    }


def numbered(root, files=FILES, *, inodes=(1, 2, 3, 4), **source):
    """A tree whose files have these inode numbers, and whose source has these fields."""
    entries = zip(Tree(root, files).snapshot.entries(), inodes, strict=True)
    tree = Tree(root, files, extra=[structs.replace(e, inode=inode) for e, inode in entries])
    tree.source = replace(tree.source, **{"volume": "nfs"} | source)
    return tree


def test_a_cold_directory_is_not_searched_for_its_snapshot_or_its_large_files(open_cache):
    cache, tree = open_cache(), Tree("/data/set", {"small": b"x"})
    store(cache, tree.source.snapshot_version(b"", 1).path, b"x", ME)
    store(cache, b"/data/set/large", bytes(MIB + 1), ME)
    store(cache, b"/data/set2/small", b"x", ME)
    numbered("/data/unrelated").get(cache)
    assert not local_files(cache, tree).may_exist

    store(cache, b"/data/set/small", b"x", ME)
    assert local_files(cache, tree).may_exist


@pytest.mark.parametrize("name", "abcd")
def test_an_edited_file_is_not_taken_but_its_neighbours_are(open_cache, name):
    cache, new = open_cache(), Tree(ROOT, {**FILES, "b": b"other"})
    edit(Tree(ROOT, FILES).get(cache) / name)

    with updating(cache, new) as local:
        assert taken(local, new, "abcd") == only("acd".replace(name, ""))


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


def test_a_file_is_known_under_another_name_by_its_inode_number(open_cache):
    cache = open_cache()
    numbered("/data/v1", inodes=(1, 2, 0, 4), identity="nfs:7").get(cache)
    renamed = numbered("/data/v2", inodes=(1, 9, 0, 4), identity="nfs:8")

    assert taken(local_files(cache, renamed), renamed, "abcd") == only("ad")


@pytest.mark.parametrize(
    ("first", "second"),
    [
        ({}, {"volume": "another export"}),
        ({"home": "boot-1"}, {"home": "boot-2"}),
        ({"volume": ""},) * 2,
        ({"groups": (5, 6)}, {"groups": (5,)}),
    ],
)
def test_another_name_needs_real_inodes_on_one_file_system_and_access(open_cache, first, second):
    cache, renamed = open_cache(), numbered("/data/v2", **second)
    numbered("/data/v1", **first).get(cache)

    assert taken(local_files(cache, renamed), renamed, "abcd") == {}


def test_the_small_files_of_another_user_are_not_taken(open_cache):
    cache, renamed = open_cache(), numbered("/data/v2", uid=ME.uid + 1)
    renamed.user = User(ME.uid + 1, "other")
    numbered("/data/v1").get(cache)

    assert taken(local_files(cache, renamed), renamed, "abcd") == {}


@pytest.mark.parametrize(("prefix", "expected"), [(b"set", FILES), (b"other", {})])
def test_an_object_is_known_only_under_its_own_key(open_cache, prefix, expected):
    def selection(prefix, digest):
        root = bucket_path("host", b"data", prefix, digest).decode()
        return numbered(root, home=f"{MOUNTED_BY}5")

    cache, wider = open_cache(), selection(prefix, "2")
    selection(b"set", "1").get(cache)

    assert taken(local_files(cache, wider), wider, "abcd") == expected


@pytest.mark.parametrize(
    ("origin", "expected"),
    [
        (" 0 nfs:7 100", True),
        (" 0 sshfs:0 100", False),
        (" 0 nfs:7 -", False),
        (" 0", False),
    ],
)
def test_a_large_file_has_other_names_only_with_a_real_inode_and_ctime(origin, expected):
    assert may_be_other_name(FileVersion(b"/v2/a", 1, 1, origin), b"/v1/a") == expected


@pytest.mark.parametrize(("key", "expected"), [(b"a", True), (b"b", False)])
def test_a_large_object_has_other_names_only_in_other_selections(key, expected):
    version = FileVersion(bucket_path("host", b"data", b"a", "1"), 1, 1, f"{MOUNTED_BY}5 5 s3:7 1")

    assert may_be_other_name(version, bucket_path("host", b"data", key)) == expected


@pytest.mark.parametrize("is_linked_first", [False, True])
def test_files_behind_links_are_found_at_their_targets(open_cache, is_linked_first):
    def linked(root):
        plain = Tree(root, FILES).snapshot.entries()
        return Tree(
            root, FILES, extra=[structs.replace(e, source=b"/data/far/" + e.name) for e in plain]
        )

    cache, wanted = open_cache(), linked("/data/set")
    Tree("/elsewhere", FILES).get(cache)
    first = Tree("/data", {f"far/{name}": data for name, data in FILES.items()})
    if is_linked_first:
        entries = [structs.replace(e, name=b"set/" + e.name) for e in wanted.snapshot.entries()]
        first = Tree("/data", {f"set/{name}": data for name, data in FILES.items()}, extra=entries)
    first.get(cache)

    assert taken(local_files(cache, wanted), wanted, "abcd") == FILES


@pytest.mark.parametrize(
    ("first", "second", "is_found"),
    [
        (MountEntry(b"/a", "nfs4", "server:/a"), MountEntry(b"/a", "nfs4", "server:/a"), True),
        (MountEntry(b"/a", "nfs4", "server:/a"), MountEntry(b"/a", "nfs4", "server:/b"), False),
        (MountEntry(b"/a", "beegfs", "nodev"), MountEntry(b"/b", "beegfs", "nodev"), False),
        (*[MountEntry(b"/a", "btrfs", "/dev/sda")] * 2, False),
        (*[MountEntry(b"/a", "squashfs", "/dev/loop0")] * 2, False),
        (*[MountEntry(b"/a", "fuse.glusterfs", "server:/a", uid=ME.uid + 1)] * 2, False),
    ],
)
def test_a_large_file_has_other_names_only_on_one_volume(open_cache, first, second, is_found):
    cache, old = open_cache(), FileVersion(b"/v1/a", 1, 10**9, " 0 -:7 123456789")
    store(cache, old.path, b"x", version=old)
    volumes = {b"/v1/a": first.volume, b"/v2/a": second.volume}

    found = cache.other_name(replace(old, path=b"/v2/a"), volumes.get)

    assert found == (old.version_id if is_found else None)
    assert not cache.other_name(replace(old, path=b"/v2/a", origin=" 0 -:8 123456789"), volumes.get)


def test_a_large_file_without_a_real_inode_is_not_found_under_another_name(open_cache):
    cache, old = open_cache(), FileVersion(b"/v1/a", 1, 10**9, " 0 -:0 123456789")
    store(cache, old.path, b"x", version=old)

    assert cache.other_name(replace(old, path=b"/v2/a"), lambda _: "volume") is None
