"""A path from ``get`` stays valid while its job has a process on the node."""

import os
import subprocess
import tarfile
from contextlib import contextmanager
from pathlib import Path

import fsspec
import pytest

from swarmcache import Client, aio
from swarmcache.errors import NotCached
from swarmcache.store.room.space import UNCOUNTED_MAX_BYTES
from testbed.box import wait_until
from tests.support.inputs.mock_bucket import MockBucket
from tests.support.local_daemons import COMMAND, PATIENCE_S, LocalDaemons

pytestmark = pytest.mark.slow
MIB = 1 << 20
SETTINGS = f"""[cache]
min_free = "0%"
max_usage = {UNCOUNTED_MAX_BYTES + 14 * MIB}
min_age = "0s"
"""


def settings_for(server):
    return f'{SETTINGS}[file_servers.fs]\npaths = ["{server}"]\n'


@pytest.fixture
def local(tmp_path):
    with LocalDaemons(tmp_path) as local:
        local.start_tracker()
        yield local


@pytest.fixture
def node(local, tmp_path):
    return local.start_daemon(settings=settings_for(tmp_path), forked=True)


@pytest.fixture
def data(tmp_path):
    (top := tmp_path / "server/data").mkdir(parents=True)
    (top / "sub").mkdir()
    (top / "sub/small").write_text("small")
    (top / "large").write_bytes(os.urandom(6 * MIB))
    os.link(top / "large", top / "twin")
    (top / "inner").symlink_to("sub/small")
    (top.parent / "far").write_bytes(os.urandom(2 * MIB))
    (top / "outer").symlink_to(top.parent / "far")
    return top


def content(top):
    if top.is_file():
        return top.read_bytes()
    return {
        str(each.relative_to(top)): each.read_bytes() for each in top.rglob("*") if each.is_file()
    }


@contextmanager
def job(node, *arguments, variables=None):
    """Yield the first path that ``get`` prints in a new session, which ends with the block."""
    get = [*COMMAND, "get", f"--socket={node.socket}", *arguments]
    with subprocess.Popen(
        ["sh", "-c", '"$@"; echo; read -r _', "sh", *get],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
        env=os.environ | (variables or {}),
        start_new_session=True,
    ) as shell:
        first, *_ = iter(shell.stdout.readline, "\n")
        assert first.startswith(str(node.cache_dir))
        yield Path(first.rstrip())


def fill(node, size_mib=12):
    """Ask for nearly all of the cache, and return whether that was granted."""
    (filler := node.cache_dir.with_name("filler")).write_bytes(os.urandom(size_mib * MIB))
    node.wait_until_idle()
    with Client(node.socket) as client:
        answer = client.get(filler)
    print(answer.reason)
    node.run("rm", "--force", filler)
    return answer.cached


@pytest.mark.parametrize("name", ["", "large"])
@pytest.mark.parametrize("variables", [{}, {"SLURM_JOB_ID": str(os.getpid())}], ids=bool)
def test_a_copy_stays_until_its_job_ends(node, data, name, variables):
    with job(node, data / name, variables=variables) as path:
        assert not fill(node)

        assert content(path) == content(data / name)
        assert all(each["reason"] == "claimed" for each in node.listed(data))
    assert not any(each["reason"] == "claimed" for each in node.listed())
    assert fill(node)

    assert not os.path.lexists(path)


def test_a_long_list_stays_until_its_job_ends(node, data):
    files = [data / "sub" / str(number) for number in range(1000)]
    for file in files:
        file.write_text(file.name.ljust(4000))

    with job(node, *files) as path:
        assert not fill(node)
        assert all(path.with_name(file.name).read_text() == file.read_text() for file in files)
    assert fill(node)


def test_a_job_evicts_none_of_its_own_copies(node, data):
    with Client(node.socket) as client:
        path = Path(client.get(data))

    assert not fill(node)
    assert content(path) == content(data)


def test_a_job_keeps_its_file_when_the_directory_of_an_ended_job_is_evicted(node, data):
    with job(node, data) as top:
        pass
    with job(node, data / "large") as path:
        assert fill(node, 7)

        assert not (top / "sub").exists()
        assert content(path) == content(data / "large")


