"""What `run` reads from a site; see also tests/cluster/test_site_layouts.py."""

import os

import pytest

from swarmcache.engine.config import load
from swarmcache.engine.net import interfaces
from swarmcache.errors import ConfigError
from swarmcache.run import job_processes
from swarmcache.run.coordinator.hosts import find_launchers
from swarmcache.run.logic.protocol import Options, Plan
from swarmcache.run.workspace import places
from swarmcache.run.workspace.directories import cache_bases
from swarmcache.system import procfs
from swarmcache.system.files.mount_table import MountEntry
from swarmcache.system.procfs import Process
from swarmcache.tools.doctor.checks import check_job
from tests.support.run.slurm import job_on_slurm


def test_the_sites_directory_needs_its_variables_only_in_a_job(tmp_path, capfd):
    (tmp_path / "site.toml").write_text('run.cache_dir = "$NVME/cache"')
    environ = {"SWARMCACHE_CONFIG": f"{tmp_path}/site.toml"}

    def base(option=None, **more):
        plan = Plan("name", "7", b"", Options([], option, False, None), True, [], None, 1)
        return cache_bases(plan, environ | more)[0].path

    assert load({}, environ).run.cache_dir == "$NVME/cache"
    assert base(NVME=str(tmp_path)) == tmp_path / "cache"
    assert base(bytes(tmp_path), NVME=str(tmp_path)) == tmp_path
    assert not base().is_relative_to(tmp_path)
    assert "run.cache_dir: expected the environment variable NVME" in capfd.readouterr().out


@pytest.mark.parametrize("option", [{"run.cache_dir": "cache"}, {"run.interface": "ib0,ib1"}])
def test_a_bad_site_setting_is_refused(option):
    with pytest.raises(ConfigError, match=r"expected (an absolute|the name of one)"):
        load(option, {})


def test_doctor_shows_the_sites_directory_without_creating_it(tmp_path, monkeypatch):
    monkeypatch.setenv("SLURM_JOB_ID", "7")

    note = next(check_job(load({"run.cache_dir": f"{tmp_path}/$SLURM_JOB_ID"}, {})))

    assert (note.where, os.listdir(tmp_path)) == (f"{tmp_path}/7", [])
    assert "run puts its cache" in note.what


@pytest.mark.parametrize("fs_type", ["autofs", "nfs4", "9p"])
def test_no_name_is_looked_up_in_a_mount_that_may_hang(fs_type, tmp_path):
    (tmp_path / "link").symlink_to("absent/scratch")
    point = bytes(tmp_path / "absent")
    mounts = {b"/": MountEntry(b"/", "ext4", ""), point: MountEntry(point, fs_type, "")}

    assert places._foreign_type(f"{tmp_path}/link/ann", mounts, strict=fs_type == "9p") == fs_type


def test_only_hardware_has_a_speed(tmp_path):
    for name, speed in {"bond/lower_a": 25_000, "bond/lower_b": 25_000, "virtio": -1}.items():
        (tmp_path / name / "device").mkdir(parents=True)
        (tmp_path / name / "speed").write_text(f"{speed}\n")
    (tmp_path / "docker/lower_veth").mkdir(parents=True)
    (tmp_path / "docker/lower_veth/speed").write_text("10000\n")

    speeds = {each.name: interfaces._speed_mbit(each) for each in tmp_path.iterdir()}

    assert speeds == {"bond": 50_000, "virtio": None, "docker": 0}


@pytest.mark.parametrize(
    ("version", "no_vni"),
    [("22.05.8", False), ("23.02.0", False), ("23.02.1", True), ("26.05.3", True)],
)
def test_the_swarms_step_takes_no_container_and_no_vni(version, no_vni, tmp_path):
    names = ["PYXIS_CONTAINER_IMAGE", "_SLURM_SPANK_OPTION_pyxis_container_name", "SLURM_CONTAINER"]

    (launcher,) = find_launchers(None, job_on_slurm(version, tmp_path) | dict.fromkeys(names, "x"))

    assert not set(names) & set(launcher.environ)
    assert ("--network=no_vni" in launcher.command) == no_vni


@pytest.mark.parametrize("jobs", [("job_7", "job_70"), ("s8FJ2K0M4QT100", "s8FJ2K0M4QT200")])
def test_a_process_without_variables_is_known_by_its_cgroup(jobs, monkeypatch):
    same, other = os.getpid() + 1, os.getpid() + 2
    steps = {
        os.getpid(): f"{jobs[0]}/step_0",
        same: f"{jobs[0]}/step_batch",
        other: f"{jobs[1]}/step_0",
    }
    path = "/system.slice/slurmstepd.scope/{}/user/task_0"
    monkeypatch.setattr(
        procfs, "cgroups_of", lambda pid: ["/containers/9", path.format(steps[pid])]
    )
    monkeypatch.setenv("SLURM_JOB_ID", "7")

    is_in_job = job_processes._in_job("7")

    assert is_in_job(Process(same, 0, 0, {}))
    assert not is_in_job(Process(other, 0, 0, {}))
