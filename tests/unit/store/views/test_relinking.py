"""A new ctime is accepted only for a file that had passed its check just before."""

import os
from contextlib import contextmanager
from pathlib import Path

import pytest

from swarmcache.store.directories.checks import CopyCheck
from swarmcache.store.files.user_files import UserFiles
from swarmcache.store.node.extraction import Extractions
from swarmcache.store.views.relinking import (
    CopyChanged,
    relinking_extraction,
    relinking_segment,
)
from tests.support.directories.cached_trees import ME, Tree, open_cache
from tests.support.directories.kept_files import edit, touch

__all__ = ["open_cache"]  # fixture

FILES = {"a": b"a", "b": b"b", "c": b"c"}
TREE = Tree("/d", FILES)


def only_copy(cache):
    (disk,) = cache.trees.disks()
    (cached,) = disk.all()
    return disk, cached


@contextmanager
def relinking_tree(cache, record=None):
    disk, cached = only_copy(cache)
    entries = list(TREE.snapshot.entries())
    with (
        disk.visiting(ME, "link") as files,
        relinking_segment(disk, cached, record or cached.record, 0, entries, files),
    ):
        yield


@contextmanager
def relinking_unpacked(cache):
    disk, cached = only_copy(cache)
    with disk.visiting(ME, "link") as files, relinking_extraction(cached, files) as found:
        yield [os.fsdecode(cached.record.name_of(path) or b"") for path, _ in found]


def extract(cache):
    build = Extractions(cache.trees).begin(ME, b"archive", 4096, 4)
    shared = Path(os.fsdecode(build.path))
    for name, data in FILES.items():
        (shared / name).write_bytes(data)
    build.commit()
    return shared


def is_extracted(cache):
    return Extractions(cache.trees).lookup(ME, b"archive") is not None


def forbid_reads(monkeypatch):
    monkeypatch.setattr(CopyCheck, "changed_files", lambda *_: pytest.fail("it reads the files"))


@pytest.mark.parametrize("name", FILES)
def test_new_links_hide_no_earlier_edit_of_any_file_of_a_segment(open_cache, name):
    cache = open_cache()
    shared = TREE.get(cache)
    edit(shared / name)

    with relinking_tree(cache):
        pass

    assert not TREE.is_hit(cache, exact=True)


def test_a_file_from_the_instant_of_its_record_counts_as_checked(open_cache, monkeypatch):
    cache = open_cache()
    shared = TREE.get(cache)
    _, cached = only_copy(cache)
    cached.record.written_ns[0] = max((shared / name).stat().st_ctime_ns for name in FILES)
    forbid_reads(monkeypatch)

    with relinking_tree(cache):
        touch(shared / "a")

    assert TREE.is_hit(cache, exact=True)


def test_an_accepted_ctime_outlasts_a_restart(open_cache, monkeypatch):
    cache = open_cache()
    shared = TREE.get(cache)
    cache.disks.all[0].flush()
    forbid_reads(monkeypatch)

    with relinking_tree(cache):
        touch(shared / "a")

    assert TREE.is_hit(open_cache(), exact=True)


def test_a_record_that_an_update_has_replaced_accepts_no_ctime(open_cache):
    cache = open_cache()
    shared = TREE.get(cache)
    _, cached = only_copy(cache)
    former = cached.record
    Tree("/d", FILES | {"d": b"d"}).get(cache)
    touched_ns = max((shared / name).stat().st_ctime_ns for name in FILES)
    former.written_ns[0] = touched_ns  # whatever the update has done to the files that it keeps
    cache.disks.all[0].flush()

    with relinking_tree(cache, former):
        pass

    assert former.written_ns[0] == touched_ns
    assert cached.saved


@pytest.mark.parametrize("name", FILES)
@pytest.mark.parametrize("change", ["linked", "rewritten", "removed"])
def test_an_extraction_outlasts_only_new_links_while_a_view_changes(open_cache, name, change):
    cache = open_cache()
    path = extract(cache) / name

    with relinking_unpacked(cache):
        if change == "linked":
            touch(path)
        elif change == "rewritten":
            path.write_bytes(b"longer")
        else:
            path.unlink()

    assert is_extracted(cache) == (change == "linked")


def remove_after_listing(monkeypatch, path):
    names = UserFiles.names

    def list_and_remove(files, directory):
        found = names(files, directory)
        path.unlink()
        return found

    monkeypatch.setattr(UserFiles, "names", list_and_remove)


@pytest.mark.parametrize("name", FILES)
def test_an_unpacked_file_that_goes_after_the_listing_is_a_change(open_cache, monkeypatch, name):
    cache = open_cache()
    remove_after_listing(monkeypatch, extract(cache) / name)

    with pytest.raises(CopyChanged), relinking_unpacked(cache):
        pass


def test_a_file_of_a_job_that_goes_after_the_listing_is_no_change(open_cache, monkeypatch):
    cache = open_cache()
    added = extract(cache) / "of_a_job"
    added.touch()
    remove_after_listing(monkeypatch, added)

    with relinking_unpacked(cache) as names:
        assert sorted(names) == ["", *FILES]
