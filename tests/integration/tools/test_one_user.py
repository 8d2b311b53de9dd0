"""``replicas`` and ``forget`` for one user, by an admin or that user, with real daemons."""

import json
import os
import subprocess
import sys
import tarfile
from contextlib import ExitStack, closing
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from swarmcache.engine.client.daemon_client import BaseClient
from swarmcache.engine.wire.control import ForgetReplicas, SurveyReplicas
from swarmcache.tools.status.node_queries import through_daemon
from swarmcache.values.locations import OUTPUTS_DIRECTORY
from testbed.fork_server import Forked
from tests.support.disk_helpers import needs_root
from tests.support.lasting_jobs import BatchJob
from tests.support.local_daemons import COMMAND, NO_SWARMS, LocalDaemons
from tests.support.trees import put
from tests.support.users import ANN, BEN

pytestmark = [pytest.mark.slow, needs_root]

MIB = 1 << 20
JOB_OPTIONS = {"cwd": "/", "start_new_session": True, "text": True}
JOB_OPTIONS |= dict.fromkeys(["stdin", "stdout"], subprocess.PIPE)


class Node:
    def __init__(self, daemons, settings, sources, stack):
        self.daemon, self.sources, self.stack = daemons.start_daemon("a", settings), sources, stack
        self.start_login_node = lambda: daemons.start_daemon("login", settings)

    def get(self, uid, source):
        (copy,) = self.daemon.get(source, uid=uid)
        return Path(os.fsdecode(copy))

    def claim(self, uid, source):
        job = BatchJob(self.daemon.socket, lambda _: None, uid)
        self.stack.callback(job.end)
        return job.get([source])[0][0]

    def pin(self, uid, source):
        assert self.daemon.run("pin", source, uid=uid).returncode == 0

    def forget(self, *options):
        self.daemon.wait_until_idle()
        done = self.daemon.run("forget", "--unused-for=0", *options)
        return done.returncode, done.stderr.decode()

    def reasons(self, *options):
        """The reason of each user, by the name of the file."""
        self.daemon.wait_until_idle()
        return {
            Path(file["path"]).name: {each["user"]: each["reason"] for each in file["holders"]}
            for file in json.loads(self.daemon.run("replicas", "--json", *options).stdout)
        }


@pytest.fixture
def node():
    with TemporaryDirectory(dir="/var/tmp") as name, ExitStack() as stack:
        top = Path(name)
        top.chmod(0o755)
        settings = f'[file_servers.nfs]\npaths = ["{top}/sources"]\n'
        settings += '[cache]\nmin_free = 0\nmin_age = "0s"\n'
        daemons = stack.enter_context(LocalDaemons(top))
        daemons.start_tracker()
        yield Node(daemons, settings, top / "sources", stack)


@pytest.fixture(params=["file", "directory"])
def source(node, request):
    """What a user gets: the file ``large``, or its directory."""
    put(node.sources / "set/small", 1000)
    large = put(node.sources / "set/large", 2 * MIB)
    return large if request.param == "file" else large.parent


@pytest.mark.parametrize("reason", ["idle", "claimed", "pinned"])
def test_another_users_copy_stays_as_it_is_and_keeps_no_link(node, source, reason):
    anns = node.get(ANN, source)
    bens = node.claim(BEN, source) if reason == "claimed" else node.get(BEN, source)
    if reason == "pinned":
        node.pin(BEN, source)
    assert node.reasons()["large"] == {str(ANN): "idle", str(BEN): reason}
    assert node.reasons(f"--user={ANN}")["large"] == {str(ANN): "idle"}

    assert node.forget("--force", f"--user={ANN}") == (0, "")

    assert (os.path.lexists(anns), bens.exists()) == (False, True)
    assert node.reasons(f"--user={ANN}") == {}
    assert node.reasons()["large"] == {str(BEN): reason}


