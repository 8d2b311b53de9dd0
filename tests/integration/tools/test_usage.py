"""The usage of a node's cache, as ``status``, ``ls``, ``doctor`` and refusals tell it."""

import json
import os
import shutil
import subprocess
import sys
import tarfile
from contextlib import ExitStack
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from swarmcache import Client
from swarmcache.values.locations import OUTPUTS_DIRECTORY
from testbed.box import wait_until
from tests.support.disk_helpers import needs_root
from tests.support.lasting_jobs import BatchJob, Script, new_job_id
from tests.support.local_daemons import COMMAND, PATIENCE_S, LocalDaemons
from tests.support.trees import put
from tests.support.users import ANN, BEN, OWN_NAME

pytestmark = pytest.mark.slow

MIB = 1 << 20
MEASURING_MAX_S = 3 * PATIENCE_S  # it scans /proc, which takes seconds beside emulated machines
TIGHT = pytest.mark.parametrize("node", ['max_usage = "22MiB"'], indirect=True, ids=["tight"])


@pytest.fixture
def top():
    with TemporaryDirectory(dir="/var/tmp") as name:
        os.chmod(name, 0o755)
        yield Path(name)


@pytest.fixture
def node(top, request):
    settings = f'[file_servers.nfs]\npaths = ["{top}/sources"]\n'
    settings += '[cache]\nmin_free = 0\nmin_age = "0s"\n' + getattr(request, "param", "")
    with LocalDaemons(top) as daemons:
        daemons.start_tracker()
        yield daemons.start_daemon("a", settings)


def in_mib(usage):
    rounded = {use: round(size / MIB) for use, size in usage.items() if use != "overhead"}
    return {use: size for use, size in rounded.items() if size}


def wait_for(read, expected):
    found = []
    try:
        wait_until(
            lambda: found.append(read()) or found[-1] == expected, MEASURING_MAX_S, "the usage"
        )
    except TimeoutError:
        assert found[-1] == expected


def du_bytes(path):
    return int(subprocess.check_output(["du", "-sB1", path]).split()[0])


def test_each_byte_counts_once_under_its_reason(node, top):
    sources = top / "sources"
    for number in range(256):
        put(sources / f"idle/{number}/clip", 3 << 12)
        put(sources / f"singles/{number}/clip", 4 << 10)
    put(sources / "claimed/large", 4 * MIB), put(sources / "claimed/small", MIB)
    with tarfile.open(archive := sources / "archive.tar", "w") as tar:
        tar.add(put(top / "member", MIB), "member")

    with ExitStack() as stack, Client(node.socket) as ended, Client(node.socket) as running:
        ended.connections.claims = False
        ended.get(sources / "idle", strict=True)
        ended.get_many(sources.glob("singles/*/clip"), strict=True)
        ended.extract(archive)

        single = Path(ended.get(put(sources / "pinned", 2 * MIB), strict=True))
        assert node.run("pin", single).returncode == 0
        stack.enter_context(ended.hold(put(sources / "held", 3 * MIB), strict=True))
        stack.enter_context(open(ended.get(put(sources / "open", 4 * MIB), strict=True)))
        directory = Path(running.get(sources / "claimed", strict=True))
        put(directory / "features", 6 * MIB), put(single.with_name("pinned.index"), 2 * MIB)
        put(node.cache_dir / OWN_NAME / OUTPUTS_DIRECTORY / "work/result", 9 * MIB)

        script = 'head -c 10M /dev/zero >"$D/scratch"; echo; cat'
        run = [*COMMAND, "run", "--data", f"D={sources}/claimed", "--", "sh", "-c", script]
        variables = os.environ | {"SWARMCACHE_SOCKET": str(node.socket)}
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        stack.enter_context(
            subprocess.Popen(run, env=variables, cwd=top, **pipes)
        ).stdout.readline()

        expected = {"pinned": 2, "held": 3, "in_use": 4, "claimed": 5, "idle": 7}
        expected |= {"added": 8, "outputs": 9, "job_trees": 10}
        wait_for(lambda: in_mib(node.status(measure=True)["node"]["usage"]), expected)
        wait_for(
            lambda: in_mib(node.status(measure=True)["cluster"]["nodes"][0]["usage"]), expected
        )

        status = node.status(measure=True)["node"]
        assert in_mib(status["usage_by_user"][OWN_NAME]) == expected
        assert sum(status["usage"].values()) == pytest.approx(du_bytes(node.cache_dir), rel=0.02)