@pytest.mark.parametrize("count", [1, 40])
def test_an_alias_keeps_the_cached_directory_that_it_is_in(node, data, count):
    aliases = [data / "sub" / f"alias{number}" for number in range(count)]
    for alias in aliases:
        (target := data.with_name(f"{alias.name}.target")).write_text("target")
        alias.symlink_to(target)

    with job(node, *aliases) as path:
        node.get(data)
        fill(node)

        assert path.read_text() == "target"


def test_an_alias_keeps_the_target_that_another_job_gives_it(node, data):
    (alias := data.with_name("latest")).symlink_to(data / "sub/small")
    with job(node, alias) as path:
        alias.unlink()
        alias.symlink_to(data / "large")
        node.get(alias)

        assert not fill(node)
        assert content(path) == content(data / "large")


@pytest.mark.parametrize("also", [None, "", "other"])
def test_rm_of_a_jobs_only_file_ends_its_claim_on_the_directory(node, data, also):
    (data / "other").write_text("other")
    node.get(data)
    with job(node, data / "sub/small", *([] if also is None else [data / also])):
        assert not fill(node)

        assert node.run("rm", "--force", data / "sub/small").returncode == 0

        assert fill(node) == (also is None)


def test_a_path_outlasts_a_killed_daemon(local, node, data, tmp_path):
    with job(node, data) as path:
        node.kill()
        restarted = local.start_daemon(settings=settings_for(tmp_path))

        assert not fill(restarted)
        assert content(path) == content(data)
    assert fill(restarted)


def test_a_schedulers_job_outlasts_the_session_of_its_get(node, data):
    variables = {"SLURM_JOB_ID": str(os.getpid())}
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE, env=variables):
        with job(node, data / "large", variables=variables) as path:
            pass

        assert not fill(node)
        assert content(path) == content(data / "large")
    assert fill(node)


def test_a_process_without_the_variables_counts_in_the_group_of_a_get(local, node, data, tmp_path):
    script = 'SLURM_JOB_ID=$$ "$@"; exec cat'
    get = [*COMMAND, "get", f"--socket={node.socket}", data / "large"]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen(["sh", "-c", script, "sh", *get], process_group=0, **pipes) as trainer:
        assert trainer.stdout.readline().startswith(bytes(node.cache_dir))
        assert not fill(node)

        node.kill()
        restarted = local.start_daemon(settings=settings_for(tmp_path))
        assert not fill(restarted)
    assert fill(restarted)


@pytest.mark.parametrize("name", ["", "large"])
@pytest.mark.parametrize("command", [["rm", "--force"], ["forget", "--force"]], ids=" ".join)
def test_a_command_ends_a_claim(node, data, command, name):
    with job(node, data / name) as path:
        node.wait_until_idle()

        done = node.run(*command, data / name)

        assert (done.returncode, os.path.lexists(path)) == (0, False), done.stderr
        with job(node, data / name):
            pass
        assert fill(node)


@pytest.mark.parametrize("kind", ["directory", "part", "archive"])
def test_forget_with_force_leaves_what_a_running_job_has_added(node, data, kind):
    with tarfile.open(archive := data.with_suffix(".tar"), "w") as file:
        file.add(data / "sub", "sub")
    got = ["--extract", archive] if kind == "archive" else [data]
    named = {"directory": data, "part": data / "sub", "archive": archive}[kind]

    with job(node, *got) as path:
        (path / "sub/last.pt").write_text("state")
        node.wait_until_idle()
        for _ in range(2):
            assert node.run("forget", "--force", "--unused-for=0", named).returncode == 0
            assert content(path / "sub") == {"last.pt": b"state"}

        if kind == "directory":
            assert fill(node)
            with job(node, data):
                assert content(path) == content(data) | {"sub/last.pt": b"state"}

    node.run("forget", "--unused-for=0", named)
    assert not (path / "sub").exists()


@pytest.mark.parametrize(("got", "named"), [("", ""), ("", "sub"), ("large", "")])
def test_forget_keeps_what_a_running_job_has_got_and_names_the_job(node, data, got, named):
    with job(node, data / got, variables={"SLURM_JOB_ID": str(os.getpid())}) as path:
        node.wait_until_idle()

        done = node.run("forget", data / named)

        assert f"claimed by job {os.getpid()}" in os.fsdecode(done.stderr)
        assert content(path) == content(data / got)


