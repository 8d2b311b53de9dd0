"""Which small files an update keeps, and what the copy then serves and verifies."""

import os
import time
from pathlib import Path

import pytest
from blake3 import blake3
from msgspec import structs

from swarmcache.directories.daemon.donors import offer
from swarmcache.directories.logic.subpacks import offered_pack
from swarmcache.engine.wire.snapshot import Segment
from swarmcache.store.directories.scrub import Verdict, verify_segment
from swarmcache.store.files.user_files import UserFiles
from swarmcache.store.records.record import UNHASHED
from swarmcache.store.records.table import DIRECTORY
from tests.support.directories.cached_trees import (
    MIB,
    Tree,
    content,
    open_cache,
    remove_outdated,
    store,
)
from tests.support.directories.kept_files import edit, touch
from tests.support.directories.local_files import FILES, ROOT, only

__all__ = ["open_cache"]  # fixture


CHANGED = {**FILES, "b": b"other"}


def finish(tree, build):
    """Unpack only what a build lacks. Returns those names."""
    lacking = build.written.lacking(0) if build.segments else []
    data = b"".join(tree.files[entry.name] for entry in lacking)
    if build.segments:
        build.unpack(0, data, Segment.of(lacking))
    build.commit()
    return "".join(entry.name.decode() for entry in lacking)


def update(cache, tree, writable=()):
    return finish(tree, tree.begin(cache, writable))


def served(cache, tree, pack):
    source = cache.open_source(tree.source.pack_version(pack).version_id)
    if source is None:
        return None
    source.close()
    return bytes(source.pack.data)


def only_copy(cache):
    (disk,) = cache.trees.disks()
    (cached,) = disk.all()
    return disk, cached


@pytest.fixture
def forbid_reads(monkeypatch):
    def forbid_reads():
        for method in ("read_into", "read_entry"):
            monkeypatch.setattr(UserFiles, method, lambda *_: pytest.fail("it reads a file"))

    return forbid_reads


@pytest.mark.parametrize("restarts", [False, True])
def test_an_update_and_the_next_hit_read_no_kept_file(open_cache, forbid_reads, restarts):
    cache, new = open_cache(), Tree(ROOT, CHANGED)
    copy = Tree(ROOT, FILES).get(cache)
    cache = open_cache() if restarts else cache
    forbid_reads()

    assert update(cache, new) == "b"
    assert new.is_hit(cache, exact=True) and content(copy) == CHANGED


def test_a_list_keeps_the_files_of_its_directory_unread(open_cache, forbid_reads):
    cache = open_cache()
    Tree("/data", {f"set/{name}": data for name, data in FILES.items()}).get(cache)
    forbid_reads()

    assert update(cache, Tree(ROOT, CHANGED, selection=b"list")) == "b"


@pytest.mark.parametrize(
    ("change", "lacking"),
    [(edit, "bc"), (Path.unlink, "bc"), (touch, "b"), (lambda path: path.chmod(0o666), "bc")],
)
def test_an_update_fetches_a_damaged_file_but_not_its_neighbours(open_cache, change, lacking):
    cache = open_cache()
    copy = Tree(ROOT, FILES).get(cache)
    change(copy / "c")

    assert update(cache, Tree(ROOT, CHANGED)) == lacking
    assert content(copy) == CHANGED


def test_a_file_that_is_edited_during_the_update_is_noticed_by_the_next_request(open_cache):
    cache, new = open_cache(), Tree(ROOT, CHANGED)
    copy = Tree(ROOT, FILES).get(cache)
    build = new.begin(cache)
    edit(copy / "c")
    finish(new, build)

    assert not new.is_hit(cache, exact=True)


def test_a_file_that_becomes_writable_is_not_kept(open_cache):
    cache = open_cache()
    copy = Tree(ROOT, FILES).get(cache)

    assert update(cache, Tree(ROOT, CHANGED), [b"c"]) == "bc"
    assert (copy / "c").stat().st_mode & 0o200


