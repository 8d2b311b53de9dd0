"""Cached directories on a real disk: building, updating, checking and evicting a unit."""

import os
import random
import shutil
import stat
import subprocess
import sys
import time
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest
from blake3 import blake3

from swarmcache.chunks import choose_chunk_size
from swarmcache.directories.logic.subpacks import donor_key
from swarmcache.engine.layout.user_tree import User
from swarmcache.engine.wire.snapshot import Entry, Kind
from swarmcache.errors import LocalError, NoSpace, SourceChanged
from swarmcache.store.directories.editor import TreeEditor
from swarmcache.store.node.extraction import Extractions
from swarmcache.system import clock, confined
from swarmcache.system.files import disk_calls
from swarmcache.system.workers import operations
from tests.support.directories.cached_trees import (
    ME,
    MIB,
    MTIME_NS,
    Link,
    Tree,
    _ctime,
    content,
    open_cache,
    store,
    version_of,
)

__all__ = ["open_cache"]  # fixture


@pytest.mark.slow
def test_copy_equals_each_of_a_series_of_random_snapshots(open_cache):
    cache, rng = open_cache(), random.Random(1)
    for _ in range(40):
        files = {}
        for _ in range(rng.randrange(6)):
            name = "/".join(rng.choices("ab", k=rng.randint(1, 3)))
            if not any(f"{name}/".startswith(f"{n}/") or n.startswith(f"{name}/") for n in files):
                big = rng.randbytes(1) * (MIB + 1)
                files[name] = rng.choice([b"", rng.randbytes(3), big, Link(b"../a")])
        tree = Tree("/data/set", files)
        copy = tree.get(cache)
        assert content(copy) == files
        assert sum(1 for _ in copy.rglob("*")) == tree.snapshot.entry_count
        assert tree.is_hit(cache, exact=True)


def test_update_needs_only_the_changed_pack_and_keeps_the_other_inodes(open_cache):
    cache = open_cache()
    files = {f"d{n % 3}/{n}": b"%d" % n for n in range(1500)}
    copy = Tree("/data", files).get(cache)
    inodes = {name: (copy / name).stat().st_ino for name in files}
    changed = Tree("/data", files | {"d1/1": b"x"})
    assert not changed.is_hit(cache, exact=True)
    changed.get(cache)
    assert len(changed.needed) == 1 < len(changed.snapshot.segments)
    assert [name for name in files if (copy / name).stat().st_ino != inodes[name]] == ["d1/1"]
    assert (copy / "d1/1").read_bytes() == b"x"


def test_every_kind_of_entry(open_cache):
    cache, big = open_cache(), b"w" * (2 * MIB)
    extra = [
        Entry(b"run", Kind.FILE, 2, MTIME_NS, executable=True),
        Entry(b"run2", Kind.HARD_LINK, target=b"run"),
        Entry(b"weights", Kind.FILE, len(big), MTIME_NS, source=b"/blobs/9f"),
        Entry(b"weights2", Kind.HARD_LINK, target=b"weights"),
        Entry(b"fifo", Kind.ORIGINAL, target=b"it is a FIFO"),
        Entry(b"empty", Kind.DIRECTORY),
    ]
    tree = Tree("/model", {"run": b"#!", "weights": big}, extra=extra)
    copy = tree.get(cache)
    assert stat.S_IMODE((copy / "run").stat().st_mode) == 0o555
    assert (copy / "run").stat().st_mtime_ns == MTIME_NS
    assert (copy / "run2").lstat().st_ino == (copy / "run").stat().st_ino
    assert (copy / "weights").resolve() == copy.parent / "blobs/9f"
    assert (copy / "weights2").read_bytes() == big
    assert os.readlink(copy / "fifo") == "/model/fifo" and (copy / "empty").is_dir()
    found = cache.trees.lookup(tree.source, ME, (), scanned_after_s=0)
    assert found.originals == [(b"fifo", "it is a FIFO")]
    (copy / "weights").resolve().unlink()
    assert not tree.is_hit(cache)


@pytest.mark.parametrize("removed", ["top", "sub/small", "sub/large", "sub/link", "sub", ""])
def test_removal_is_noticed_although_the_cleaner_restores_the_times(open_cache, removed):
    cache = open_cache()
    files = {"top": b"1", "sub/small": b"2", "sub/large": bytes(2 * MIB), "sub/link": Link(b"x")}
    tree = Tree("/data", files)
    path = tree.get(cache) / removed
    assert tree.is_hit(cache)
    before = path.parent.stat()
    time.sleep(0.02)  # one tick of the file system's clock
    shutil.rmtree(path) if path.is_dir() else path.unlink()
    os.utime(path.parent, ns=(before.st_atime_ns, before.st_mtime_ns))
    assert not tree.is_hit(cache)
    assert content(tree.get(cache)) == files


