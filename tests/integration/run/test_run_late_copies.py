"""A running job is switched to its copies. These arrive only when the test starts the tracker."""

import os
import subprocess
from contextlib import ExitStack, closing

import pytest

from swarmcache.api import Client
from swarmcache.run.writes import WrittenOriginals
from testbed.box import wait_until
from tests.support.local_daemons import LocalDaemons
from tests.support.run.jobs import SWARMCACHE, run
from tests.support.run.mounts import crowd, put
from tests.support.run.overlapping_jobs import Job

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("user_namespaces")]


@pytest.fixture
def local(tmp_path_factory):
    with LocalDaemons(tmp_path_factory.mktemp("node")) as local:
        yield local


@pytest.fixture
def start(local, tmp_path):
    def start(stall, *options):
        tracker = local.start_tracker()
        daemon = local.start_daemon(
            settings=f'[get]\nstall = "{stall}"\n[gossip]\nrate_max = "off"'
        )
        tracker.kill()
        environ = {"PATH": os.defpath, "SWARMCACHE_SOCKET": str(daemon.socket)}
        pipes = dict.fromkeys(["stdin", "stdout", "stderr"], subprocess.PIPE)
        words = [SWARMCACHE, "run", *options, "sh"]
        process = subprocess.Popen(words, env=environ, cwd=tmp_path, text=True, **pipes)
        job = Job(stack.enter_context(process))
        job.socket = daemon.socket
        return job

    with ExitStack() as stack:
        yield start


def test_a_fallback_is_not_final(start, local, tmp_path):
    put(tmp_path, "linked/a", "mounted/a")
    job = start("0.3s", "--data=D=linked", "--mount=mounted")
    copies = "[ $D/a -ef linked/a ] || printf link; mountpoint -q mounted/a && printf mount"
    assert job.ask(copies) == ""

    local.start_tracker(listen=local.tracker.address)

    wait_until(lambda: job.ask(copies) == "linkmount", 100, "the switch")
    assert "using the original path" in job.end()


@pytest.mark.parametrize("option", ["--mount", "--env"])
def test_files_directories_and_the_base_python_are_requested_side_by_side(
    start, local, tmp_path, option
):
    put(tmp_path, "model", "data/a", "base/bin/python3", "base/lib/python3.11/os.py", "venv/bin/a")
    (tmp_path / "venv/pyvenv.cfg").write_text(f"home = {tmp_path}/base/bin")
    (tmp_path / "venv/bin/python").symlink_to(tmp_path / "base/bin/python3")
    job = start("100s", "--mount=model", "--mount=data", f"{option}=venv")

    def all_wait():
        with Client(job.socket) as client:
            node = client.status()["node"]
        return node["downloads"] and len(node["directory_downloads"]) == 3

    try:
        wait_until(all_wait, 60, "the four requests")
    finally:
        local.start_tracker(listen=local.tracker.address)
    assert job.ask("mountpoint -q data/a && printf mount") == "mount"
    job.end()


def test_no_wait_starts_at_once_and_hides_nothing_that_the_job_writes(start, local, tmp_path):
    put(tmp_path, "set/a", "set/edited", "set/opened", "set/many/out/a", "last/a")
    crowd(tmp_path / "set/many/images")
    job = start("10m", "--no-wait", "--mount=set", "--mount=last")
    print("exec 3>>set/opened", file=job.process.stdin)
    results = "set/edited set/many/out/new"
    job.ask(f"printf 1 | tee {results}")

    local.start_tracker(listen=local.tracker.address)
    wait_until(lambda: job.ask("mountpoint -q last/a && echo 1"), 100, "the last switch")

    assert job.ask(f"printf 2 | tee -a {results} >/dev/null; cat {results}") == "12" * 2
    assert job.ask("printf yes >&3; tail -c3 set/opened") == "yes"
    assert job.ask("mountpoint -q set/a && mountpoint -q set/many/images; echo $?") == "0"
    assert "--no-wait" not in job.end()


def test_no_wait_waits_for_the_copy_of_data(tmp_path):
    put(tmp_path, "d/a", "e/a", "set/a")
    script = "rm $D/a $E/a; until mountpoint -q set/a; do sleep 0.1; done"

    done = run(
        tmp_path, "--no-wait", "--data=D=d", "--data=E=e", "--mount=set", "sh", "-ec", script
    )

    assert done.returncode == 0, done.stderr
    assert (tmp_path / "d/a").exists() and (tmp_path / "e/a").exists()
    assert done.stderr.count("--no-wait does not apply to --data") == 1


def test_a_retry_of_data_hides_nothing_that_the_job_has_written_meanwhile(start, local, tmp_path):
    names = ["WRITTEN", "BESIDE", "OPENED"]
    put(tmp_path, *(f"{name}/d/a" for name in names), "last/file")  # files are switched last
    job = start("0.3s", "--data=LAST=last/file", *(f"--data={name}={name}/d" for name in names))
    print("exec 3>>OPENED/d/a", file=job.process.stdin)
    job.ask("printf 1 | tee WRITTEN/d/new BESIDE/d.index")

    local.start_tracker(listen=local.tracker.address)
    wait_until(lambda: job.ask("[ $LAST -ef last/file ] || echo copy"), 100, "the last switch")

    job.ask("printf 2 | tee -a WRITTEN/d/new BESIDE/d.index >&3")
    assert job.ask("cat $WRITTEN/new $BESIDE.index; tail -c1 $OPENED/a") == "12122"
    job.end()


def test_a_write_after_the_last_scan_is_noticed(tmp_path):
    put(tmp_path, "a/b/file", "c/file")
    with closing(WrittenOriginals(2**62)) as writes:
        writes.watch(bytes(tmp_path), bytes(tmp_path))
        (tmp_path / "c/file").read_bytes()
        (tmp_path / "a/b/new").touch()

        touched = [
            it for it in ("a", "a/b", "a/b/file", "c") if writes.touched(bytes(tmp_path / it))
        ]

    assert touched == ["a", "a/b"]
