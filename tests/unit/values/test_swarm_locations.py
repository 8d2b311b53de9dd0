"""Which swarm of `run` or `start` a process belongs to."""

import os

import pytest

from swarmcache.engine.client.local_socket import standing_sockets
from swarmcache.values.locations import job_of, sockets_meant_by, swarm_owner, swarm_sockets

UID, SESSION = 7, 500
HETEROGENEOUS = {"SLURM_JOB_ID_HET_GROUP_0": "1", "SLURM_JOB_ID_HET_GROUP_1": "2"}


def found(swarms, session=SESSION, **environ):
    names = [f"swarmcache-{swarm}" for swarm in swarms]
    paths = swarm_sockets("/var/tmp", names, environ, UID, session)
    return [path.split("/")[-2].removeprefix("swarmcache-") for path in paths]


def swarm_of(environ, session=SESSION):
    return f"{UID}-job-{swarm_owner(environ, session)}-abcd"


def test_a_client_never_uses_the_swarm_of_another_job_or_user():
    swarms = ["7-job-1-a", "7-job-1-a.cache", "7-job-12-b", "8-job-1-c"]

    assert found(swarms, SLURM_JOB_ID="1") == found(swarms, PBS_JOBID="1.server") == [swarms[0]]
    assert found(swarms) == [swarms[0], swarms[2]]


@pytest.mark.parametrize(
    ("one", "other"),
    [
        ({"LSB_JOBID": "4", "LSB_JOBINDEX": "1"}, {"LSB_JOBID": "4", "LSB_JOBINDEX": "2"}),
        ({"LSB_JOBID": "4"}, {"LSB_JOBID": "5"}),
        ({"FLUX_JOB_ID": "ƒD2e"}, {"FLUX_JOB_ID": "ƒD2f"}),
        ({"FLUX_ENCLOSING_ID": "ƒD2e"}, {"FLUX_ENCLOSING_ID": "ƒD2f"}),
        (
            {"FLUX_JOB_ID": "ƒA", "FLUX_ENCLOSING_ID": "ƒB"},
            {"FLUX_JOB_ID": "ƒA", "FLUX_ENCLOSING_ID": "ƒC"},
        ),
    ],
)
def test_jobs_of_lsf_and_flux_have_separate_swarms(one, other):
    assert found([swarm_of(one), swarm_of(other)], **one) == [swarm_of(one)]


def test_a_flux_job_uses_the_swarm_of_the_job_around_it():
    swarms = [swarm_of({"FLUX_ENCLOSING_ID": "ƒB"}), swarm_of({"SLURM_JOB_ID": "1"})]

    assert found(swarms, FLUX_JOB_ID="ƒA", FLUX_ENCLOSING_ID="ƒB") == swarms


def test_without_a_job_id_the_swarm_of_the_own_session_comes_first():
    swarms = [swarm_of({}, 1), swarm_of({}, 2)]

    assert found(swarms, 1) == swarms
    assert found(swarms, 2) == swarms[::-1]


def test_the_components_of_a_heterogeneous_job_are_one_job_and_its_successor_is_not():
    assert job_of({"SLURM_JOB_ID": "2", **HETEROGENEOUS}) == "1"
    assert job_of({"SLURM_JOB_ID": "3", **HETEROGENEOUS}) == "3"


def test_the_socket_of_a_swarm_may_be_in_another_directory_on_another_node():
    below = "swarmcache-7-job-1-a/daemon.sock"

    assert sockets_meant_by(f"/tmp/{below}", {"SLURM_JOB_ID": "1"}, UID) == [
        f"{parent}/{below}" for parent in ("/tmp", "/var/tmp", "/dev/shm")
    ]
    assert sockets_meant_by(f"/srv/{below}", {"SLURM_JOB_ID": "2"}, UID) == [f"/srv/{below}"]


def test_a_socket_variable_inherited_from_another_job_is_ignored(monkeypatch):
    inherited = f"/var/tmp/swarmcache-{os.geteuid()}-job-1-a/daemon.sock"
    monkeypatch.setenv("SWARMCACHE_SOCKET", inherited)
    monkeypatch.setenv("SWARMCACHE_DAEMON__SOCKET", "/srv/configured")
    monkeypatch.setenv("SLURM_JOB_ID", "2")

    assert standing_sockets(None, None) == [b"/srv/configured"]