def test_exact_lookup_notices_a_write_into_a_file(open_cache):
    cache, tree = open_cache(), Tree("/data", {"a": b"1"})
    path = tree.get(cache) / "a"
    path.chmod(0o644), path.write_bytes(b"2"), path.chmod(0o444)
    assert not tree.is_hit(cache, exact=True)
    assert content(tree.get(cache)) == {"a": b"1"}


def test_files_of_jobs_stay_until_the_source_has_their_name_or_the_copy_goes(open_cache):
    cache, tree = open_cache(room_mib=3), Tree("/data", {"a.py": b"1"})
    copy = tree.get(cache)
    (copy / "__pycache__").mkdir()
    for name in ("__pycache__/a.pyc", "index"):
        (copy / name).write_bytes(b"job")
    assert tree.is_hit(cache) and tree.is_hit(cache, exact=True)
    Tree("/data", {"index/0": b"source"}).get(cache)
    assert content(copy) == {"__pycache__/a.pyc": b"job", "index/0": b"source"}
    store(cache, b"/other", bytes(3 * MIB - 20_000))
    assert not copy.exists()


def test_writable_files_are_private_until_a_request_wants_the_source(open_cache):
    cache, big = open_cache(), bytes(2 * MIB)
    files = {"lock.mdb": b"0", "db/small.db": b"1", "db/large.db": big}
    copy = Tree("/data", files).get(cache, [b"*.db"])
    for name in files:
        assert (copy / name).stat().st_mode & stat.S_IWUSR and (copy / name).stat().st_nlink == 1
        (copy / name).write_bytes(b"mine")
    tree = Tree("/data", files | {"new": b""})
    assert content(tree.get(cache, [b"*.db"])) == dict.fromkeys(files, b"mine") | {"new": b""}
    assert tree.is_hit(cache, [b"*.db"], exact=True) and not tree.is_hit(cache)
    assert content(tree.get(cache)) == files | {"lock.mdb": b"mine", "new": b""}


def writable_in(copy):
    return {path.name for path in copy.rglob("*.lock") if path.stat().st_mode & stat.S_IWUSR}


def test_lock_files_are_writable_while_they_are_empty_at_the_source(open_cache):
    cache, files = open_cache(), {"data/a_builder.lock": b"", "uv.lock": b"1", "rows": b"2"}
    copy = Tree("/data", files).get(cache)
    assert writable_in(copy) == {"a_builder.lock"}
    (copy / "data/a_builder.lock").write_bytes(b"pid")
    cache = open_cache()
    assert Tree("/data", files).is_hit(cache, exact=True)

    swapped = files | {"data/a_builder.lock": b"3", "uv.lock": b""}
    assert content(Tree("/data", swapped).get(cache)) == swapped
    assert writable_in(copy) == {"uv.lock"}


def test_read_only_lock_file_of_an_earlier_release_is_replaced_by_an_update(
    open_cache, monkeypatch
):
    cache, tree = open_cache(), Tree("/data", {"a.lock": b"", "rows": b"1"})
    with monkeypatch.context() as patch:
        patch.setattr("swarmcache.store.building.planning.is_lock_file", lambda _: False)
        copy = tree.get(cache)
    assert tree.is_hit(cache, exact=True) and not writable_in(copy)
    tree.get(cache)
    assert tree.is_hit(cache, exact=True) and writable_in(copy) == {"a.lock"}


def test_copy_is_answered_after_a_restart_only_if_it_was_committed_and_synced(open_cache):
    old, new = Tree("/data", {"a": b"1", "b": b"1"}), Tree("/data", {"a": b"2"})
    old.get(open_cache())
    cache = open_cache(killed=True)
    assert not old.is_hit(cache)
    old.get(cache)
    cache = open_cache()
    assert old.is_hit(cache)
    new.fill(cache, new.begin(cache))
    assert not new.is_hit(cache)
    cache.look_after()
    cache = open_cache(killed=True)
    assert not old.is_hit(cache) and not new.is_hit(cache)
    assert content(new.get(cache)) == {"a": b"2"}