def test_a_writable_file_keeps_its_edits_and_is_not_served(open_cache):
    cache, new = open_cache(), Tree(ROOT, CHANGED)
    copy = Tree(ROOT, FILES).get(cache, [b"c"])
    (copy / "c").write_bytes(b"THIRD")

    assert update(cache, new, [b"c"]) == "b"
    assert (copy / "c").read_bytes() == b"THIRD"
    assert served(cache, new, new.snapshot.segments[0]) is None


def test_an_updated_pack_is_hashed_when_it_is_first_served(open_cache):
    cache, new = open_cache(), Tree(ROOT, CHANGED)
    Tree(ROOT, FILES).get(cache)
    update(cache, new)
    (whole,) = new.snapshot.segments
    pack_id = new.source.pack_version(whole).version_id
    assert cache.manifest(pack_id).digests == (UNHASHED,)

    assert served(cache, new, whole) == new.pack(0)
    assert cache.manifest(pack_id).digests == (blake3(new.pack(0)).digest(),)


def test_a_kept_file_that_has_rotted_is_not_served(open_cache):
    cache, new = open_cache(), Tree(ROOT, CHANGED)
    copy = Tree(ROOT, FILES).get(cache)
    update(cache, new)
    edit(copy / "c")

    assert served(cache, new, new.snapshot.segments[0]) is None


@pytest.mark.parametrize("is_rotten", [False, True])
@pytest.mark.parametrize("is_updating", [False, True])
def test_a_donor_serves_its_unchanged_files_verified(open_cache, is_updating, is_rotten):
    cache, new = open_cache(), Tree(ROOT, CHANGED)
    copy = Tree(ROOT, FILES).get(cache)
    (copy / "a").unlink()
    build = new.begin(cache) if is_updating else None
    (whole,) = new.snapshot.segments

    mask = offer(cache.trees.disks(), new.source, whole)
    if is_rotten:
        edit(copy / "c")

    assert mask == 0b1100
    assert served(cache, new, offered_pack(whole, mask)) == (None if is_rotten else b"thirdfourth")
    if build is not None:
        build.abort()


def test_nothing_stays_announced_after_the_copy_is_removed(open_cache):
    cache = open_cache()
    Tree(ROOT, FILES).get(cache)
    update(cache, Tree(ROOT, CHANGED))
    announced = set(cache.replicas())
    disk, cached = only_copy(cache)

    disk.remove(disk.acquire(cached.record))

    assert len(announced) == 3  # the pack, the subpack and the donor's key
    assert announced <= set(cache.take_damaged()) and not list(cache.replicas())


def test_lost_digests_are_computed_from_the_files(open_cache, tmp_path):
    cache = open_cache()
    Tree(ROOT, FILES).get(cache)
    record = only_copy(cache)[1].record
    os.truncate(tmp_path / "cache" / DIRECTORY / record.snapshot_name, record.digest_extents[0][0])

    assert update(cache, Tree(ROOT, CHANGED)) == "b"


@pytest.mark.parametrize(("pack_digests", "lacking"), [({}, "b"), ({0: b""}, "abcd")])
def test_a_copy_without_digests_is_updated_if_it_was_verified(open_cache, pack_digests, lacking):
    cache, old = open_cache(), Tree(ROOT, FILES)
    old.get(cache)
    _, cached = only_copy(cache)
    checksums = {0: blake3(old.pack(0)).digest()}
    cached.record = structs.replace(
        cached.record, identity=None, checksums=checksums, pack_digests=pack_digests
    )

    assert update(cache, Tree(ROOT, CHANGED)) == lacking


def test_verify_tells_a_corrupt_file_from_a_replaced_one(open_cache):
    cache = open_cache()
    copy = Tree(ROOT, FILES).get(cache)
    store(cache, b"/data/set/b", b"other")
    edit(copy / "c")

    verdicts = verify_segment(*only_copy(cache), 0)

    assert verdicts == {b"/data/set/b": Verdict.REPLACED, b"/data/set/c": Verdict.CORRUPT}


