"""Copies of directories that overlap, are updated under a running job, or are edited by one."""

import math
import os
import random
import shutil
import time
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import pytest
from blake3 import blake3
from msgspec import structs

from swarmcache.chunks import choose_chunk_size
from swarmcache.engine.client.files.link_names import replace_link
from swarmcache.engine.daemon.upkeep import scrub
from swarmcache.engine.wire.snapshot import Entry, Kind, Snapshot, encode_snapshot
from swarmcache.errors import CacheDirUnusable, NoSpace, SourceChanged
from swarmcache.store.building.writer import Writer
from swarmcache.store.directories import trash
from swarmcache.store.directories.scrub import scrub_stalest
from swarmcache.system.files import disk_calls
from swarmcache.values.locations import ASIDE_PREFIX
from testbed.box import wait_until
from tests.support.directories.cached_trees import (
    ME,
    MIB,
    MTIME_NS,
    Link,
    Tree,
    content,
    job_in,
    open_cache,
    remove_outdated,
    store,
    version_of,
)

__all__ = ["open_cache"]  # fixture


class Scanned(Tree):
    """Its scan is when it is created, however late it is built."""

    def __init__(self, *arguments, **options):
        super().__init__(*arguments, **options)
        self.scanned_s = time.time()

    def begin(self, cache, writable=()):
        return cache.trees.begin(self.source, self.user, self.snapshot, self.scanned_s, writable)


def is_exact_hit(cache, tree):
    condition = {"digest": tree.snapshot.digest, "scanned_s": time.time()}
    return cache.trees.lookup(tree.source, ME, (), **condition) is not None


# --- never backwards -----------------------------------------------------------------------------

LATER_STATES = {"changed": {"f": b"2"}, "removed": {}, "now a directory": {"f/g": b"2"}}


@pytest.mark.parametrize("later", LATER_STATES.values(), ids=LATER_STATES)
@pytest.mark.parametrize("then", ["nothing", "restart", "removal of the part"])
def test_an_older_snapshot_of_the_parent_does_not_take_a_part_back(open_cache, later, then):
    cache = open_cache()
    outer = Scanned("/d", {"sub/f": b"1", "sub/same": b"s"})
    outer.get(cache)
    inner = Scanned("/d/sub", later | {"same": b"s"})
    copy = inner.get(cache)
    if then == "restart":
        cache = open_cache()
    elif then == "removal of the part":
        found = cache.trees.lookup(inner.source, ME, (), scanned_after_s=0)
        cache.disks.all[0].remover.take_directories_away([found.directory_id], time.time())
    before = content(copy)

    assert not outer.is_hit(cache)
    with pytest.raises(SourceChanged, match="later state"):
        outer.get(cache)
    assert content(copy) == before


def test_an_older_snapshot_leaves_what_later_requests_added(open_cache):
    cache, outer = open_cache(), Scanned("/d", {"top": b"1", "sub/f": b"1"})
    Scanned("/d/sub", {"f": b"1", "added": b"2"}).get(cache)
    store(cache, b"/d/new/single", b"3")

    copy = outer.get(cache)

    assert content(copy) == {"top": b"1", "sub/f": b"1", "sub/added": b"2", "new/single": b"3"}


def test_an_older_snapshot_does_not_replace_a_later_one_of_the_same_directory(open_cache):
    cache, old = open_cache(), Scanned("/d", {"f": b"1"})
    Scanned("/d", {"f": b"2"}).get(cache)

    with pytest.raises(SourceChanged):
        old.get(cache)
    assert cache.trees.lookup(old.source, ME, (), digest=b"", scanned_s=old.scanned_s)


@pytest.mark.parametrize("overtaken_by", ["directory", "file", "removal"])
def test_a_running_build_does_not_overwrite_a_later_answer(open_cache, overtaken_by):
    cache, slow = open_cache(), Scanned("/d", {"sub/f": b"1"})
    build = slow.begin(cache)
    later = {} if overtaken_by == "removal" else {"f": b"2"}
    if overtaken_by == "file":
        copy = store(cache, b"/d/sub/f", b"2").parent
    else:
        copy = Scanned("/d/sub", later).get(cache)

    with pytest.raises(SourceChanged):
        slow.fill(cache, build)
    build.abort()
    assert content(copy) == later