def test_directory_that_cannot_fit_evicts_nothing(open_cache):
    cache = open_cache(room_mib=8)
    useful = store(cache, b"/useful", bytes(4 * MIB))
    with pytest.raises(NoSpace, match="/huge needs"):
        Tree("/huge", {str(n): bytes(2 * MIB) for n in range(5)}).begin(cache)
    assert useful.exists() and not (useful.parent / "huge").exists()


def test_a_refusal_names_the_limit_or_what_keeps_the_room(open_cache):
    cache = open_cache(room_mib=8, min_age_s=3600)
    with pytest.raises(NoSpace, match=r"9.0 MiB, but cache\.max_usage leaves 8.0 MiB") as empty:
        store(cache, b"/huge", bytes(9 * MIB))
    assert "swarmcache rm" not in empty.value.remedy

    Tree("/tree", {"large": bytes(3 * MIB), "sub/large": b"1" * 2 * MIB}).get(cache)
    Tree("/tree/sub", {"large": b"1" * 2 * MIB}).get(cache)
    for why in (r"are young \(within cache.min_age\)", "are held by programs"):
        with pytest.raises(NoSpace, match=rf"but 5\.\d MiB {why}: raise cache\.max_usage$"):
            store(cache, b"/other", bytes(4 * MIB))
        for cached in cache.disks.all[0].registry.all():
            cache.disks.hold(cached.record.directory_id)


def test_admitted_room_is_not_given_to_another_request(open_cache):
    cache = open_cache(room_mib=8)
    tree = Tree("/data", {"a": b"a" * 3 * MIB, "b": b"b" * 3 * MIB})
    build = tree.begin(cache)
    for _ in range(2):
        with pytest.raises(NoSpace):
            store(cache, b"/other", bytes(4 * MIB))
        tree.fill(cache, build)
    assert build.commit().files == 2


@pytest.mark.parametrize("root", ["/data", "/other"])
def test_a_cancelled_download_is_resumed_by_its_directory_and_evicted_by_another(open_cache, root):
    cache, files = open_cache(room_mib=8, min_age_s=3600), {"a": bytes(6 * MIB)}
    version = version_of(b"/data/a", files["a"])
    cancelled = Tree("/data", files).begin(cache)
    cache.begin(version, choose_chunk_size(version.size_bytes)).close()
    cancelled.abort()
    assert cache.room([])[1] > 7 * MIB

    tree = Tree(root, files)
    build = tree.begin(cache)

    assert cache.disks.all[0].partials.knows(version.version_id) == (root == "/data")
    tree.fill(cache, build)
    assert build.commit().files == 1


def test_failed_build_does_not_block_the_cache_for_min_age(open_cache):
    cache = open_cache(room_mib=8, min_age_s=3600)
    tree = Tree("/data", {"a": bytes(6 * MIB), "b": b"1"})
    tree.fill(cache, build := tree.begin(cache))
    build.abort()
    assert not (store(cache, b"/other", bytes(6 * MIB)).parent / "data").exists()


@pytest.mark.parametrize("use", ["working directory", "open file", "argument", "hold"])
def test_directory_is_evicted_whole_and_not_while_in_use(open_cache, use):
    cache = open_cache(room_mib=8)
    files = {"small": b"1", "sub/a": b"a" * 2 * MIB, "sub/b": b"b" * 2 * MIB}
    tree = Tree("/data", files)
    copy = tree.get(cache)
    directory_id = cache.trees.lookup(tree.source, ME, (), scanned_after_s=0).directory_id
    cache.disks.hold(directory_id if use == "hold" else b"")
    with open(copy / "small" if use == "open file" else os.devnull) as file:
        job = subprocess.Popen(
            ["sh", "-c", "echo; read _", f"--data={copy}" if use == "argument" else "sh"],
            cwd=copy / "sub" if use == "working directory" else "/",
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=file,
        )
    with job:
        job.stdout.readline()
        with pytest.raises(NoSpace, match="held" if use == "hold" else "in use"):
            store(cache, b"/other", bytes(5 * MIB))
        assert content(copy) == files
    cache.disks.release(directory_id if use == "hold" else b"")
    store(cache, b"/other", bytes(5 * MIB))
    assert not copy.exists() and cache.status().file_count == 1


