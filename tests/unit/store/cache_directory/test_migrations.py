"""The conversion of an earlier release's cache, and the refusal of a later one's."""

import errno
import itertools
import math
import os
import sqlite3
import time
import zlib
from contextlib import closing
from pathlib import Path

import msgspec
import pytest

from swarmcache.engine.client.files.link_names import replace_link
from swarmcache.engine.logic.claims import Job
from swarmcache.errors import CacheDirUnusable
from swarmcache.store.cache_directory import migrations
from swarmcache.store.files import cache_root
from swarmcache.store.files.cache_root import FORM
from swarmcache.store.index.schema import SCHEMA_VERSION
from swarmcache.store.node.extraction import Extractions
from swarmcache.system.clock import boot_uuid
from tests.support.directories.cached_trees import ME, Tree, reopening

JOB = Job(ME.uid, "7")


class Killed(BaseException):
    pass


@pytest.fixture
def own(tmp_path):
    return tmp_path / "cache/.swarmcache"


def extract(cache, name, source=b""):
    build = Extractions(cache.trees).begin(ME, name, 4096, 3, source)
    path = Path(os.fsdecode(build.path))
    (path / "sub").mkdir()
    (path / "sub/a").write_bytes(b"a")
    build.commit()
    return build, path


def lookup(cache, path):
    return Extractions(cache.trees).lookup(ME, os.fsencode(path.name))


def store_as_0_3_0(own, sources):
    """Pinned extractions whose records have only the names of their entries. Their paths."""
    with reopening(own.parent) as reopen:
        cache = reopen()
        paths = [extract(cache, b"old%d" % at, source)[1] for at, source in enumerate(sources)]
    for file in own.glob("trees/*"):
        record = msgspec.msgpack.decode(file.read_bytes())
        del record["archive"], record["marks"]
        record["stamps"], record["pinned_by"] = {b"": 1, b"sub": 2}, [0, 7]
        record["contents"] = {b"": [zlib.crc32(b"sub")], b"sub": [zlib.crc32(b"a")]}
        file.write_bytes(msgspec.msgpack.encode(record))
    for mark in own.glob("form-*"):
        mark.unlink()
    return paths


def test_an_extraction_of_0_3_0_is_whole_until_it_is_edited(own):
    whole, damaged = store_as_0_3_0(own, [b"/a", b"/b"])
    (damaged / "sub/a").unlink()

    with reopening(own.parent) as reopen:
        cache = reopen()
        assert lookup(cache, whole) and not lookup(cache, damaged)
        (whole / "sub/a").write_bytes(b"edited")
        assert not lookup(cache, whole)


def test_only_the_pins_of_0_3_0_on_the_same_source_move_and_they_survive_a_crash(own):
    store_as_0_3_0(own, [b"/a", b"/b"])

    def records(cache):
        return [each.record for disk in cache.trees.disks() for each in disk.all()]

    with reopening(own.parent) as reopen:
        cache = reopen()
        extract(cache, b"recent", b"/a")
        next(each for each in records(cache) if each.archive == b"recent").pinned_by = [9]
        cache = reopen()
        extract(cache, b"new", b"/a")[0].take_pins()
        found = records(reopen(killed=True))

    pins = {os.path.basename(each.root).split(b"-")[0]: each.pinned_by for each in found}
    assert pins == {b"old0": [], b"old1": [0, 7], b"recent": [9], b"new": [0, 7]}


def test_an_earlier_releases_extraction_outlasts_its_successor_while_there_is_room(own):
    """The jobs that got it before the upgrade have no claims."""
    with reopening(own.parent) as reopen:
        _, old = extract(reopen(), b"old", b"/a")
    for mark in own.glob("form-*"):
        mark.unlink()

    with reopening(own.parent) as reopen:
        cache = reopen()
        Extractions(cache.trees).begin(ME, b"new", 4096, 3, b"/a", changed_ns=1).commit()
        cache.keep_limits()

        assert (old / "sub/a").exists()


@pytest.mark.parametrize("fault", [Killed(), OSError(errno.ENOSPC, "full")], ids=["kill", "full"])
@pytest.mark.parametrize("renames", range(3))  # two records and the mark
def test_a_migration_that_is_cut_short_ends_at_the_next_start(own, monkeypatch, fault, renames):
    paths = store_as_0_3_0(own, [b"/a", b"/b"])
    calls, rename = itertools.count(), os.rename

    def failing_rename(*arguments, **options):
        if next(calls) == renames:
            raise fault
        rename(*arguments, **options)

    with monkeypatch.context() as patch, reopening(own.parent) as reopen:
        patch.setattr(os, "rename", failing_rename)
        if isinstance(fault, Killed):
            with pytest.raises(Killed):
                reopen()
        else:
            reopen()  # a full disk does not keep the daemon from starting
    assert [mark.name for mark in own.glob("form-*")] == ["form-1.begun"]

    with reopening(own.parent) as reopen:
        cache = reopen()
        assert all(lookup(cache, path) for path in paths)