def test_a_slow_download_does_not_replace_a_later_state_of_its_directory(open_cache):
    cache = open_cache()
    partial = cache.begin(version_of(b"/d/f", b"1"), choose_chunk_size(1))
    copy = Scanned("/d", {"f": b"2"}).get(cache)

    partial.write_chunk(0, b"1", blake3(b"1").digest())
    partial.publish([ME])

    assert content(copy) == {"f": b"2"}


@pytest.mark.parametrize("later", ["directory", "file"])
@pytest.mark.parametrize("target", ["b", "b/f"])
def test_a_copied_target_does_not_replace_a_link_to_its_later_state(open_cache, target, later):
    cache, name = open_cache(), "l/f" if target == "b" else "l"
    copy = Scanned("/d", {"a/l": Link(b"../" + target.encode()), "b/f": b"1"}).get(cache)
    old = Scanned("/d/a", {name: b"1"})
    entries = [
        structs.replace(e, source=b"/d/b/f" if e.packed else b"/d/b")
        for e in old.snapshot.entries()
    ]
    old.snapshot = Snapshot(encode_snapshot(entries))
    Scanned("/d/b", {"f": b"2"}).get(cache) if later == "directory" else store(
        cache, b"/d/b/f", b"2"
    )

    with pytest.raises(SourceChanged):
        old.get(cache)
    assert (copy / "a" / name).read_bytes() == b"2"


def test_the_removal_of_an_outdated_sibling_is_not_taken_back(open_cache):
    cache, tree = open_cache(), Scanned("/d", {"f": b"1"})
    path = tree.get(cache) / "f"

    remove_outdated(cache, path)

    with pytest.raises(SourceChanged):
        tree.get(cache)
    assert not os.path.lexists(path)


def test_a_file_that_is_cached_singly_during_a_build_joins_the_copy(open_cache):
    cache, tree = open_cache(), Scanned("/d", {"a": b"1", "b": b"2"})
    build = tree.begin(cache)
    store(cache, b"/d/a", b"1")
    tree.fill(cache, build)
    build.commit()

    assert is_exact_hit(cache, tree)


# --- never absent or partial ---------------------------------------------------------------------


def random_files(rng):
    files = {"shared/x": rng.randbytes(2)}
    for name in "abc":
        big = rng.randbytes(1) * (MIB + 1)
        files |= rng.choice(
            [
                {},
                {name: rng.randbytes(3)},
                {name: big},
                {f"{name}/x": rng.choice([big, b"x"])},
                {name: Link(b"shared")},
                {name: Link(b"shared/x")},
            ]
        )
    target = f"target{rng.randrange(3)}"
    return files | {target: b"t", "current": Link(target.encode())}


def read(path):
    try:
        return None if path.is_dir() else path.read_bytes()
    except OSError:
        return "missing"


def write_source(root, files):
    shutil.rmtree(root, ignore_errors=True)
    for name, data in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        if isinstance(data, Link):
            (root / name).symlink_to(data.decode())
        else:
            (root / name).write_bytes(data)


