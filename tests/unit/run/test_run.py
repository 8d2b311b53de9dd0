"""The parts of `run` that need no swarm; see also tests/cluster/slurm/test_run.py."""

import logging
import os
import resource
import subprocess
import sys
import time
from contextlib import ExitStack
from pathlib import Path
from types import SimpleNamespace

import pytest

from swarmcache.engine.commands.app import run
from swarmcache.run import processes, reports
from swarmcache.run.agent import saving
from swarmcache.run.agent import supervisor as agent
from swarmcache.run.coordinator import slurm
from swarmcache.run.coordinator.hosts import find_launchers
from swarmcache.run.coordinator.launcher import local_launcher
from swarmcache.run.coordinator.swarm import Swarm
from swarmcache.run.logic import protocol as messages
from swarmcache.run.logic.coordinator import Coordinator
from swarmcache.run.logic.lifetime import SILENCE_MAX_S, Lifetime
from swarmcache.run.logic.problems import LINES_MAX, Problems, isolated
from swarmcache.run.logic.protocol import (
    Alive,
    Exited,
    Input,
    InputKind,
    Leaving,
    Options,
    Plan,
    Stop,
    Totals,
    decode_report,
    encode,
)
from swarmcache.run.server.log import FirstAttempts, Forwarder
from swarmcache.run.server.main import space_settings
from swarmcache.run.workspace import added_files
from swarmcache.run.workspace.directories import temporary_directory
from swarmcache.run.workspace.places import Place, best_first, examine
from swarmcache.system.procfs import memory_limit_bytes
from swarmcache.system.version import software_version
from swarmcache.values.locations import job_of
from tests.support.programs import stand_in
from tests.support.run.slurm import job_on_slurm

MIB = 1 << 20
SWARMCACHE = str(Path(sys.executable).with_name("swarmcache"))


def swarmcache(environ, *words, **options):
    return subprocess.run(
        [SWARMCACHE, *words], env=environ, capture_output=True, text=True, check=False, **options
    )


@pytest.mark.parametrize(
    ("arguments", "code", "text"),
    [
        ([], 2, "Missing argument"),
        (["--hosts=a,-oProxyCommand=x", "true"], 2, "'-oProxyCommand=x' is not a host name"),
        (["--prefetch=", "true"], 2, "is empty"),
        (["--data=/nfs/x", "true"], 2, "expected NAME=PATH"),
        (["--data=A=", "true"], 2, "the path of A is empty"),
        (["--data=PATH=/x", "true"], 2, "choose another name"),
        (["--data=A=/x", "--extract=A=/y", "true"], 2, "the name A is given twice"),
        (["--env=a", "--env=b", "true"], 2, "only one environment"),
        (["no-such-program"], 127, "cannot run no-such-program: command not found"),
    ],
)
def test_bad_arguments_are_rejected(arguments, code, text, capsys):
    assert run(["run", *arguments]) == code
    assert text in capsys.readouterr().err


@pytest.mark.parametrize("variable", ["PBS_NODEFILE", "PE_HOSTFILE", "LSB_DJOB_HOSTFILE"])
def test_each_host_of_a_node_file_gets_one_agent(variable, tmp_path):
    (tmp_path / "nodes").write_text("n1\nn1\n\nn2 4 all.q@n2 UNDEFINED\n")
    launchers = find_launchers(None, {variable: str(tmp_path / "nodes")})
    assert [(each.command[0], *each.nodes) for each in launchers] == [("ssh", "n1"), ("ssh", "n2")]


# --- launchers ------------------------------------------------------------------------------------


def test_an_agent_behind_ssh_gets_the_library_path(tmp_path):
    (launcher,) = find_launchers("other", {"LD_LIBRARY_PATH": "/opt/it's lib"})
    environ = stand_in(tmp_path, "env", 'printf "%s\\n" "$@"')

    words = subprocess.check_output(launcher.command[-1], shell=True, env=environ, text=True)

    assert "LD_LIBRARY_PATH=/opt/it's lib" in words.splitlines()


