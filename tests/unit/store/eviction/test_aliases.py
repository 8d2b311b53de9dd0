"""The sweep removes swarmcache's dangling aliases, and nothing else."""

import os
from contextlib import closing
from pathlib import Path

import pytest

from swarmcache.engine.client.files import link_names
from swarmcache.engine.logic.claims import Job
from swarmcache.store.eviction import aliases
from tests.support.directories.cached_trees import Link, Tree, reopening
from tests.support.disk_helpers import ME, a_file, open_cache, publish


@pytest.fixture
def copy(cache):
    return Path(publish(cache, *a_file(10))[ME.uid])


@pytest.fixture
def top(root, copy):
    return root / ME.name


def marked_link(path, target):
    path.parent.mkdir(parents=True, exist_ok=True)
    link_names.replace_link(bytes(path), bytes(target))
    return path


def sweep(cache):
    for _ in aliases.remove_dangling_aliases([cache.registry]):
        pass


def test_dangling_aliases_go_with_their_empty_directories(cache, top, copy):
    kept = marked_link(top / "nfs/work/kept", copy)
    before = sorted(top.rglob("*"))
    for name in ("nfs/work/a", "nfs/work/b", "nfs/work/1/in/a", ".swarmcache-aliases/1-2/in/a"):
        marked_link(top / name, top / "nfs/evicted/file")

    sweep(cache)

    assert sorted(top.rglob("*")) == before
    assert kept.samefile(copy)


def test_other_links_stay_although_they_dangle(cache, top, tmp_path, monkeypatch):
    gone = top / "nfs/gone"
    (top / "nfs/of-the-user").symlink_to(gone)
    (top / "nfs/empty").mkdir()
    monkeypatch.setattr(os, "rename", None)  # none is missing even for a moment
    marked_link(top / "nfs/to-an-original", Path("/nfs/gone"))
    marked_link(top / "swarmcache-view-0/nfs/of-a-job", gone)
    outside = marked_link(tmp_path / "outside", gone)
    (top / "nfs/way-out").symlink_to(tmp_path)
    before = sorted(top.rglob("*"))

    sweep(cache)

    assert sorted(top.rglob("*")) == before
    assert outside.is_symlink()


@pytest.mark.parametrize("target", ["a copy", "unknown", "the alias becomes a file"])
def test_an_alias_that_is_renewed_during_the_sweep_stays(cache, top, copy, monkeypatch, target):
    alias = marked_link(top / "nfs/work/latest", top / "nfs/gone")
    rename = os.rename

    def renew_first(*arguments, **options):
        monkeypatch.setattr(os, "rename", rename)
        if target == "a copy":
            marked_link(alias, copy)
        elif target == "unknown":  # the sweep follows no link
            marked_link(alias, marked_link(top / "nfs/way", copy.parent) / copy.name)
        else:
            alias.unlink()
            alias.hardlink_to(copy)
        rename(*arguments, **options)

    monkeypatch.setattr(os, "rename", renew_first)

    sweep(cache)

    assert list(alias.parent.iterdir()) == [alias]
    assert alias.samefile(copy)


def test_the_sweep_passes_over_a_disk_that_hangs(cache, top, tmp_path):
    alias = marked_link(top / "alias", top / "gone")
    with closing(open_cache(tmp_path / "hung")) as hung:
        publish(hung, *a_file(10))
        untouched = marked_link(tmp_path / "hung/me/alias", tmp_path / "hung/me/gone")
        hung.gate.shut_out("it hangs")

        list(aliases.remove_dangling_aliases([hung.registry, cache.registry]))
        hung.gate.open()

    assert untouched.is_symlink() and not alias.is_symlink()


def test_the_sweep_goes_on_after_a_directory_has_vanished(cache, top):
    links = [marked_link(top / name / "alias", top / "gone") for name in "abc"]
    steps = aliases.remove_dangling_aliases([cache.registry])
    next(steps)
    links[1].unlink()
    links[1].parent.rmdir()

    list(steps)

    assert os.listdir(top) == ["nfs"]


@pytest.mark.parametrize(("selection", "staying"), [(b"", "ab"), (b"some files", "a")])
def test_a_copy_keeps_the_links_and_directories_that_it_has(tmp_path, selection, staying):
    with reopening(tmp_path / "cache") as reopen:
        cache = reopen()
        files = {"a": Link(b"x"), "listed/file": b"data"}
        copy = Tree("/nfs/set", files, selection=selection).get(cache)
        (copy / "listed/file").unlink()
        for name in ("a", "b", "listed/c"):
            marked_link(copy / name, copy / "gone")

        sweep(*cache.disks.all)

        assert sorted(os.listdir(copy)) == [*staying, "listed"]


@pytest.mark.parametrize(
    ("claimed", "staying"), [(b"/nfs/other", ""), (b"/nfs/set/sub/b", "b"), (b"/nfs/set/sub", "bc")]
)
def test_an_old_link_to_its_original_stays_only_for_a_job(cache, top, copy, claimed, staying):
    sources = [Path("/nfs/set/a"), Path("/nfs/set/sub/b"), Path("/nfs/set/sub/c")]
    links = [marked_link(top / source.relative_to("/"), source) for source in sources]
    cache.registry.claims.claim(job := Job(ME.uid, "7"), [claimed])

    sweep(cache)
    assert [link.name for link in links if link.is_symlink()] == list(staying)
    assert cache.registry.has_old_links == bool(staying)

    cache.registry.claims.end([job])
    sweep(cache)
    assert not (top / "nfs/set").exists()
