"""``cp -r`` leaves out swarmcache's own cache."""

import os

import pytest

from swarmcache.run.workspace.places import kept_name
from swarmcache.values.locations import OWN_DIRECTORY, swarm_prefix
from swarmcache.writeback.tree.listing import LEFT_OUT
from tests.support.writeback.copies import cp, errors, visible

JOB_CACHE = f"{swarm_prefix(os.geteuid())}stable0.cache"


def make_cache(cache_dir):
    """Create a ``cache.dir``, and return the copy of a directory in it."""
    (cache_dir / OWN_DIRECTORY / "objects").mkdir(parents=True)
    (copy := cache_dir / "user/nfs/input").mkdir(parents=True)
    (cache_dir / "user").chmod(0o1700)
    (copy / "data").write_text("input")
    return copy


@pytest.fixture
def scratch(tmp_path):
    for name in ("scratch", "results"):
        (tmp_path / name).mkdir()
    (tmp_path / "scratch/result").write_text("result")
    return tmp_path / "scratch"


@pytest.mark.parametrize("cache_dir", [f"{JOB_CACHE}/files", f"{kept_name()}/files", "cache"])
@pytest.mark.parametrize("by_glob", [False, True])
def test_the_cache_is_left_out_with_a_note(scratch, tmp_path, cache_dir, by_glob):
    make_cache(scratch / cache_dir)
    sources = sorted(scratch.iterdir()) if by_glob else [f"{scratch}/."]

    outcomes = cp(*sources, tmp_path / "results")

    assert (errors(outcomes), visible(tmp_path / "results")) == ({}, {"result": b"result"})
    notes = [(os.path.basename(each.source), each.notes) for each in outcomes if each.notes]
    assert notes == [(cache_dir.split("/")[0].encode(), [LEFT_OUT])]


def test_what_only_lies_beside_a_cache_or_resembles_one_is_copied(scratch, tmp_path):
    names = ["swarmcache-saved-5-f2", "swarmcache-unsaved-5-a1", f"notes/{OWN_DIRECTORY}"]
    for name in names:
        (scratch / name).mkdir(parents=True)
    before = visible(scratch)
    make_cache(scratch)

    assert errors(cp(f"{scratch}/.", tmp_path / "results")) == {}
    assert visible(tmp_path / "results") == before


def test_a_copy_inside_the_cache_can_be_the_source(scratch, tmp_path):
    copy = make_cache(scratch / JOB_CACHE / "files")

    assert errors(cp(copy, tmp_path / "results")) == {}
    assert visible(tmp_path / "results/input") == {"data": b"input"}