@pytest.mark.slow
def test_hosts_beyond_the_descriptor_limit_are_started_and_reported_in_one_line(tmp_path):
    script = 'while [ "${1#-}" != "$1" ]; do shift; done; echo "ssh: $1 is down"'
    hosts = ",".join(f"host{number}" for number in range(100, 700))
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)

    done = swarmcache(
        stand_in(tmp_path, "ssh", script),
        *("run", "--hosts", hosts, "sh", "-c", "ulimit -n"),
        preexec_fn=lambda: resource.setrlimit(resource.RLIMIT_NOFILE, (1024, hard)),
    )

    assert done.stdout == "1024\n"
    assert done.stderr == (
        "swarmcache: host100, host101, host102 and 597 more: no daemon, so jobs there get the"
        " original paths: ssh: host100 is down\n"
    )


@pytest.mark.slow
def test_a_node_whose_agent_cannot_start_is_told_what_it_needs(tmp_path):
    script = f"echo 'No module named swarmcache'; echo '{encode(Exited()).decode()}'"

    done = swarmcache(stand_in(tmp_path, "ssh", script), "run", "--hosts=old", "true")

    assert "same version of swarmcache as this host, at the same path (No module" in done.stderr


def test_a_long_removal_shows_that_it_advances(monkeypatch, tmp_path, capfd):
    monkeypatch.setattr(reports, "ALIVE_S", 0.0)

    with ExitStack() as stack:
        temporary_directory(tmp_path / "cache", "swarm", stack)
        (tmp_path / "cache/file").touch()

    assert decode_report(capfd.readouterr().out.splitlines()[0].encode()) == Leaving()


def test_saving_is_given_up_and_reported_if_the_file_server_hangs(monkeypatch, tmp_path, capfd):
    monkeypatch.setattr(saving, "ALIVE_S", 0.01)
    monkeypatch.setattr(saving, "FILE_SERVER_WAIT_S", 0.05)
    monkeypatch.setattr(saving._Saver, "run", lambda *_: time.sleep(600))
    (tmp_path / "model.pt").write_text("1")
    copy = added_files.Copy(Input(InputKind.ARCHIVE, b"/a.tar", "A"), bytes(tmp_path), 0)

    files = added_files.Search([copy], [], b"", 0).files(lambda: None)
    assert not saving.save_added_files(None, files, {}, print, print, lambda: None)

    last = decode_report(capfd.readouterr().out.splitlines()[-1].encode())
    assert "file server does not respond" in last.text


@pytest.mark.parametrize("spelling", ["/", "//", "//tmp"])
def test_a_place_may_be_the_root_or_begin_with_two_slashes(spelling):
    assert examine(spelling, "7", {}).path.resolve() == Path(spelling).resolve()


@pytest.mark.slow
def test_a_node_with_another_version_starts_nothing_and_says_so(monkeypatch, capsys):
    monkeypatch.setattr(processes, "PROTOCOL", messages.PROTOCOL + 1)
    plan = Plan("name", "job", b"", Options([], None, False, None), False, [], None, 1)
    swarm = Swarm(Coordinator(plan, 60), [local_launcher(os.environ)])

    try:
        swarm.start()
        assert not swarm.state.has_daemons
    finally:
        swarm.stop()
        swarm._channels[0].process.wait()
        swarm._channels[0].process.stdout.close()

    (told,) = capsys.readouterr().err.splitlines()
    release = f"swarmcache {software_version()}"
    assert f"it has {release} (protocol {messages.PROTOCOL}), but" in told
    assert f"run has {release} (protocol {messages.PROTOCOL + 1}): install the same" in told


def test_an_agent_shows_that_it_is_alive(monkeypatch, capfd):
    monkeypatch.setattr(reports, "ALIVE_S", 0.0)
    plan = Plan("name", "job", b"", Options([], None, False, None), False, [], None, 1)

    agent._supervise(plan, SimpleNamespace(advance=lambda: None), encode(Stop()))

    assert decode_report(capfd.readouterr().out.encode()) == Alive()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("version", "has_option", "variable"),
    [("20.02.7", False, ""), ("21.08.8-2", True, "1"), ("22.05.8", True, "")],
)
def test_the_jobs_steps_can_start_beside_the_swarm(version, has_option, variable, tmp_path):
    done = swarmcache(job_on_slurm(version, tmp_path), "run", "sh", "-c", "echo $SLURM_OVERLAP")

    assert done.stdout == f"{variable}\n"
    assert ("--overlap" in (tmp_path / "arguments").read_text().split()) == has_option