def test_unpacked_pack_is_evicted_before_an_older_copy(open_cache):
    cache, tree = open_cache(room_mib=5), Tree("/data", {"a": bytes(MIB)})
    older = store(cache, b"/older", bytes(MIB))
    pack = tree.source.pack_version(tree.snapshot.segments[0])
    store(cache, pack.path, tree.pack(0), User(ME.uid, "none"), pack)
    tree.get(cache)
    store(cache, b"/other", bytes(5 * MIB // 2))
    assert older.exists() and tree.is_hit(cache)
    assert not any(cache.entries(pack.path))


def test_pack_is_served_from_the_copy_while_its_files_are_intact(open_cache):
    tree = Tree("/data", {"a": b"12", "b": b"345"})
    copy = tree.get(open_cache())
    cache = open_cache()
    pack_id = tree.source.pack_version(tree.snapshot.segments[0]).version_id
    key = donor_key(ME.uid, "", tree.root)
    assert set(cache.replicas()) == {pack_id, key}
    assert cache.manifest(pack_id).digests == (blake3(b"12345").digest(),)
    source = cache.open_source(pack_id)
    assert source.pack.data == b"12345"
    source.close()
    cache.look_after()
    (copy / "a").chmod(0o644), (copy / "a").write_bytes(b"xx")
    assert cache.open_source(pack_id) is None
    assert cache.take_damaged() == {pack_id: None} and list(cache.replicas()) == [key]


def test_small_file_is_a_hit_from_its_directory_and_holds_it(open_cache):
    cache = open_cache(room_mib=3)
    copy = Tree("/data", {"a": b"1", "b": bytes(MIB)}).get(cache)
    version = version_of(b"/data/a", b"1")
    assert cache.lookup(version_of(b"/data/a", b"2"), ME) is None
    assert cache.lookup(version, User(ME.uid + 1, "other")) is None
    cache.disks.hold(version.version_id)
    assert cache.lookup(version, ME) == str(copy / "a")
    with pytest.raises(NoSpace, match="held"):
        store(cache, b"/other", bytes(5 * MIB // 2))
    cache.disks.release(version.version_id)
    store(cache, b"/other", bytes(5 * MIB // 2))
    assert cache.lookup(version, ME) is None


def test_nested_directories_share_files_but_never_answer_with_the_other_version(open_cache):
    cache = open_cache(room_mib=4)
    outer, inner = Tree("/set", {"train/x": b"1", "y": bytes(MIB)}), Tree("/set/train", {"x": b"1"})
    copy = outer.get(cache)
    inner.get(cache)
    assert outer.is_hit(cache, exact=True) and inner.is_hit(cache, exact=True)
    newer = Tree("/set/train", {"x": b"2"})  # the same size and mtime
    newer.get(cache)
    assert not outer.is_hit(cache, exact=True)
    store(cache, b"/other", bytes(7 * MIB // 2))
    assert content(copy) == {"train/x": b"2"} and newer.is_hit(cache, exact=True)


def test_single_copies_replace_files_of_a_directory_and_go_when_outdated(open_cache):
    cache, tree = open_cache(), Tree("/data", {"a": b"1", "b": b"1"})
    store(cache, b"/data/deleted", b"0")
    copy = tree.get(cache)
    assert store(cache, b"/data/a", b"2").read_bytes() == b"2"
    assert not tree.is_hit(cache)
    assert content(Tree("/data", {"a": b"2", "b": b"1"}).get(cache)) == {"a": b"2", "b": b"1"}
    assert store(cache, b"/data/b/c", b"3") == copy / "b/c"


def test_selection_removes_only_its_own_files(open_cache):
    cache = open_cache(room_mib=3, min_age_s=0)
    other = store(cache, b"/data/sub/other", b"0")
    cache.pin(version_of(b"/data/sub/other", b"0").version_id, ME.uid)
    copy = Tree("/data", {"sub/a": bytes(MIB), "own/b": b"2"}, selection=b"s").get(cache)
    (copy / "result").write_bytes(b"job")
    assert other.exists()
    store(cache, b"/big", bytes(5 * MIB // 2))
    assert content(copy) == {"sub/other": b"0", "result": b"job"}


def test_large_file_that_the_user_has_not_got_is_not_linked(open_cache):
    cache, secret = open_cache(), bytes(2 * MIB)
    theirs = store(cache, b"/data/secret", secret, User(ME.uid, "other"))
    build = Tree("/data", {"secret": secret}).begin(cache)
    with pytest.raises(SourceChanged):
        build.commit()
    build.abort()
    assert theirs.stat().st_nlink == 2


@pytest.mark.parametrize("openat2", [True, False])
def test_links_planted_in_the_copy_are_not_followed(open_cache, tmp_path, monkeypatch, openat2):
    if not openat2:
        monkeypatch.setattr(confined, "_OPENAT2", sys.maxsize >> 48)
    cache, outside = open_cache(room_mib=3), tmp_path / "outside"
    (outside / "deep").mkdir(parents=True)
    (outside / "deep/a").write_bytes(b"keep")
    tree = Tree("/data", {"sub/deep/a": b"1", "sub/deep/b": bytes(MIB)})
    build = tree.begin(cache)
    sub = tmp_path / "cache/me/data/sub"
    sub.symlink_to(outside)
    tree.fill(cache, build)
    build.commit()
    shutil.rmtree(sub)
    sub.symlink_to(outside)
    store(cache, b"/other", bytes(5 * MIB // 2))
    assert content(outside) == {"deep/a": b"keep"} and not sub.parent.exists()


def test_private_unit_is_counted_and_evicted_whole(open_cache):
    cache = open_cache(room_mib=4)
    with pytest.raises(LocalError, match="cannot be the name"):
        Extractions(cache.trees).begin(ME, b"../x", 0, 0)
    build = Extractions(cache.trees).begin(ME, b"archive", MIB, 2)
    path = Path(os.fsdecode(build.path))
    with pytest.raises(NoSpace):
        build.grow(4 * MIB, 0)
    (path / "sub").mkdir()
    (path / "sub/a").write_bytes(bytes(2 * MIB))
    assert Extractions(cache.trees).lookup(ME, b"archive") is None
    build.commit()
    cache = open_cache(room_mib=4)
    assert Extractions(cache.trees).lookup(ME, b"archive") == build.path
    store(cache, b"/other", bytes(3 * MIB))
    assert not path.exists() and Extractions(cache.trees).lookup(ME, b"archive") is None


def test_uncommitted_private_unit_is_removed_after_a_restart(open_cache):
    path = Path(os.fsdecode(Extractions(open_cache().trees).begin(ME, b"archive", MIB, 2).path))
    (path / "half").write_bytes(b"1")
    open_cache(killed=True).look_after()
    assert not path.exists()


@pytest.mark.parametrize("left", [b"", bytes(4)], ids=["empty", "zeros"])
@pytest.mark.parametrize("rebooted", [False, True])
def test_what_a_crash_leaves_of_a_file_is_not_kept_as_the_edit_of_a_job(
    open_cache, monkeypatch, left, rebooted
):
    tree = Tree("/nfs/set", {"a": b"data"})
    copy = tree.get(open_cache())
    (copy / "a").chmod(0o644)
    (copy / "a").write_bytes(left)
    (copy / "a").chmod(0o444)
    os.utime(copy / "a", ns=(0, MTIME_NS))
    cache = open_cache(killed=True)
    if rebooted:
        monkeypatch.setattr(clock, "booted_ns", time.time_ns)

    kept = []
    monkeypatch.setattr(TreeEditor, "keep_for_job", lambda _, __, path: kept.append(path))
    tree.get(cache)

    assert (copy / "a").read_bytes() == b"data"
    assert kept == ([] if rebooted else [b"/nfs/set/a"])


@pytest.mark.parametrize(("magic", "nameless"), [(0xEF53, 2), (0x2FC12FC1, 0)], ids=["ext4", "zfs"])
def test_new_files_begin_without_a_name_except_on_zfs(open_cache, monkeypatch, magic, nameless):
    cache, files = open_cache(), {"a": b"1", "sub/b": b"2"}
    link = Mock(wraps=operations.link_descriptor)
    monkeypatch.setattr(operations, "link_descriptor", link)
    monkeypatch.setattr(disk_calls, "_magic_of", lambda _: magic)

    assert content(Tree("/data", files).get(cache)) == files
    assert link.call_count == nameless


def test_a_copy_stays_a_hit_without_a_group_that_none_of_its_files_has(open_cache):
    """Grid Engine gives each job a group of its own."""
    cache, team = open_cache(), os.getegid()
    file = Entry(b"a", Kind.FILE, 1, MTIME_NS, _ctime(b"x"), mode=0o640, group=team)
    tree = Tree("/nfs/set", {"a": b"x"}, extra=[file])
    tree.source = replace(tree.source, groups=(team, 20001))
    tree.get(cache)

    for groups, is_hit in {(team, 20002): True, (20001,): False}.items():
        tree.source = replace(tree.source, groups=groups)
        assert tree.is_hit(cache) == is_hit