@needs_root
def test_a_shared_file_counts_for_those_who_keep_it(node, top):
    shared = put(top / "sources/shared", 4 * MIB)
    anns, bens = (Script(node.socket, lambda _: None, uid) for uid in (ANN, BEN))

    def by_user(uid=None):
        users = json.loads(node.run("status", "--json", uid=uid).stdout)["node"]["usage_by_user"]
        return {int(user): in_mib(usage) for user, usage in users.items() if in_mib(usage)}

    try:
        anns.get([shared]), bens.get([shared])
        wait_for(by_user, {ANN: {"claimed": 2}, BEN: {"claimed": 2}})
        assert by_user(BEN) == {BEN: {"claimed": 2}}
        bens.end()
        wait_for(by_user, {ANN: {"claimed": 4}})
        assert by_user(BEN) == {}
    finally:
        anns.end(), bens.end()


def wait_for_keeper(node, path, reason, kind, number):
    wait_for(lambda: keepers(node, path), (reason, [(kind, str(number))]))


def keepers(node, path, uid=None):
    (line,) = node.listed("--directories", path, uid=uid)
    return line["reason"], [(each["kind"], each["id"]) for each in line["kept_by"]]


def test_ls_names_the_job_or_process_that_keeps_a_copy(node, top):
    file, large = put(top / "sources/file", MIB), put(top / "sources/data/large", 2 * MIB)
    with Client(node.socket) as client:
        client.connections.claims = False
        file_copy, directory_copy = client.get(file), client.get(large.parent)
    node.wait_until_idle()
    assert keepers(node, large) == keepers(node, large.parent) == ("idle", [])

    pipe = {"stdin": subprocess.PIPE, "stderr": subprocess.DEVNULL}
    with open(file_copy) as opened:
        reader = subprocess.Popen(["cat"], pass_fds=[opened.fileno()], cwd=directory_copy, **pipe)
    with reader:
        for path in (file, large, large.parent):
            wait_for_keeper(node, path, "in_use", "process", reader.pid)

    job = BatchJob(node.socket, lambda _: None, None, {"SLURM_JOB_ID": (job_id := new_job_id())})
    try:
        job.get([file, large.parent])
        for path in (file, large, large.parent):
            wait_for_keeper(node, path, "claimed", "job", job_id)
        assert f" job {job_id} ".encode() in node.run("ls", file).stdout
    finally:
        job.end()


def doctor(node):
    report = json.loads(node.run("doctor", "--json").stdout)
    return [" | ".join(each.values()) for each in report["wrong"] + report["notes"]]


@needs_root
@TIGHT
def test_a_refusal_and_doctor_tell_whose_jobs_have_the_room(node, top):
    shared, more = put(top / "sources/shared", 10 * MIB), put(top / "sources/more", 6 * MIB)
    node.get(shared, uid=BEN)
    node.run("pin", *node.get(put(top / "sources/pinned", MIB)))
    anns, bens = (Script(node.socket, lambda _: None, uid) for uid in (ANN, BEN))

    def advice():
        return next(each for each in doctor(node) if "for lack of room" in each)

    try:
        anns.get([shared])
        _, (own,) = anns.get([more])
        assert "but 10.0 MiB are claimed by running jobs: " in own
        assert "iter_files" in own and "max_usage_per_user" not in advice()

        _, (others,) = bens.get([more])
        assert "but 10.0 MiB are claimed by running jobs: try again later" in others
        assert "iter_files" not in others
        wait_for(lambda: f"{ANN} keeps 10.0 MiB" in advice(), True)
        assert "max_usage_per_user" in advice()
        assert keepers(node, shared, uid=BEN) == ("claimed", [("another user", "")])
    finally:
        anns.end(), bens.end()