@pytest.mark.slow
def test_start_names_the_variable_that_an_old_slurm_needs(tmp_path):
    assert "export SLURM_OVERLAP=1" in swarmcache(job_on_slurm("20.11.9", tmp_path), "start").stderr


# --- the end of a job -----------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("known", "silent", "has_process", "over"),
    [
        ({"stopped": True}, False, True, True),
        ({"stdin_ended": True}, False, True, False),
        ({"stdin_ended": True}, False, False, True),
        ({"terminated": True}, False, False, False),
        ({"terminated": True}, True, True, False),
        ({"terminated": True}, True, False, True),
        ({}, True, False, False),
    ],
)
def test_an_agent_outlives_coordinator_and_job_unless_stopped(known, silent, has_process, over):
    now_s = SILENCE_MAX_S + (1 if silent else -1)

    assert Lifetime(0.0, **known).is_over(now_s, lambda: has_process) == over


# --- space ----------------------------------------------------------------------------------------


def test_a_disk_comes_before_memory_and_a_kept_cache_avoids_the_jobs_own_directory():
    memory, per_job = Place(Path("/a"), in_memory=True), Place(Path("/b"), per_job=True)
    lasting, earlier = Place(Path("/c")), Place(Path("/d"), has_kept=True)
    full = Place(Path("/e"), full=True)
    places = [full, memory, per_job, lasting, earlier]

    assert best_first(places, keep=False) == [per_job, lasting, earlier, memory, full]
    assert best_first(places, keep=True) == [earlier, lasting, per_job, memory, full]


@pytest.mark.parametrize(
    ("environ", "name", "per_job"),
    [
        ({"PBS_JOBID": "4711[3].server"}, "pbs.4711[3].server", True),
        ({"JOB_ID": "4711", "SGE_TASK_ID": "undefined"}, "4711.1.all.q", True),
        ({"LSB_JOBID": "4711"}, "4711.tmpdir", True),
        ({"SLURM_JOB_ID": "4711"}, "scratch47110", False),
    ],
)
def test_the_tmpdir_of_one_job_is_recognised(environ, name, per_job, tmp_path):
    (tmp_path / name).mkdir()

    assert examine(str(tmp_path / name), job_of(environ), environ).per_job == per_job


def test_the_users_limits_win_over_those_of_a_job():
    assert space_settings({"cache.max_usage"}, kept=False, memory_bytes=MIB) == {
        "cache.min_free": "0B"
    }
    assert space_settings({"cache.min_free"}, kept=False, memory_bytes=None) == {
        "cache.max_usage": "100%"
    }


@pytest.mark.parametrize(
    ("environ", "mib"),
    [
        ({}, None),
        ({"SLURM_MEM_PER_NODE": "0"}, None),
        ({"SLURM_MEM_PER_NODE": "500"}, 500),
        ({"SLURM_MEM_PER_CPU": "100", "SLURM_JOB_CPUS_PER_NODE": "72(x2),36"}, 3600),
        ({"SLURM_MEM_PER_GPU": "100", "SLURM_GPUS_ON_NODE": "4"}, 400),
    ],
)
def test_slurms_variables_give_the_memory_of_the_smallest_node(environ, mib):
    assert slurm.memory_bytes(environ) == (mib and mib * MIB)