def test_each_migration_runs_once(own, monkeypatch):
    ran = []
    for number in migrations.MIGRATIONS:
        monkeypatch.setitem(migrations.MIGRATIONS, number, lambda _, n=number: ran.append(n))

    with reopening(own.parent) as reopen:
        reopen()
        reopen()

    assert ran == list(range(1, FORM + 1))


@pytest.mark.parametrize("ended", [1, 2, 3])
def test_all_migrations_that_have_not_ended_are_pending(tmp_path, monkeypatch, ended):
    monkeypatch.setattr(cache_root, "FORM", 3)
    others = [number for number in (1, 2, 3) if number != ended]
    (tmp_path / f"form-{ended}").touch()
    (tmp_path / f"form-{others[0]}.begun").touch()

    fd = os.open(tmp_path, os.O_RDONLY)
    try:
        assert cache_root.FormMarks(fd, str(tmp_path), None).pending() == others
    finally:
        os.close(fd)


def raise_schema(own):
    with closing(sqlite3.connect(own / "index.sqlite")) as index:
        index.execute(f"PRAGMA user_version = {SCHEMA_VERSION + 1}")


@pytest.mark.parametrize(
    "store_later",
    [
        lambda own: (own / f"form-{FORM + 1}").touch(),
        lambda own: (own / f"form-{FORM + 10}.begun").touch(),
        raise_schema,
    ],
    ids=["form", "unfinished form", "schema"],
)
def test_the_cache_of_a_later_release_is_refused_and_left_untouched(own, store_later):
    def contents():
        return {path: path.is_file() and path.read_bytes() for path in own.parent.rglob("*")}

    with reopening(own.parent) as reopen:
        extract(reopen(), b"archive")
    (own / "trees/unknown.kind").write_text("which this release would remove")
    store_later(own)
    before = contents()

    with reopening(own.parent) as reopen, pytest.raises(CacheDirUnusable, match="a later release"):
        reopen()

    assert contents() == before


def store_claims_as_0_15_0(own, *lines):
    (own / "form-2").unlink()
    (own / "claims").write_bytes(msgspec.json.Encoder().encode_lines(lines))


def old_claim(path):
    return {"type": "claim", "boot": boot_uuid(), "job": JOB, "paths": [path], "keeps": False}


@pytest.mark.parametrize(
    ("selection", "claimed"), [(b"", b"/set"), (b"", b"/set/a"), (b"list", b"/set")]
)
def test_a_claim_of_0_15_0_keeps_the_copy_that_has_its_path(own, selection, claimed):
    with reopening(own.parent) as reopen:
        copy = Tree("/set", {"a": b"a"}, selection=selection).get(reopen())
    store_claims_as_0_15_0(own, old_claim(claimed))

    with reopening(own.parent) as reopen:
        reopen().disks.all[0].retention.drop_older(math.inf, 0.0, 100)

    assert (copy / "a").read_bytes() == b"a"


def test_the_remains_of_a_directory_stay_for_a_job_that_got_a_part_of_it(own):
    with reopening(own.parent) as reopen:
        link = Path(reopen().own_path(b"/set/a", ME))
    replace_link(bytes(link), b"/set/a")
    remains = {"type": "remains", "user": ME, "path": b"/set", "since_s": time.time() - 60}
    other = old_claim(b"/set/a") | {"job": Job(ME.uid, "8")}
    sized = remains | {"size_bytes": 8192, "inodes": 3}
    store_claims_as_0_15_0(own, other, old_claim(b"/set"), sized)

    with reopening(own.parent) as reopen:
        cache = reopen()
        cache.end_jobs([JOB])
        cache.look_after()
        assert link.is_symlink()

        cache.end_jobs([other["job"]])
        cache.look_after()
        assert not link.is_symlink()


def test_a_job_of_0_15_0_keeps_its_directory_when_one_of_its_files_is_removed(own):
    with reopening(own.parent) as reopen:
        Tree("/set", {"a": b"a", "b": b"b"}).get(reopen())
    store_claims_as_0_15_0(own, old_claim(b"/set"), old_claim(b"/set/a"))

    with reopening(own.parent) as reopen:
        registry = reopen().disks.all[0].registry
        (cached,) = registry.all()
        registry.release_part(cached, b"/set/a", [JOB])

        assert registry.claims.jobs_on([ME.uid], cached.record.claim_key) == {JOB}


def test_the_remains_of_a_directory_are_charged_and_go_when_their_job_ends(own):
    with reopening(own.parent) as reopen:
        top = Path(reopen().own_path(b"/set/a", ME)).parent
    replace_link(bytes(top / "a"), b"/set/a")
    (top / "added").write_text("by the job")
    remains = {"type": "remains", "user": ME, "path": b"/set", "since_s": time.time() - 60}
    store_claims_as_0_15_0(own, old_claim(b"/set"), remains | {"size_bytes": 8192, "inodes": 3})

    with reopening(own.parent) as reopen:
        reopen().look_after()
        cache = reopen()
        cache.look_after()
        assert (sorted(os.listdir(top)), cache.status().used_bytes) == (["a", "added"], 8192)

        cache.end_jobs([JOB])
        cache.look_after()
        assert (top.exists(), cache.status().used_bytes) == (False, 0)