def test_doctor_names_a_pin_whose_original_is_gone(node, top):
    names = ("gone", "present", "unpinned", "directory/file")
    gone, present, unpinned, file = (put(top / "sources" / name, 10) for name in names)
    node.get(gone, present, unpinned, file.parent)
    assert node.run("pin", gone, present, file.parent).returncode == 0
    gone.unlink(), unpinned.unlink(), shutil.rmtree(file.parent)

    wait_for(lambda: node.status(measure=True)["node"]["usage"]["pinned"] > 0, True)
    (warning,) = [each for each in doctor(node) if "originals are gone" in each]
    assert warning.endswith(f"| {file.parent}, {gone}")


@needs_root
def test_a_pinned_directory_counts_for_the_user_who_has_pinned_it(node, top):
    put(top / "sources/data/small", MIB), put(top / "sources/data/large", 2 * MIB)
    assert node.run("pin", *node.get(top / "sources/data", uid=ANN)).returncode == 0

    def pinned():
        users = node.status(measure=True)["node"]["usage_by_user"]
        return {user: in_mib(usage) for user, usage in users.items() if in_mib(usage)}

    wait_for(pinned, {"root": {"pinned": 3}})


def test_a_pin_shows_in_the_usage_although_nobody_asks_for_a_measurement(node, top):
    put(top / "sources/data/file", MIB)
    node.get(top / "sources/data")
    wait_for(lambda: in_mib(node.status()["node"]["usage"]), {"idle": 1})

    assert node.run("pin", top / "sources/data").returncode == 0

    wait_for(lambda: in_mib(node.status()["node"]["usage"]), {"pinned": 1})


# A daemon whose reads of one process never return, as if that waited for a file server in mmap.
WITH_STUCK_PROCESS = """
import runpy, sys, threading
from swarmcache.system import procfs
read_file, pid = procfs.read_file, sys.argv.pop(1)
blocking = [f"/proc/{pid}/{name}" for name in ("maps", "environ", "cmdline")]
procfs.read_file = lambda path: threading.Event().wait() if path in blocking else read_file(path)
runpy.run_module("swarmcache", run_name="__main__")
"""


@needs_root
def test_a_stuck_process_stops_no_command_and_is_named_to_root_and_its_owner(top):
    with (
        subprocess.Popen(["cat"], stdin=subprocess.PIPE, user=ANN) as cat,
        LocalDaemons(top) as daemons,
    ):
        daemons.start_tracker()
        command = [sys.executable, "-c", WITH_STUCK_PROCESS, str(cat.pid)]
        settings = f'[file_servers.nfs]\npaths = ["{top}/sources"]\n[cache]\nmin_free = 0\n'
        node = daemons.start_daemon("a", settings, command=command)
        node.get(put(top / "sources/data/file", 10).parent)

        assert node.listed("--directories")

        def is_told(uid):
            return f"{cat.pid} (cat of {ANN})" in node.run("doctor", uid=uid).stdout.decode()

        assert [is_told(uid) for uid in (None, ANN, BEN)] == [True, True, False]
        assert f"process {cat.pid} ('cat') of {ANN} is stuck" in node.said()


WITHOUT_LEASES = """
import runpy
from swarmcache.system.files import in_use
in_use.UseCheck.unused = None
runpy.run_module("swarmcache", run_name="__main__")
"""


def test_ls_takes_no_lease_that_could_fail_a_jobs_open(top):
    with LocalDaemons(top) as daemons:
        daemons.start_tracker()
        settings = f'[file_servers.nfs]\npaths = ["{top}/sources"]\n[cache]\nmin_free = 0\n'
        node = daemons.start_daemon("a", settings, command=[sys.executable, "-c", WITHOUT_LEASES])
        node.get(put(top / "sources/data/large", 2 * MIB).parent)

        assert [line["reason"] for line in node.listed("--directories")] == ["young"]
