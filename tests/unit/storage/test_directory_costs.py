"""The system calls that a copy costs per file, and what the shortcuts for them must not miss."""

import os
import time
from collections import Counter

import pytest

from swarmcache import procfs
from swarmcache.disk import User
from tests.support.watched_disk import watched
from tests.unit.storage import test_directories
from tests.unit.storage.test_directories import ME, Tree, content

open_cache = test_directories.open_cache

FILES = {f"sub/file{number}": b"1" for number in range(600)}


class CallsOnFiles(Counter):
    """Counts the calls that name one of the ``FILES``."""

    def call(self, name, arguments, keywords, do):
        if isinstance(arguments[0], bytes) and arguments[0].startswith(b"file"):
            self[name] += 1
        return do(*arguments, **keywords)


@pytest.mark.parametrize("exact", [False, True])
def test_a_hit_costs_one_call_per_file(open_cache, exact):
    cache, tree = open_cache(), Tree("/d", FILES)
    tree.get(cache)

    with watched(calls := CallsOnFiles()):
        assert tree.is_hit(cache, exact=exact)

    assert calls == {"lstat": len(FILES)}


def test_an_update_examines_the_files_of_other_packs_once_and_charges_them(open_cache):
    cache, later = open_cache(), Tree("/d", FILES | {"z": b"2"})
    Tree("/d", FILES).get(cache)

    with watched(calls := CallsOnFiles()):
        build = later.begin(cache)
    later.fill(cache, build)
    build.commit()
    Tree("/e", FILES | {"z": b"2"}).get(cache)

    assert calls == {"lstat": len(FILES)}
    assert len(build.segments) == 1 < len(later.snapshot.segments)
    updated, new = (each.record for each in cache.trees.disks()[0].all())
    assert (updated.stored_bytes, updated.inodes) == (new.stored_bytes, new.inodes)
    assert new.inodes > len(FILES) and new.stored_bytes > 512 * len(FILES)


def test_an_update_restores_an_edit_in_a_pack_that_has_not_changed(open_cache):
    cache, files = open_cache(), FILES | {"z": b"2"}
    path = Tree("/d", FILES).get(cache) / "sub/file0"
    before = path.stat()
    time.sleep(0.02)  # one tick of the file system's clock
    path.chmod(0o644), path.write_bytes(b"2"), path.chmod(0o444)
    os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))

    assert content(Tree("/d", files).get(cache)) == files


def test_lstat_is_not_used_where_it_could_enter_a_mount(open_cache, monkeypatch):
    cache, tree = open_cache(), Tree("/d e", {"file": b"1"})
    point = bytes(tree.get(cache) / "file").replace(b" ", b"\\040")
    mounts = procfs.read_mountinfo()
    monkeypatch.setattr(procfs, "read_mountinfo", lambda: [mounts[0]._replace(point=point)])

    with watched(calls := CallsOnFiles()):
        assert tree.is_hit(cache)

    assert calls == {"open": 1}


def test_lstat_is_not_used_for_another_user_who_could_mount_something_meanwhile(open_cache):
    cache, tree = open_cache(), Tree("/d", {"file": b"1"}, user=User(ME.uid + 1, "other"))
    tree.get(cache)

    with watched(calls := CallsOnFiles()):
        assert tree.is_hit(cache, exact=True)

    assert calls == {"open": 1}