@pytest.mark.parametrize("is_shared", [False, True])
@pytest.mark.parametrize("reason", ["claimed", "pinned"])
def test_the_users_pin_or_claim_needs_force(node, source, reason, is_shared):
    anns = node.claim(ANN, source) if reason == "claimed" else node.get(ANN, source)
    if reason == "pinned":
        node.pin(ANN, source)
    if is_shared:
        node.get(BEN, source)

    code, said = node.forget(f"--user={ANN}")
    assert (code, anns.exists()) == (1, True)
    assert (said.count("was kept"), f"it is {reason}" in said) == (1, True)

    assert node.forget("--force", f"--user={ANN}") == (0, "")
    assert not os.path.lexists(anns)
    assert node.reasons().get("large") == ({str(BEN): "idle"} if is_shared else None)
    node.get(ANN, source)
    assert node.reasons()["large"][str(ANN)] == "idle"


@pytest.mark.parametrize("part", ["", "small"])
def test_a_directory_that_another_user_has_pinned_stays(node, part):
    put(node.sources / "set/small", 1000)
    anns = node.get(ANN, node.sources / "set")
    node.pin(None, anns)
    assert node.reasons() == {"small": {str(ANN): "pinned", "root": "pinned"}}

    code, said = node.forget("--force", f"--user={ANN}", node.sources / "set" / part)

    assert (code, (anns / "small").exists()) == (1, True)
    assert "it is pinned by root" in said
    own = node.daemon.run("forget", "--force", "--unused-for=0", uid=ANN)
    assert (own.returncode, (anns / "small").exists()) == (1, True)
    assert b"it is pinned by an admin or the site list" in own.stderr


def test_a_pin_on_another_users_copy_goes_without_that_copy(node, source):
    anns = node.get(ANN, source)
    node.pin(None, anns)
    node.forget("--user=root")
    assert node.reasons()["large"]["root"] == "pinned"

    node.forget("--force", "--user=root")

    assert anns.exists()
    assert node.reasons()["large"] == {str(ANN): "idle"}


@pytest.mark.parametrize("runner", [ANN, BEN])
def test_a_running_job_keeps_its_input_and_outputs_stay(node, source, runner):
    copies = {uid: node.get(uid, source) for uid in (ANN, BEN)}
    output = put(node.daemon.cache_dir / str(ANN) / OUTPUTS_DIRECTORY / "work/result", 1000)
    script = 'echo "$D"; read -r _; find -L "$D" -name large -exec cat {} + | wc -c'
    job = Forked(
        [*COMMAND, "run", "--data", f"D={source}", "--", "/bin/sh", "-c", script],
        env={"SWARMCACHE_SOCKET": str(node.daemon.socket), "PATH": os.defpath},
        user=runner,
        **JOB_OPTIONS,
    )
    with job, closing(job.stdin):
        assert Path(job.stdout.readline().strip()).resolve().is_relative_to(node.daemon.cache_dir)

        code, _ = node.forget("--force", f"--user={ANN}")

        assert (code, copies[ANN].exists()) == ((1, True) if runner == ANN else (0, False))
        assert copies[BEN].exists() and output.exists()
        print(file=job.stdin, flush=True)
        assert int(job.stdout.readline()) == 2 * MIB


@pytest.mark.parametrize("holder", [ANN, BEN])
def test_only_the_users_own_hold_keeps_the_link(node, holder):
    source = put(node.sources / "large", 2 * MIB)
    anns, _ = node.get(ANN, source), node.get(BEN, source)
    script = "import swarmcache, sys\nwith swarmcache.Client(sys.argv[1]).hold(sys.argv[2]):\n"
    script += "    print(flush=True); sys.stdin.read()\nsys.exit(0)"
    command = [sys.executable, "-c", NO_SWARMS + script, node.daemon.socket, source]
    with Forked(command, user=holder, env={}, **JOB_OPTIONS) as job, closing(job.stdin):
        assert job.stdout.readline()
        assert node.reasons()["large"] == {str(ANN): "idle", str(BEN): "idle", str(holder): "held"}

        code, said = node.forget("--force", f"--user={ANN}")

        assert (code, anns.exists(), "it is held by" in said) == (holder == ANN,) * 3


def test_an_unknown_user_selects_nothing(node, source):
    anns = node.get(ANN, source)

    assert node.forget("--force", "--user=anne") == (0, "swarmcache: found no such copy of anne\n")

    assert anns.exists()
    assert node.reasons("--user=anne") == {}


