"""Which directories count as temporary. See also tests/cluster/test_site_layouts.py."""

from pathlib import Path

import pytest
from msgspec.structs import replace

from swarmcache.run.workspace import places
from swarmcache.run.workspace.places import is_temporary
from swarmcache.values.locations import NO_JOB


@pytest.mark.parametrize(
    ("path", "expected"),
    [
        ("/tmp/nxf.1/saved", True),
        ("/var/tmp/saved", True),
        ("/execute/dir_7/saved", True),
        ("/nfs/project/.snakemake/shadow/tmp1/saved", True),
        ("/nfs/project/tmp/saved", False),
        ("/execute/dir_77/saved", False),
    ],
)
def test_temporary_directories_are_recognised(path, expected):
    assert is_temporary(path, {"TMPDIR": "/execute/dir_7"}) == expected


def test_tmpdir_may_be_a_link(tmp_path):
    (tmp_path / "link").symlink_to("/usr")

    assert is_temporary("/usr/saved", {"TMPDIR": f"{tmp_path}/link"})


@pytest.mark.parametrize(
    ("variable", "top", "expected"),
    [
        ("TMPDIR", "/nfs/ann", False),
        ("TMPDIR", "/nfs/ann/47", True),
        ("TMPDIR", "/tmp", True),
        ("SLURM_TMPDIR", "/nfs/ann", True),
    ],
)
def test_a_users_tmpdir_on_a_file_server_lasts(monkeypatch, variable, top, expected):
    monkeypatch.setattr(places, "_foreign_type", lambda *_, **__: "nfs")

    assert is_temporary(f"{top}/saved", {"SLURM_JOB_ID": "47", variable: top}) == expected


def test_an_htcondor_sandbox_ends_with_the_job():
    environ = {"_CONDOR_SCRATCH_DIR": "/execute/dir_7"}

    assert is_temporary("/execute/dir_7/saved", environ)
    assert places.is_in_job_scratch(Path("/execute/dir_7/cache"), environ)
    assert not places.is_in_job_scratch(Path("/execute/dir_77"), environ)


def test_an_htcondor_sandbox_is_not_preferred_to_a_larger_disk(tmp_path):
    sandbox = places.examine(str(tmp_path), NO_JOB, {"_CONDOR_SCRATCH_DIR": str(tmp_path)})
    sandbox = replace(sandbox, path=Path("/tmp"), in_memory=False)
    larger = places.Place(Path("/raid"), free_bytes=sandbox.free_bytes + 1)

    assert places.best_first([sandbox, larger], keep=False) == [larger, sandbox]


@pytest.mark.parametrize(("mounted", "other"), [("/tmp", "/var/tmp"), ("/var/tmp", "/tmp")])
def test_tmp_ends_with_an_htcondor_job_only_if_it_is_the_sandboxs(tmp_path, mounted, other):
    environ = {"_CONDOR_SCRATCH_DIR": str(tmp_path)}
    (tmp_path / "var").mkdir()
    (tmp_path / mounted[1:]).symlink_to(mounted)  # in place of a mount
    (tmp_path / other[1:]).mkdir()

    assert places.is_in_job_scratch(Path(mounted), environ)
    assert not places.is_in_job_scratch(Path(other), environ)
    assert not places.is_in_job_scratch(Path(mounted), {})