@pytest.mark.parametrize(
    ("line", "mount", "file", "unlimited"),
    [
        ("0::", "cgroup2 none rw", "memory.max", "max"),
        ("4:memory:", "cgroup none rw,memory", "memory.limit_in_bytes", str(2**63 - 4096)),
    ],
)
@pytest.mark.parametrize("root", ["", "/slurm"])
def test_the_memory_limit_of_a_job_applies_to_its_step(
    line, mount, file, unlimited, root, tmp_path
):
    job = tmp_path / "cgroups" / ("job_1" if root else "slurm/job_1")
    (job / "step_0").mkdir(parents=True)
    (job / file).write_text(f"{64 * MIB}\n")
    (job / "step_0" / file).write_text(f"{unlimited}\n")
    (tmp_path / "self").mkdir()
    (tmp_path / "self/cgroup").write_text(f"5:cpu:/\n{line}/slurm/job_1/step_0\n")
    (tmp_path / "self/mountinfo").write_text(
        f"9 1 0:9 {root or '/'} {tmp_path}/cgroups rw - {mount}\n"
    )

    assert memory_limit_bytes(str(tmp_path)) == 64 * MIB


# --- degradation ----------------------------------------------------------------------------------


def test_a_kind_of_problem_is_told_once_and_the_lines_are_limited():
    problems = Problems()
    for node in "abcde":
        problems.add(node, f"peer {ord(node)} is unreachable", "unreachable")
    assert problems.take() == ["a, b, c and 2 more: peer 97 is unreachable"]

    problems.add("f", "peer 102 is unreachable", "unreachable")
    assert problems.take() == []

    for number in range(500):
        problems.add("node", f"problem {number}")
    *shown, last = problems.take()
    assert (len(shown), last) == (LINES_MAX - 1, "there are more problems, which are not shown")


def test_the_limit_of_lines_never_hides_where_files_are():
    problems = Problems()
    for number in range(LINES_MAX):
        problems.add("node1", f"problem {number}")
    assert len(problems.take()) == LINES_MAX
    problems.add("node1", "one too many")
    assert problems.take() == ["there are more problems, which are not shown"]

    problems.add("node1", "one more problem")
    assert not problems.pending
    for node in ("node1", "node2"):
        problems.add(node, "saved in /results", locates_files=True)

    assert problems.take() == ["node1, node2: saved in /results"]
    for node in ("node2", "slow"):
        problems.add(node, "saved in /results", locates_files=True)
    assert problems.take() == ["slow: saved in /results"]


def test_an_exception_in_a_daemon_is_forwarded_once_with_its_cause(capfd):
    log = logging.Logger("daemon")
    log.addHandler(Forwarder())

    log.info("routine")
    for number in range(2):
        log.error("upload %d failed\ndetails", number, exc_info=AttributeError("no\tsuch name"))
    log.warning("%s", '"' * 2000)

    first, long = capfd.readouterr().out.encode().splitlines()
    assert decode_report(first).text == "error: upload 0 failed: AttributeError: no\\x09such name"
    assert len(long) < 1024, "srun splits longer lines"


def test_a_tracker_that_is_lost_after_a_slow_start_is_reported(capfd):
    log, forwarder = logging.Logger("swarmcache.membership.tracker_session"), Forwarder()
    log.addHandler(forwarder)
    attempts = FirstAttempts(forwarder)

    for reason in ("no connection to the tracker", "lost the tracker"):
        log.warning("%s", reason)
        attempts.end(connected=True)

    (line,) = capfd.readouterr().out.encode().splitlines()
    assert decode_report(line).text == "warning: lost the tracker"


def test_only_nodes_that_read_the_same_files_without_any_exchange_are_isolated():
    totals = {
        "first": Totals(9, 0, 0, 9, [1]),
        "second": Totals(0, 9, 0, 0, [1]),
        "cut off": Totals(9, 0, 0, 0, [1]),
        "with its own shard": Totals(9, 0, 0, 0, [2]),
    }

    assert isolated(totals) == ["cut off"]


def test_a_daemon_is_imported_without_certificates_and_keeps_its_environment():
    script = """
import os
from swarmcache.system.service.start_up import lasting_imports
with lasting_imports():
    import ssl
    print(ssl.create_default_context().cert_store_stats()["x509"])
print(os.environ.get("SSL_CERT_FILE"))
"""

    for environ in ({}, {"SSL_CERT_FILE": "/etc/ssl/certs/ca-certificates.crt"}):
        printed = subprocess.check_output([sys.executable, "-c", script], env=environ, text=True)
        assert printed.split() == ["0", str(environ.get("SSL_CERT_FILE"))]