def test_verify_knows_of_an_update_by_a_copy_that_is_gone(open_cache):
    cache = open_cache()
    copy = Tree(ROOT, FILES).get(cache)
    disk, _ = only_copy(cache)
    touch(copy)
    Tree("/data", {f"set/{name}": data for name, data in CHANGED.items()}).get(cache)
    (parent,) = (cached for cached in disk.all() if cached.record.root == b"/data")
    disk.remove(disk.acquire(parent.record))

    verdicts = verify_segment(*only_copy(open_cache()), 0)

    assert verdicts == {b"/data/set/b": Verdict.REPLACED}


def test_an_aborted_build_is_charged_for_the_subpacks_that_it_has_written(open_cache):
    cache, tree = open_cache(), Tree(ROOT, {"a": bytes(MIB), "b": bytes(MIB)})
    build = tree.begin(cache)
    build.unpack(0, bytes(MIB), Segment.of(build.written.lacking(0)[:1]))
    build.abort()

    assert MIB < cache.status().used_bytes < 2 * MIB


def test_a_file_with_a_further_link_is_kept_unread(open_cache, tmp_path, forbid_reads):
    cache = open_cache()
    copy = Tree(ROOT, FILES).get(cache)
    os.link(copy / "c", tmp_path / "in-a-view")
    touch(copy)
    assert Tree(ROOT, FILES).is_hit(cache, exact=True)  # which accepts the new ctime
    forbid_reads()

    assert update(cache, Tree(ROOT, CHANGED)) == "b"


def test_a_file_with_another_mode_is_not_kept(open_cache):
    def readable(files):
        entries = [structs.replace(e, mode=0o644) for e in Tree(ROOT, files).snapshot.entries()]
        return Tree(ROOT, files, extra=entries)

    cache = open_cache()
    copy = readable(FILES).get(cache)
    (copy / "c").chmod(0o400)

    assert update(cache, readable(CHANGED)) == "bc"
    assert (copy / "c").stat().st_mode == (copy / "d").stat().st_mode


def test_a_former_writable_file_is_hashed_before_it_is_kept(open_cache):
    cache = open_cache()
    copy = Tree(ROOT, FILES).get(cache, [b"c"])
    (copy / "c").chmod((copy / "d").stat().st_mode)
    edit(copy / "c")
    only_copy(cache)[1].record.written_ns[0] = time.time_ns()  # as after a check of the others

    assert update(cache, Tree(ROOT, CHANGED)) == "bc"


@pytest.mark.parametrize("damage", [edit, Path.unlink])
def test_a_subpack_with_a_damaged_file_is_withdrawn(open_cache, damage):
    cache, new = open_cache(), Tree(ROOT, CHANGED)
    copy = Tree(ROOT, FILES).get(cache)
    (whole,) = new.snapshot.segments
    pack = offered_pack(whole, offer(cache.trees.disks(), new.source, whole))
    damage(copy / "c")

    assert served(cache, new, pack) is None
    assert new.source.pack_version(pack).version_id in cache.take_damaged()


def test_verify_does_not_blame_damage_on_a_copy_that_has_replaced_nothing(open_cache):
    cache = open_cache()
    copy = Tree(ROOT, FILES).get(cache)
    disk, cached = only_copy(cache)
    (copy / "a").unlink(), edit(copy / "b")
    Tree(ROOT, {"c": FILES["c"]}, selection=b"list").get(cache)

    assert list(verify_segment(disk, cached, 0).values()) == [Verdict.CORRUPT] * 2


@pytest.mark.parametrize(("wanted", "mask"), [("ab", 0b11), ("abc", 0)])
def test_a_donor_offers_the_files_of_a_list_only_if_they_leave_no_rest(open_cache, wanted, mask):
    cache, tree = open_cache(), Tree(ROOT, only(wanted))
    Tree(ROOT, only("ab"), selection=b"list").get(cache)

    assert offer(cache.trees.disks(), tree.source, tree.snapshot.segments[0]) == mask


def test_verify_does_not_miss_a_file_that_a_client_has_found_outdated(open_cache):
    cache = open_cache()
    path = Tree(ROOT, FILES).get(cache) / "b"
    remove_outdated(cache, path)

    assert verify_segment(*only_copy(cache), 0) == {b"/data/set/b": Verdict.REPLACED}