@pytest.mark.slow
def test_a_name_is_whole_after_every_system_call_of_an_update(open_cache, tmp_path, monkeypatch):
    cache, rng, source = open_cache(), random.Random(3), tmp_path / "source"
    names = ["current", *"abc", "a/x", "b/x", "c/x"]
    copy, allowed, seen = tmp_path / f"cache/me{source}", {}, []

    def observed(call):
        def wrapper(*arguments, **options):
            result = call(*arguments, **options)
            seen.extend(name for name in allowed if read(copy / name) not in allowed[name])
            return result

        return wrapper

    for name in ("rename", "unlink", "rmdir", "mkdir", "write", "pwrite", "symlink", "link"):
        monkeypatch.setattr(os, name, observed(getattr(os, name)))
    monkeypatch.setattr(disk_calls, "_renameat2", observed(disk_calls._renameat2))
    for _ in range(20):
        before = {name: read(copy / name) for name in names}
        files = random_files(rng)
        allowed.clear()
        write_source(source, files)
        linked = [read(copy / "shared/x"), files["shared/x"]]
        states = {name: [before[name], read(source / name), *linked] for name in names}
        allowed.update({name: each for name, each in states.items() if "missing" not in each[:2]})

        assert content(Tree(str(source), files).get(cache)) == files
        assert seen == []
    monkeypatch.setattr(trash, "REPLACED_KEPT_S", 0.0)
    cache.look_after()
    assert [each.name for each in (tmp_path / "cache/me").iterdir()] == [source.parts[1]]


@pytest.mark.parametrize("killed", [False, True])
def test_a_lookup_within_a_directory_that_becomes_a_link_still_ends_well(
    open_cache, tmp_path, monkeypatch, killed
):
    """A descriptor stands for the kernel's place in a path, which no process shows as a use."""
    monkeypatch.setattr(trash, "REPLACED_KEPT_S", math.inf)
    monkeypatch.setattr(Writer, "_is_entered", lambda *_: False)
    cache, source, data = (
        open_cache(),
        tmp_path / "source",
        {"small": b"1", "large": bytes(2 * MIB)},
    )
    target = {f"b/{name}": each for name, each in data.items()}
    write_source(source, target | {"a": Link(b"b")})
    top = Tree(str(source), target | {f"a/{name}": each for name, each in data.items()}).get(cache)
    fd = os.open(top / "a", os.O_PATH)
    try:
        for added in ({}, {"new": b""}):
            Tree(str(source), target | {"a": Link(b"b")} | added).get(cache)
            cache.look_after()
        assert (top / "a").is_symlink()
        assert {name: Path(f"/proc/self/fd/{fd}/{name}").read_bytes() for name in data} == data
    finally:
        os.close(fd)

    if killed:
        cache = open_cache(killed=True)
    else:
        monkeypatch.setattr(trash, "REPLACED_KEPT_S", 0.0)
    cache.look_after()
    assert list(tmp_path.glob(f"cache/*/{ASIDE_PREFIX}*")) == []


def test_an_update_that_is_given_up_removes_nothing_and_the_next_one_finishes_it(open_cache):
    files = {"grows": b"1", "gone": b"1", "large": bytes(2 * MIB)}
    copy = Tree("/d", files).get(cache := open_cache(room_mib=8))
    cache.look_after()
    Tree("/d", {"grows": b"2" * 2 * MIB, "large": b"2" * 2 * MIB}).begin(cache)
    cache = open_cache(room_mib=8, killed=True)

    with job_in(copy), pytest.raises(NoSpace):
        store(cache, b"/other", bytes(7 * MIB))
    assert content(copy) == files
    assert content(Tree("/d", {"new": b"3"}).get(cache)) == {"new": b"3"}


def test_a_large_file_makes_room_for_its_successor_only_if_no_job_uses_the_copy(open_cache):
    cache, new = open_cache(room_mib=5), Tree("/d", {"f": b"2" * 3 * MIB})
    copy = Tree("/d", {"f": b"1" * (3 * MIB + 1)}).get(cache)

    with job_in(copy), pytest.raises(NoSpace):
        new.get(cache)
    assert content(new.get(cache)) == {"f": b"2" * 3 * MIB}


# --- exact means exact ---------------------------------------------------------------------------


