"""A small file that has decayed on the disk is rewritten for each copy that has it."""

import time

import pytest

from swarmcache.engine.wire.snapshot import Entry, Kind
from swarmcache.errors import SourceChanged
from swarmcache.store.directories.scrub import Verdict, verify_segment
from tests.support.directories.cached_trees import ME, Tree, content, open_cache, store
from tests.support.directories.kept_files import edit, touch
from tests.support.directories.shared_trees import FIRST, ROOT, SECOND, SharedTree

__all__ = ["open_cache"]  # fixture

GOOD = b"good"
WHOLE, PART = Tree("/d", {"sub/file": GOOD, "other": b"1"}), Tree("/d/sub", {"file": GOOD})


def copy_of(cache, root, user=ME):
    [disk] = cache.trees.disks()
    [cached] = [it for it in disk.all() if (it.record.root, it.record.user) == (root, user)]
    return disk, cached


def decay(cache, path, unaware=None):
    """Change a file so that the copies at these roots, by default all, take it for untouched."""
    edit(path)
    for cached in cache.trees.disks()[0].all():
        if unaware is None or cached.record.root in unaware:
            for record in [cached.record, *(record for record, _ in cached.superseded)]:
                record.written_ns = dict.fromkeys(record.written_ns, time.time_ns())


def verify(cache, tree):
    return list(verify_segment(*copy_of(cache, tree.root, tree.user), 0).values())


@pytest.mark.parametrize("verified", [WHOLE, PART], ids=["whole", "part"])
@pytest.mark.parametrize("requested", [WHOLE, PART], ids=["whole", "part"])
def test_no_overlapping_copy_vouches_for_a_corrupt_file(open_cache, verified, requested):
    cache = open_cache()
    WHOLE.get(cache)
    path = PART.get(cache) / "file"
    decay(cache, path)

    assert verify(cache, verified) == [Verdict.CORRUPT]

    assert not requested.is_hit(cache)
    requested.get(cache)
    assert path.read_bytes() == GOOD


def test_no_copy_vouches_for_a_corrupt_file_under_another_name(open_cache):
    cache = open_cache()
    twin = Entry(b"sub/file", Kind.HARD_LINK, target=b"a/file")
    first = Tree("/d/a", {"file": GOOD})
    Tree("/d", {"a/file": GOOD, "sub/other": b"1"}, extra=[twin]).get(cache)
    second = Tree("/d/sub", {"file": GOOD, "other": b"1"})
    paths = [tree.get(cache) / "file" for tree in (first, second)]
    assert paths[0].samefile(paths[1])
    decay(cache, paths[0])

    assert verify(cache, first) == [Verdict.CORRUPT]

    assert not second.is_hit(cache)
    assert content(second.get(cache))["file"] == GOOD


@pytest.mark.as_root
@pytest.mark.parametrize("verifier", [ROOT, FIRST], ids=["lender", "borrower"])
def test_no_other_users_copy_vouches_for_a_corrupt_site_file(open_cache, verifier):
    cache = open_cache()
    trees = {user: SharedTree("/d", {"file": GOOD}, user) for user in (ROOT, FIRST, SECOND)}
    paths = [tree.get(cache) / "file" for tree in trees.values()]
    assert paths[0].samefile(paths[2])
    decay(cache, paths[0])

    assert verify(cache, trees[verifier]) == [Verdict.CORRUPT]

    assert not any(tree.is_hit(cache) for tree in trees.values())
    assert content(trees[SECOND].get(cache)) == {"file": GOOD}


@pytest.mark.as_root
def test_a_replica_in_place_of_a_borrowed_file_is_not_corrupt(open_cache):
    cache = open_cache()
    trees = [SharedTree("/d", {"file": GOOD}, user) for user in (ROOT, FIRST)]
    for tree in trees:
        tree.get(cache)
    store(cache, b"/d/file", b"next", FIRST)

    assert verify(cache, trees[1]) == [Verdict.REPLACED]