def test_without_a_path_all_copies_of_the_named_users_go(node, source):
    copies = [node.get(uid, source) for uid in (ANN, BEN, None)]
    node.daemon.wait_until_idle()

    assert node.daemon.run("forget", f"--user={ANN}", f"--user={BEN}").returncode == 0

    assert list(map(os.path.lexists, copies)) == [False, False, True]


def test_a_user_gets_no_answer_about_others(node, source):
    node.get(ANN, source)

    listed = node.daemon.run("replicas", f"--user={ANN}", uid=BEN)
    status = node.daemon.run("status", "--json", uid=BEN)

    assert (listed.returncode, listed.stdout) == (1, b"")
    assert (status.returncode, "users" in json.loads(status.stdout)) == (0, False)


def test_a_user_lists_and_frees_only_own_copies_from_another_node(node, source):
    login = node.start_login_node()
    anns, bens = node.claim(ANN, source), node.claim(BEN, source)
    secret = node.get(BEN, put(node.sources / "secret", 1000))
    for uid in (ANN, BEN):
        node.pin(uid, source)
    node.daemon.wait_until_idle()

    def as_ann(*arguments):
        done = login.run(*arguments, uid=ANN)
        return done.returncode, (done.stdout + done.stderr).decode()

    code, table = as_ann("replicas")
    _, line, total = table.splitlines()
    assert (code, total.startswith("total: ")) == (0, True)
    assert line.split()[4:7] == [f"{ANN}:", "pinned", f"{source}{'/' * source.is_dir()}"]
    files = json.loads(as_ann("replicas", "--json")[1])
    assert {each["user"] for file in files for each in file["holders"]} == {str(ANN)}
    assert "secret" not in str(files)

    assert as_ann("forget", "--force", "--unused-for=0", f"--user={BEN}")[0] == 1
    code, said = as_ann("forget", "--unused-for=0")
    assert (code, said.count("was kept: it is pinned (--force"), anns.exists()) == (1, 1, True)

    assert as_ann("forget", "--force", "--unused-for=0")[0] == 0
    assert (os.path.lexists(anns), bens.exists(), secret.exists()) == (False, True, True)
    assert as_ann("replicas") == (0, "")
    assert node.reasons()["large"] == {str(BEN): "pinned"}


def test_a_users_forget_leaves_what_another_has_prefetched(node):
    file = put(node.sources / "large", 2 * MIB)
    anns = node.get(ANN, file)
    assert node.daemon.run("prefetch", "--all", file, uid=BEN).returncode == 0
    node.daemon.wait_until_idle()

    assert node.daemon.run("forget", "--unused-for=0", uid=ANN).returncode == 0

    assert (anns.exists(), node.reasons()) == (False, {"large": {str(BEN): "idle"}})


def test_a_node_without_the_users_account_serves_the_copies_under_the_uid(node, source):
    anns = node.get(ANN, source)
    node.get(BEN, put(node.sources / "secret", 1000))
    node.daemon.wait_until_idle()
    as_relayed = {"users": ["only-on-the-login-node"], "caller_uid": ANN}

    def ask(query):
        replies = []
        with BaseClient(node.daemon.socket, None) as client:
            through_daemon(client)([client.status()["node"]["address"]], query, replies.append)
        return replies

    listed = str(ask(SurveyReplicas(**as_relayed)))
    ask(ForgetReplicas(unused_s=0.0, **as_relayed))

    assert (str(source) in listed, "secret" in listed) == (True, False)
    assert (anns.exists(), list(node.reasons())) == (False, ["secret"])


def test_an_unpacked_archive_is_listed_under_the_archives_path(node):
    member, archive = put(node.sources / "member", 1000), node.sources / "some.tar"
    with tarfile.open(archive, "w") as tar:
        tar.add(member, "member")
    os.utime(archive, (1e9, 1e9))
    assert node.daemon.run("get", "--extract", archive, uid=ANN).returncode == 0

    table = node.daemon.run("replicas", archive, uid=ANN).stdout.decode()
    files = json.loads(node.daemon.run("replicas", "--json", archive, uid=ANN).stdout)

    assert f"{archive} (unpacked, " in table
    assert [file["archive"] for file in files if file["path"] != str(archive)] == [str(archive)]
    assert "archive" not in files[0]