@pytest.mark.parametrize("route", ["file", "parent", "part", "list", "alias"])
def test_what_any_route_has_added_goes_when_the_source_loses_it(open_cache, route):
    cache, tree = open_cache(), Tree("/d/sub", {"a": b"1"})
    copy = tree.get(cache)
    (copy / "result").write_bytes(b"job")
    (copy / "link").symlink_to(copy / "a")
    if route == "file":
        store(cache, b"/d/sub/new/extra", b"2")
    elif route == "parent":
        Tree("/d", {"sub/a": b"1", "sub/new/extra": b"2"}).get(cache)
    elif route == "part":
        Tree("/d/sub/new", {"extra": b"2"}).get(cache)
    elif route == "list":
        Tree("/d", {"sub/new/extra": b"2"}, selection=b"s").get(cache)
    else:
        (copy / "new").mkdir(0o700)
        replace_link(bytes(copy / "new/extra"), bytes(copy / "a"))

    assert not is_exact_hit(cache, tree)
    tree.get(cache)
    assert sorted(os.listdir(copy)) == ["a", "link", "result"] and tree.needed == []
    assert is_exact_hit(cache, tree)


def test_directories_and_links_have_the_times_of_the_source(open_cache):
    cache = open_cache()
    extra = [
        Entry(b"empty", Kind.DIRECTORY, mtime_ns=2 * 10**18),
        Entry(b"link", Kind.SYMLINK, mtime_ns=10**18, target=b"empty"),
    ]
    tree = Tree("/d", {"a": b"1"}, extra=extra)
    tree.source = replace(tree.source, mtime_ns=15 * 10**17)
    copy = tree.get(cache)
    paths = (copy / "link", copy, copy / "empty")
    assert [path.lstat().st_mtime_ns // 10**17 for path in paths] == [10, 15, 20]

    (copy / "empty/added").touch()

    assert is_exact_hit(cache, tree) and (copy / "empty").stat().st_mtime_ns == 2 * 10**18


def test_a_change_beside_the_files_of_a_pack_does_not_need_the_pack(open_cache):
    cache, later = open_cache(), Tree("/d", {"a": b"1", "link": Link(b"a")})
    Tree("/d", {"a": b"1"}).get(cache)

    assert content(later.get(cache)) == {"a": b"1", "link": b"a"} and later.needed == []


@pytest.mark.parametrize("mode", [0o500, 0])
def test_a_jobs_chmod_of_a_directory_does_not_keep_a_deleted_file(open_cache, mode):
    cache = open_cache()
    copy = Tree("/d", {"sub/a": b"1", "sub/gone": b"2"}).get(cache)
    (copy / "sub").chmod(mode)

    assert content(Tree("/d", {"sub/a": b"1"}).get(cache)) == {"sub/a": b"1"}


# --- in use means kept ---------------------------------------------------------------------------


def test_a_later_version_of_a_file_stays_as_long_as_its_directory(open_cache):
    copy = Tree("/d", {"f": b"1"}).get(cache := open_cache(room_mib=5))
    for data in (b"2" * 2 * MIB, b"3" * 2 * MIB, b"4" * 2 * MIB):
        store(cache, b"/d/f", data)
    cache = open_cache(room_mib=5)

    with job_in(copy), pytest.raises(NoSpace):
        store(cache, b"/other", bytes(4 * MIB))
    assert content(copy) == {"f": data}


def test_a_later_version_of_a_links_target_stays_as_long_as_the_link(open_cache):
    cache, old, new = open_cache(room_mib=5), b"1" * 2 * MIB, b"2" * 2 * MIB
    linked = Entry(b"f", Kind.FILE, len(old), MTIME_NS, source=b"/blobs/f")
    copy = Tree("/d", {"f": old}, extra=[linked]).get(cache)
    store(cache, b"/blobs/f", new)

    with job_in(copy), suppress(NoSpace):
        store(cache, b"/other", bytes(5 * MIB // 2))

    assert (copy / "f").read_bytes() == new


def test_what_a_job_added_to_a_parent_survives_the_removal_of_a_part(open_cache):
    cache, part = open_cache(), Tree("/d/sub", {"f": b"1"})
    Tree("/d", {"sub/f": b"1"}).get(cache)
    (copy := part.get(cache)).joinpath("result").write_bytes(b"job")

    found = cache.trees.lookup(part.source, ME, (), scanned_after_s=0)
    assert cache.disks.all[0].remover.take_directories_away([found.directory_id], time.time())

    assert content(copy) == {"f": b"1", "result": b"job"}


def test_a_copy_that_was_answered_just_before_a_crash_is_kept_for_min_age(open_cache):
    copy = Tree("/d", {"f": bytes(MIB)}).get(open_cache(room_mib=3))
    cache = open_cache(room_mib=3, min_age_s=3600, killed=True)

    with pytest.raises(NoSpace):
        store(cache, b"/other", bytes(5 * MIB // 2))
    assert (copy / "f").exists()


def test_a_name_that_a_part_has_added_stays_while_the_parent_is_in_use(open_cache):
    cache = open_cache(room_mib=3)
    copy = Tree("/d", {"sub/f": b"1"}).get(cache)
    Tree("/d/sub", {"f": b"1", "new": bytes(MIB)}).get(cache)

    with job_in(copy), suppress(NoSpace):
        store(cache, b"/other", bytes(5 * MIB // 2))

    assert (copy / "sub/new").exists()


def test_a_new_single_file_stays_while_its_directory_is_in_use_and_goes_with_it(open_cache):
    cache = open_cache(room_mib=3)
    copy = Tree("/d", {"f": b"1"}).get(cache)
    store(cache, b"/d/new", bytes(2 * MIB))

    with job_in(copy), pytest.raises(NoSpace):
        store(cache, b"/other", bytes(2 * MIB))
    store(cache, b"/other", bytes(2 * MIB))
    assert not copy.exists()


@pytest.mark.parametrize("holder", ["parent", "directory beside it"])
def test_a_link_of_another_copy_leads_to_the_original_once_its_target_goes(open_cache, holder):
    cache, data = open_cache(), bytes(2 * MIB)
    if holder == "parent":
        link = Tree("/d", {"a/latest": Link(b"../b/1"), "b/1": b"1"}).get(cache) / "a/latest"
    else:
        linked = Entry(b"latest", Kind.FILE, len(data), MTIME_NS, source=b"/d/b/1")
        link = Tree("/d/a", {"latest": data}, extra=[linked]).get(cache) / "latest"

    assert content(Tree("/d/b", {"2": b"2"}).get(cache)) == {"2": b"2"}
    assert link.readlink() == Path("/d/a/latest")


def test_a_listed_directory_stays_when_the_last_single_copy_in_it_goes(open_cache):
    cache = open_cache(room_mib=3)
    copy = Tree("/d", {}, extra=[Entry(b"empty", Kind.DIRECTORY)]).get(cache)
    written = cache.begin(version_of(b"/d/empty/new", b"1"), choose_chunk_size(1))
    written.write_chunk(0, b"1", blake3(b"1").digest())
    written.seen_s = None  # as ``cp`` does, whose files the directory does not hold
    written.publish([ME])

    with job_in(copy):
        list(cache.forget(lambda path: path.endswith(b"new"), 0.0))

    assert os.listdir(copy / "empty") == []


def test_a_narrower_view_keeps_the_names_under_a_job_but_not_their_content(open_cache, tmp_path):
    cache, source, files = open_cache(), tmp_path / "source", {"group/f": b"1"}
    write_source(source, files)
    copy = Tree(str(source), files).get(cache)
    narrow = Tree(str(source), {}, extra=[Entry(b"group", Kind.ORIGINAL, target=b"denied")])

    with job_in(copy / "group") as job:
        narrow.get(cache)
        assert Path(f"/proc/{job.pid}/cwd/f").readlink() == source / "group/f"
    assert (narrow.get(cache) / "group").readlink() == source / "group"


def test_a_job_in_the_copy_of_a_links_target_survives_a_request_for_the_parent(open_cache):
    cache = open_cache()
    inner = Tree("/d/a", {"l/f": b"1", "l/gone": b"1", "l/sub/g": b"1"})
    copy = inner.get(cache)
    target = {"f": b"2", "new": b"2", "sub/g": b"2"}
    outer = Tree("/d", {"a/l": Link(b"../b")} | {f"b/{name}": b"2" for name in target})

    with job_in(copy / "l/sub") as job:
        outer.get(cache)
        assert Path(f"/proc/{job.pid}/cwd/g").read_bytes() == b"2"
        assert {name: (copy / "l" / name).read_bytes() for name in content(copy / "l")} == target
        assert content(inner.get(cache)) == {name.decode(): b"1" for name in inner.files}
    assert (outer.get(cache) / "a/l").readlink() == Path("../b")


def test_a_single_file_does_not_hide_the_others_behind_a_link_to_the_original(open_cache):
    cache = open_cache()
    copy = Tree("/d", {}, extra=[Entry(b"x", Kind.ORIGINAL, target=b"denied")]).get(cache)

    with job_in(copy):
        with pytest.raises(KeyError):
            store(cache, b"/d/x/f", b"1")
        with pytest.raises(CacheDirUnusable, match="a job uses"):
            cache.lookup(version_of(b"/d/x/f", b"1"), ME)
        assert (copy / "x").is_symlink()
    assert store(cache, b"/d/x/f", b"1").read_bytes() == b"1"


# --- one job cannot spoil the next ---------------------------------------------------------------


def test_an_edit_that_restores_size_mode_and_times_is_noticed(open_cache):
    cache, tree = open_cache(), Tree("/d", {"a": b"1"})
    path = tree.get(cache) / "a"
    before = path.stat()
    time.sleep(0.02)  # one tick of the file system's clock
    path.chmod(0o644), path.chmod(0o444)
    assert tree.is_hit(cache)

    time.sleep(0.02)
    path.chmod(0o644), path.write_bytes(b"2"), path.chmod(0o444)
    os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))

    assert cache.lookup(version_of(b"/d/a", b"1"), ME) is None and not tree.is_hit(cache)
    assert content(tree.get(cache)) == {"a": b"1"}


def test_the_scrubber_finds_a_change_that_left_no_trace(open_cache, monkeypatch):
    cache, tree, paced = open_cache(), Tree("/d", {"a": b"1"}), []
    path = tree.get(cache) / "a"
    (disk,) = cache.trees.disks()
    assert not scrub_stalest([disk], time.time() - 60, paced.append)
    assert scrub_stalest([disk], before_s := time.time(), paced.append)
    assert not scrub_stalest([disk], before_s, paced.append) and paced == [1]
    path.chmod(0o644), path.write_bytes(b"2"), path.chmod(0o444)
    os.utime(path, ns=(0, MTIME_NS))
    disk.all()[0].record.written_ns[0] = path.stat().st_ctime_ns
    assert tree.is_hit(cache)

    monkeypatch.setattr(scrub, "SCRUB_AGE_S", 0.0)
    scrubber = scrub.Scrubber(cache, 1 << 30, lambda _: None, lambda: None)
    scrubber.start()
    wait_until(lambda: not tree.is_hit(cache), 30, "the scrubber")
    scrubber.stop()

    assert content(tree.get(cache)) == {"a": b"1"}


@pytest.mark.parametrize("data", [b"2", bytes(2 * MIB)], ids=["small", "large"])
def test_a_jobs_sqlite_log_goes_with_its_writable_database(open_cache, data):
    cache = open_cache()
    copy = Tree("/d", {"x.db": b"1"}).get(cache, [b"*.db"])
    for name in ("x.db-wal", "result"):
        (copy / name).write_bytes(b"job")
    with pytest.raises(KeyError):  # it gets no link
        store(cache, b"/d/x.db", b"1")
    with pytest.raises(CacheDirUnusable, match="a writable file in the copy"):
        cache.lookup(version_of(b"/d/x.db", b"1"), ME)

    assert content(Tree("/d", {"x.db": data}).get(cache)) == {"x.db": data, "result": b"job"}