def test_no_earlier_state_of_an_unfinished_copy_vouches_for_a_corrupt_file(open_cache):
    cache = open_cache()
    WHOLE.get(cache)
    path = PART.get(cache) / "file"
    update = Tree("/d", {"other": b"22"})
    build = update.begin(cache)
    update.fill(cache, build)
    build.abort()
    decay(cache, path)

    assert verify(cache, PART) == [Verdict.CORRUPT]

    assert content(PART.get(cache)) == {"file": GOOD}


def test_a_running_build_does_not_keep_a_file_that_is_found_corrupt(open_cache):
    cache = open_cache()
    path = PART.get(cache) / "file"
    decay(cache, path)
    build = WHOLE.begin(cache)

    assert verify(cache, PART) == [Verdict.CORRUPT]

    WHOLE.fill(cache, build)
    with pytest.raises(SourceChanged):
        build.commit()
    build.abort()
    assert content(WHOLE.get(cache))["sub/file"] == GOOD


def roll_back(cache):
    """Leave the part's copy a hit, with a note that its file was replaced."""
    path = PART.get(cache) / "file"
    Tree("/d", {"sub/file": b"next", "other": b"1"}).get(cache)
    WHOLE.get(cache)
    touch(path)
    assert PART.is_hit(cache, exact=True)
    return path


@pytest.mark.parametrize("unaware", [None, []], ids=["untouched", "touched"])
def test_a_former_replacement_does_not_explain_later_damage(open_cache, unaware):
    cache = open_cache()
    path = roll_back(cache)
    copy_of(cache, PART.root)[1].record.scanned_s = time.time()
    decay(cache, path, unaware)

    assert verify(cache, PART) == [Verdict.CORRUPT]

    assert content(PART.get(cache)) == {"file": GOOD}


def test_an_untouched_file_is_corrupt_although_a_later_scan_has_another_state(open_cache):
    cache = open_cache()
    path = PART.get(cache) / "file"
    Tree("/d", {"sub/file": b"next"}).begin(cache).abort()
    decay(cache, path)

    assert verify(cache, PART) == [Verdict.CORRUPT]


@pytest.mark.parametrize("has_decayed", [False, True])
def test_a_replaced_file_is_judged_by_the_copy_that_has_written_it(open_cache, has_decayed):
    cache, later = open_cache(), Tree("/d", {"sub/file": b"next"})
    path = PART.get(cache) / "file"
    touch(path.parent)
    later.get(cache)
    if has_decayed:
        decay(cache, path, unaware=[later.root])

    assert verify(cache, PART) == [Verdict.CORRUPT if has_decayed else Verdict.REPLACED]

    assert later.is_hit(cache) != has_decayed


@pytest.mark.parametrize("decayed", ["a", "b"])
def test_a_touched_file_does_not_hide_a_decayed_one_beside_it(open_cache, decayed):
    cache, later = open_cache(), Tree("/d", {"sub/a": b"next", "sub/b": b"next"})
    part = Tree("/d/sub", {"a": GOOD, "b": GOOD})
    copy = part.get(cache)
    touch(copy)
    later.get(cache)
    decay(cache, copy / decayed, unaware=[later.root])
    edit(copy / "ab".replace(decayed, ""))

    verdicts = verify_segment(*copy_of(cache, part.root), 0)

    assert verdicts[b"/d/sub/" + decayed.encode()] is Verdict.CORRUPT
    assert not copy_of(cache, later.root)[1].ready


def test_a_corrupt_file_stays_so_for_a_copy_that_knows_of_its_new_ctime(open_cache):
    cache = open_cache()
    WHOLE.get(cache)
    decay(cache, PART.get(cache) / "file", unaware=[PART.root])

    assert verify(cache, PART) == [Verdict.CORRUPT]

    assert not copy_of(cache, WHOLE.root)[1].ready
