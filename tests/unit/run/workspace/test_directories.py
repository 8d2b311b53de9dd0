"""The name of a job's cache, and what ``run`` says about its place."""

import glob
import os
from contextlib import ExitStack

import pytest

from swarmcache.run.logic.protocol import Input, InputKind, Options, Plan
from swarmcache.run.workspace.directories import make_directories
from swarmcache.run.workspace.places import Place
from swarmcache.values.locations import swarm_prefix
from swarmcache.writeback.tree.listing import is_cache

SWARM = f"{swarm_prefix(os.geteuid())}47-ab"


@pytest.fixture
def scratch(tmp_path):
    (tmp_path / "47").mkdir(0o700)
    return tmp_path / "47"


@pytest.fixture
def make(tmp_path, scratch):
    def make(*, per_job, share=None, cache_dir=None):
        options = Options([Input(InputKind.DATA, b"/data", "DATA")], cache_dir, False, None, share)
        plan = Plan(SWARM, "47", b"", options, True, [], None, 1, meeting_root=share and b"/")
        base = Place(scratch, per_job=per_job)
        return make_directories(plan, [Place(tmp_path)], [base], lambda _: False, stack)

    with ExitStack() as stack:
        yield make


@pytest.mark.parametrize("per_job", [True, False])
def test_no_name_of_a_cache_is_hidden(make, scratch, per_job):
    """Filters skip a path with a hidden part, and ``rm -r DIR/*; rmdir DIR`` must succeed."""
    assert make(per_job=per_job).cache.is_relative_to(scratch)
    assert glob.glob(f"{scratch}/.*") == []
    assert all(is_cache(bytes(path)) for path in scratch.iterdir())


@pytest.mark.parametrize("per_job", [True, False])
def test_share_warns_of_a_place_that_ends_with_the_job(make, capfd, per_job):
    assert make(per_job=per_job, share="s").shared
    assert ("makes its own copies" in capfd.readouterr().out) == per_job


@pytest.mark.parametrize("variable", ["SLURM_TMPDIR", "TMPDIR", None])
def test_share_warns_of_a_named_directory_only_if_it_is_the_schedulers(
    make, scratch, capfd, monkeypatch, variable
):
    if variable:
        monkeypatch.setenv(variable, str(scratch))

    make(per_job=True, share="s", cache_dir=bytes(scratch))

    assert ("makes its own copies" in capfd.readouterr().out) == bool(variable)


def test_a_common_directory_from_the_settings_gets_no_warning(make, scratch, monkeypatch):
    monkeypatch.setenv("SWARMCACHE_RUN__CACHE_DIR", str(scratch))
    monkeypatch.setattr("swarmcache.run.workspace.directories.send_problem", pytest.fail)

    assert make(per_job=True, share="sweep").cache.is_relative_to(scratch)
