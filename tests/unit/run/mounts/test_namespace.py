"""What happens before a job enters its namespace. A script stands in for NVIDIA's helper."""

import errno
import os
from contextlib import ExitStack

import pytest

from swarmcache.run import system_calls
from swarmcache.run.mounts import namespace
from swarmcache.tools.doctor.checks import check_namespaces


@pytest.fixture
def helper(tmp_path, monkeypatch):
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(namespace, "_DEVICES", str(tmp_path))
    monkeypatch.setattr(namespace, "_GPUS", str(tmp_path / "gpus"))
    path = tmp_path / "nvidia-modprobe"
    path.write_text(f'#!/bin/sh\necho "$@" >>{tmp_path}/calls\n')
    path.chmod(0o755)
    (tmp_path / "calls").touch()
    return path


@pytest.mark.usefixtures("user_namespaces", "helper")
@pytest.mark.parametrize(
    ("minors", "devices", "calls"),
    [
        ([], [], ["-u -c=0"]),
        ([0, 3], ["nvidia0"], ["-u -c=0", "-c=3 -c=255"]),
        ([0], ["nvidia0", "nvidiactl", "nvidia-uvm"], []),
    ],
)
def test_nvidias_helper_creates_the_missing_devices(tmp_path, minors, devices, calls):
    for minor in minors:
        (tmp_path / f"gpus/{minor}").mkdir(parents=True)
        (tmp_path / f"gpus/{minor}/information").write_text(f"IRQ: 9\nDevice Minor: \t {minor}\n")
    for name in devices:
        (tmp_path / name).touch()

    with ExitStack() as stack:
        assert namespace.create(str(tmp_path), stack) == ""

    assert (tmp_path / "calls").read_text().splitlines() == calls


@pytest.mark.usefixtures("user_namespaces")
def test_a_helper_that_hangs_does_not_hold_up_the_job(tmp_path, monkeypatch, helper):
    monkeypatch.setattr(namespace, "_NVIDIA_MAX_S", 0.1)
    os.mkfifo(tmp_path / "gate")
    helper.write_text(f"#!/bin/sh\nread line <{tmp_path}/gate\n")

    with open(tmp_path / "gate", "r+b", 0) as gate, ExitStack() as stack:
        assert namespace.create(str(tmp_path), stack) == ""
        os.unlink(gate.name)  # the helper ends, whether or not it has opened the gate


def test_doctor_names_the_switch_of_ubuntu(monkeypatch):
    def refuse():
        raise OSError(errno.EACCES, "refused")

    monkeypatch.setattr(system_calls, "unshare", refuse)

    (note,) = check_namespaces()

    assert "kernel.apparmor_restrict_unprivileged_userns" in note.what
