"""The system calls that a copy costs per file, and what the shortcuts for them must not miss."""

import math
import os
import subprocess
import sys
import time
from functools import lru_cache

import pytest

from swarmcache.engine.layout.user_tree import User
from swarmcache.engine.wire import snapshot
from swarmcache.store.building.local_files import LocalFiles
from swarmcache.store.files import open_paths
from swarmcache.store.index.cache_index import CacheIndex
from swarmcache.store.records import record
from swarmcache.system import procfs
from testbed.box import wait_until
from tests.support.directories import cached_trees
from tests.support.directories.cached_trees import ME, MIB, Tree, content, job_in, open_cache, store
from tests.support.directories.costs import FILES, CallsOnFiles
from tests.support.run.views import Job
from tests.support.watched_disk import watched

__all__ = ["open_cache"]  # fixture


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


def test_an_update_of_every_segment_decodes_the_snapshots_a_few_times(open_cache, monkeypatch):
    monkeypatch.setattr(record, "_decoded", lru_cache(8)(record._decoded.__wrapped__))
    monkeypatch.setattr(snapshot, "_LOW_RANK", 2**32 // 20)
    monkeypatch.setattr(cached_trees, "_ctime", len)  # a changed file is newer than all others
    cache, files = open_cache(), {f"file{number:03}": b"1" for number in range(300)}
    Tree("/d", files).get(cache)
    segments = Tree("/d", files).snapshot.segments
    later = Tree("/d", files | {each.first_name.decode(): b"22" for each in segments})

    decoded, decode = [], snapshot._decode_with_sparse

    def counting(compressed):
        decoded.extend((result := decode(compressed))[0])
        return result

    monkeypatch.setattr(snapshot, "_decode_with_sparse", counting)
    build = later.begin(cache)
    local = LocalFiles(cache.trees.disks(), later.source, ME, ())
    for index in build.segments:
        lacking = build.written.lacking(index)
        assert not local.names_among(later.snapshot.segments[index], lacking)
    assert 2 * len(files) <= len(decoded) < 2.5 * len(files)  # the old one and the new one

    decoded.clear()
    for index in build.segments:
        lacking = build.written.lacking(index)
        build.unpack(index, b"22" * len(lacking), snapshot.Segment.of(lacking))
    assert len(decoded) < 1.5 * len(files)  # the old one, which describes the replaced files
    build.abort()


def test_a_check_beside_a_jobs_tree_does_not_look_up_each_file(open_cache, monkeypatch):
    cache, tree = open_cache(), Tree("/d", FILES)
    tree.get(cache)
    Job(cache).link("/d")
    monkeypatch.delattr(CacheIndex, "versions_of")

    assert tree.is_hit(cache, exact=True)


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


def look_up(cache, tree, asked_s, oldest_s, *, exact=True):
    """Whether it is a hit, and how many files were examined for that."""
    scan = {"digest": tree.snapshot.digest, "scanned_s": time.time()}
    condition = scan if exact else {"scanned_after_s": 0.0}
    with watched(calls := CallsOnFiles()):
        found = cache.trees.lookup(
            tree.source, ME, (), asked_s=asked_s, oldest_s=oldest_s, **condition
        )
    return found is not None, calls["lstat"]


def test_requests_share_a_check_that_began_after_them_and_is_exact_enough(open_cache):
    cache, tree = open_cache(), Tree("/d", {"file": b"1"})
    tree.get(cache)
    asked_s = time.monotonic()

    assert look_up(cache, tree, asked_s, -math.inf, exact=False) == (True, 1)
    assert look_up(cache, tree, asked_s, -math.inf, exact=False) == (True, 0)
    assert look_up(cache, tree, asked_s, asked_s) == (True, 1)
    assert look_up(cache, tree, asked_s, asked_s) == (True, 0)
    assert look_up(cache, tree, asked_s, -math.inf, exact=False) == (True, 0)
    assert look_up(cache, tree, asked_s, time.monotonic()) == (True, 1)


def test_a_shared_check_hides_no_edit_from_a_later_request_or_once_it_is_known(open_cache):
    cache, tree = open_cache(), Tree("/d", {"file": b"1"})
    path = tree.get(cache) / "file"
    asked_s = time.monotonic()
    assert look_up(cache, tree, asked_s, asked_s)[0]

    path.unlink()

    assert not look_up(cache, tree, time.monotonic(), asked_s)[0]
    assert not look_up(cache, tree, asked_s, asked_s)[0]


def test_a_search_for_victims_scans_the_processes_once(open_cache, monkeypatch):
    cache, scans, scan = open_cache(room_mib=4), [], open_paths.scan_processes
    copies = [Tree(f"/d{number}", {"file": bytes(MIB)}).get(cache) for number in range(3)]
    monkeypatch.setattr(
        open_paths, "scan_processes", lambda *a, **k: scans.append(1) or scan(*a, **k)
    )

    with job_in(copies[0]), job_in(copies[1]):
        store(cache, b"/other", bytes(MIB))

    assert [copy.exists() for copy in copies] == [True, True, False] and len(scans) == 1


OPENS_ON_REQUEST = """
import sys, threading
def serve():
    kept = []
    print(flush=True)
    for line in sys.stdin:
        kept.append(open(line.strip()))
        print(flush=True)
threading.Thread(target=serve).start()
"""


def test_a_process_is_read_again_only_after_one_of_its_threads_has_run(open_cache, monkeypatch):
    cache, read, mapped_files = open_cache(), [], procfs.mapped_files
    path = Tree("/d", {"file": b"1"}).get(cache) / "file"
    (disk,) = cache.trees.disks()
    ids = [disk.all()[0].record.directory_id]
    monkeypatch.setattr(
        procfs, "mapped_files", lambda each: read.append(each) or mapped_files(each)
    )

    def is_skipped():
        read.clear()
        return not disk.in_use(ids) and f"/proc/{job.pid}" not in read

    command = [sys.executable, "-S", "-c", OPENS_ON_REQUEST]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as job:
        job.stdout.readline()
        wait_until(is_skipped, 30, "the job's rest")
        job.stdin.write(bytes(path) + b"\n")
        job.stdin.flush()
        job.stdout.readline()
        wait_until(lambda: procfs.rest_mark(f"/proc/{job.pid}"), 30, "the job's next rest")

        assert disk.in_use(ids) == disk.in_use(ids) == set(ids)
