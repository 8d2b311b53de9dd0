"""`run --share` with real jobs on this machine."""

import os
import subprocess
import sys
import time
from contextlib import ExitStack
from pathlib import Path

import pytest

from swarmcache.engine.commands.app import run
from swarmcache.run.coordinator import share
from swarmcache.run.logic.protocol import Options, Plan
from swarmcache.values.protocol_numbers import NETWORK_PROTOCOL
from tests.support.run.closing_report import without_report

PLACE = f"sweep@{NETWORK_PROTOCOL}@encrypted.swarm"
SWARMCACHE = str(Path(sys.executable).with_name("swarmcache"))
PLAN = Plan("swarm", "7", b"own secret", Options([], None, False, None), True, [], None, 1)


@pytest.fixture
def environ(tmp_path):
    return {
        "PATH": "/usr/bin:/bin",
        "SWARMCACHE_SOCKET": f"{tmp_path}/no-daemon",
        "SWARMCACHE_FILE_SERVERS": f'{{nfs = {{paths = ["{tmp_path}"]}}}}',
        "XDG_STATE_HOME": f"{tmp_path}/state",
    }


def start_job(stack, environ, *options):
    """Returns once its command runs, which ends with its stdin. Each job has its own disk."""
    options += (f"--cache-dir={environ['XDG_STATE_HOME']}-{os.urandom(4).hex()}",)
    command = [SWARMCACHE, "run", "--interface=lo", *options, "sh", "-c", "echo; exec cat"]
    pipes = dict.fromkeys(["stdin", "stdout", "stderr"], subprocess.PIPE)
    job = stack.enter_context(subprocess.Popen(command, env=environ, text=True, **pipes))
    assert job.stdout.readline(), job.stderr.read()
    return job


def end(job):
    """Its lines on stderr, except its report and those about its choices and a /tmp in memory."""
    _, errors = job.communicate()
    assert job.returncode == 0, errors
    lines = without_report(errors).splitlines()
    usual = ("swarmcache: cache in /", "the cache is in memory")
    return [line for line in lines if not any(each in line for each in usual)]


@pytest.mark.slow
def test_jobs_on_one_node_share_and_the_tracker_ends_before_its_members(environ, tmp_path):
    file, place = tmp_path / "corpus", tmp_path / "state/swarmcache/share" / PLACE
    file.write_bytes(os.urandom(1 << 20))
    unused = place.with_name("unused.swarm")
    place.parent.mkdir(0o700, parents=True)
    unused.mkdir()
    os.utime(unused, (0, 0))
    with ExitStack() as stack:
        first, second = (
            start_job(stack, environ, "--share=sweep", f"--prefetch={file}") for _ in range(2)
        )

        (first_line,) = end(first)
        while os.listdir(place) != ["2"] or unused.exists():
            time.sleep(0.05)
        (second_line,) = end(second)

    assert "got 1.0 MiB from the file server, 0 B from peers" in first_line
    assert "got 0 B from the file server, 1.0 MiB from peers" in second_line


@pytest.mark.slow
def test_jobs_that_encrypt_share_only_with_each_other(environ, tmp_path):
    file = tmp_path / "corpus"
    file.write_bytes(os.urandom(1 << 20))
    with ExitStack() as stack:
        jobs = [
            start_job(stack, environ, "--share=sweep", f"--prefetch={file}", *option)
            for option in (["--no-encrypt"], [], ["--encrypt"])
        ]
        (second,), (warning, first), (_,) = map(end, reversed(jobs))

    assert "used both with and without encryption" in warning
    assert "got 1.0 MiB from the file server, 0 B from peers" in first
    assert "got 0 B from the file server, 1.0 MiB from peers" in second


@pytest.mark.slow
def test_a_job_that_cannot_bid_for_a_term_runs_alone_and_says_so(environ, tmp_path):
    file, root = tmp_path / "corpus", tmp_path / "state/swarmcache/share"
    file.write_bytes(b"data")
    root.mkdir(0o700, parents=True)
    (root / PLACE).touch()

    with ExitStack() as stack:
        warning, summary = end(start_job(stack, environ, "--share=sweep", f"--prefetch={file}"))

    assert warning.endswith(
        f"this job runs alone until it can use the meeting place {root}/{PLACE}: Not a directory"
    )
    assert "got 4 B from the file server" in summary


@pytest.mark.slow
def test_an_array_task_is_told_of_the_option_in_the_last_line(environ):
    with ExitStack() as stack:
        (line,) = end(start_job(stack, environ | {"SLURM_ARRAY_TASK_ID": "0"}))

    assert "from the cache; add --share NAME so that the tasks of this array" in line


@pytest.mark.parametrize(
    ("variables", "told"),
    [
        ({"PBS_ARRAY_INDEX": "1"}, True),
        ({"SGE_TASK_ID": "3"}, True),
        ({"LSB_JOBINDEX": "2"}, True),
        ({"SGE_TASK_ID": "undefined"}, False),
        ({"LSB_JOBINDEX": "0"}, False),
        ({"SLURM_ARRAY_TASK_ID": "4", "SLURM_ARRAY_TASK_COUNT": "1"}, False),
        ({"SLURM_JOB_ID": "4"}, False),
    ],
)
def test_only_the_tasks_of_an_array_get_the_advice(variables, told):
    assert bool(share.advice_to_array(variables)) == told


@pytest.mark.parametrize("name", ["", "a/b", "..", "-x", "x" * 101, "a\n"])
def test_a_bad_name_is_a_usage_error(name, capsys):
    assert run(["run", f"--share={name}", "true"]) == 2
    assert "expected up to 100 letters" in capsys.readouterr().err


def test_each_name_has_its_own_secret_and_a_local_place_is_pointed_out(environ, capsys):
    secrets = [share.shared(PLAN, name, environ, 60).secret for name in ("a", "a", "b")]

    assert secrets[0] == secrets[1] != secrets[2]
    assert "share is on a local disk, so jobs on other nodes" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("fault", "reason"),
    [
        ("open", "has mode 0755, so it is open to other users"),
        ("file", "Not a directory: set XDG_STATE_HOME"),
        ("hung", "has not responded in 0.01 s (--start-timeout)"),
    ],
)
def test_without_the_secret_a_job_keeps_its_own_swarm(fault, reason, environ, monkeypatch, capsys):
    root = Path(environ["XDG_STATE_HOME"], "swarmcache/share")
    root.parent.mkdir(parents=True)
    if fault == "open":
        root.mkdir()
        root.chmod(0o755)
    elif fault == "file":
        root.touch()
    else:
        monkeypatch.setattr(
            "swarmcache.system.private_secret.read_secret", lambda _: time.sleep(1000)
        )

    assert share.shared(PLAN, "sweep", environ, 0.01 if fault == "hung" else 60) is PLAN

    (line,) = capsys.readouterr().err.splitlines()
    assert "this job runs alone, without --share: " in line and reason in line