def test_beyond_its_limit_only_that_jobs_further_files_are_not_cached(local, data):
    lower = "import swarmcache.engine.logic.claims as it; it.CLAIMS_MAX = 2\n"
    node = local.start_daemon(command=[*COMMAND[:-1], lower + COMMAND[-1]])
    files = [data / "large", data.parent / "far", data / "sub/small"]

    with Client(node.socket) as client:
        answers = [client.get(path) for path in (*files, files[0], data)]

    assert [answer.cached for answer in answers] == [True, True, False, True, True]
    assert "2 single files" in answers[2].reason
    with job(node, files[2]) as path:
        assert path.read_text() == "small"


def test_an_unpacked_archive_is_not_evicted_for_another_job(node, data):
    with tarfile.open(archive := data.with_suffix(".tar"), "w") as tar:
        tar.add(data / "large", "large")

    with job(node, "--extract", archive) as path:
        assert not fill(node)
        assert content(path / "large") == content(data / "large")
    wait_until(lambda: fill(node), PATIENCE_S, "the end of the job")


@pytest.mark.parametrize("option", ["--data", "--extract"])
def test_a_finished_run_keeps_no_copy_for_its_session(node, data, option):
    with tarfile.open(archive := data.with_suffix(".tar"), "w") as tar:
        tar.add(data / "large", "large")
    given = f"D={data if option == '--data' else archive}"
    variables = os.environ | {"SWARMCACHE_SOCKET": str(node.socket)}

    subprocess.run([*COMMAND, "run", option, given, "--", "true"], env=variables, check=True)

    assert node.listed()
    assert not (node.cache_dir / ".swarmcache/claims").exists()


def test_the_files_of_a_bundle_stay_while_run_does(node, data):
    (bundle := data.with_name("all.bundle")).write_text(f"{data}/large\n")
    variables = os.environ | {"SWARMCACHE_SOCKET": str(node.socket)}
    run = [*COMMAND, "run", "--data", f"B={bundle}", "--", "sh", "-c", 'cat "$B"; cat']
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}

    with subprocess.Popen(run, env=variables, start_new_session=True, **pipes) as running:
        path = Path(os.fsdecode(running.stdout.readline().strip()))
        assert not fill(node)
        assert path.is_relative_to(node.cache_dir) and content(path) == content(data / "large")
    wait_until(lambda: fill(node), PATIENCE_S, "the end of its last process")


@pytest.fixture
def bucket(monkeypatch):
    with MockBucket() as bucket:
        for name, value in bucket.environ().items():
            monkeypatch.setenv(name, value)
        for key in ("a/object", "b/object"):
            bucket.put(key, os.urandom(8 * MIB), modified_s=1000)
        yield bucket


@pytest.mark.parametrize("key", ["a/", "a/object"])
def test_an_object_is_not_evicted_for_another_job(node, bucket, key):
    with job(node, bucket.url(key)) as path:
        node.wait_until_idle()
        with (
            Client(node.socket) as client,
            pytest.raises(NotCached, match="claimed by running jobs"),
        ):
            client.get(bucket.url("b/object"))

        assert content(path)


@pytest.mark.parametrize("name", ["", "object"])
def test_a_job_gives_up_its_own_object_only_for_another_object(node, bucket, name):
    with Client(node.socket) as client:
        client.get(bucket.url(f"a/{name}"))
        assert not fill(node)

        assert client.get(bucket.url(f"b/{name}")).cached


@pytest.mark.parametrize("way", ["hold", "directory", "aio", "iter_files", "fsspec", "prefetch"])
async def test_these_requests_make_no_claim(node, data, way):
    large = data / "large"
    with Client(node.socket) as client:
        if way in ("hold", "directory"):
            client.hold(large if way == "hold" else data, strict=True).release()
        elif way == "aio":
            async with aio.Client(node.socket) as other, other.hold(large, strict=True):
                pass
        elif way == "iter_files":
            list(client.iter_files([large], strict=True))
        elif way == "fsspec":
            fsspec.filesystem("swarmcache", socket_path=str(node.socket)).cat(str(large))
        else:
            assert node.run("prefetch", "--all", data).returncode == 0

    assert node.listed(large)
    assert not (node.cache_dir / ".swarmcache/claims").exists()
