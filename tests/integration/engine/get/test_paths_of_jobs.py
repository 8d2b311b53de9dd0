"""A path from ``get`` stays valid until its job ends, and its eviction endangers no original."""

import os
import shutil
import subprocess
import tarfile
from contextlib import contextmanager
from pathlib import Path

import fsspec
import pytest

from swarmcache import Client
from swarmcache.chunks import FileVersion, origin_of
from swarmcache.directories.client.root import Root
from swarmcache.engine.daemon.credentials import Credentials
from swarmcache.engine.daemon.local import jobs
from swarmcache.engine.store.space import UNCOUNTED_MAX_BYTES
from swarmcache.errors import NotCached
from swarmcache.writeback.target import WRITE_PROTECTED
from testbed.box import wait_until
from tests.support.disk_helpers import as_stranger
from tests.support.inputs.mock_bucket import MockBucket
from tests.support.local_daemons import COMMAND, FOR_READERS, PATIENCE_S, LocalDaemons
from tests.support.writeback.copies import cp, errors

pytestmark = pytest.mark.slow
MIB = 1 << 20
SETTINGS = f"""[cache]
min_free = "0%"
max_usage = {UNCOUNTED_MAX_BYTES + 14 * MIB}
min_age = "0s"
"""
# The tests own their originals. This command takes them for another user's.
_READ_ONLY_TOP = """from swarmcache.directories.client.root import Root
Root.is_read_only = lambda *_: True
"""
AS_READER = [*COMMAND[:-1], f"{_READ_ONLY_TOP}Root.is_own = lambda *_: False\n{COMMAND[-1]}"]


@pytest.fixture
def local(tmp_path):
    with LocalDaemons(tmp_path) as local:
        local.start_tracker()
        yield local


@pytest.fixture
def node(local):
    return local.start_daemon(settings=SETTINGS, command=FOR_READERS, forked=True)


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
    close_to_writers(top.parent)
    return top


def close_to_writers(top):
    for each in top.rglob("*"):
        each.chmod(0o755 if each.is_dir() else 0o644)


def content(top):
    if top.is_file():
        return top.read_bytes()
    return {
        str(each.relative_to(top)): each.read_bytes() for each in top.rglob("*") if each.is_file()
    }


@contextmanager
def job(node, *arguments, variables=None, command=AS_READER):
    """Yield the first path that ``get`` prints in a new session, which ends with the block."""
    get = [*command, "get", f"--socket={node.socket}", *arguments]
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
    node.run("rm", filler)
    return answer.cached


def wait_until_gone(path):
    wait_until(lambda: not os.path.lexists(path), PATIENCE_S, "the removal of the links")


@pytest.mark.parametrize("name", ["", "large"])
def test_an_evicted_copy_leads_to_the_original_until_its_job_ends(node, data, name):
    with job(node, data / name) as path:
        assert fill(node)

        assert node.listed() == []
        assert content(path) == content(data / name)
    wait_until_gone(path.parent)


@pytest.mark.parametrize("shared", [None, "sub", "sub/small", "large"])
def test_a_directory_that_the_user_can_write_is_not_evicted_for_another_job(node, data, shared):
    if shared:
        (data / shared).chmod(0o775)

    with job(node, data, command=AS_READER if shared else COMMAND) as path:
        assert not fill(node)

        assert not (path / "large").is_symlink()
        assert content(path) == content(data)
    assert fill(node)


def test_a_flat_directory_that_the_user_can_write_is_not_evicted_for_another_job(node, data):
    (flat := data.with_name("flat")).mkdir()
    shutil.copy(data / "large", flat)

    with job(node, flat, command=COMMAND):
        assert not fill(node)


def test_a_directory_with_one_of_the_users_own_is_not_evicted_for_another_job(node, data):
    with job(node, data, command=[*COMMAND[:-1], _READ_ONLY_TOP + COMMAND[-1]]) as path:
        assert not fill(node)

        assert not (path / "sub/small").is_symlink()


@pytest.mark.as_root
@pytest.mark.parametrize(
    ("owner", "mode", "is_read_only"), [(0, 0o755, True), (0, 0o777, False), (65534, 0o555, False)]
)
def test_a_directory_is_read_only_for_a_user_who_cannot_write_or_open_it_up(
    data, owner, mode, is_read_only
):
    os.chown(data, owner, -1)
    data.chmod(mode)
    data.parent.chmod(0o755)
    root, parent = Root(bytes(data)), Root(bytes(data.parent))

    with as_stranger():
        assert root.is_read_only() == parent.is_read_only(b"data") == is_read_only


@pytest.mark.parametrize("form", ["one", "several", "long list", "directory of the copy"])
def test_no_link_replaces_a_file_that_the_user_can_change(local, data, form):
    """``rsync -a`` of its directory would replace the original with a link to itself."""
    node = local.start_daemon(settings=SETTINGS)
    count = {"several": 8, "long list": 1000}.get(form, 1)
    files = [data / "sub" / str(number) for number in range(count)]
    for file in files:
        file.write_bytes(os.urandom(8 * MIB // count))

    with Client(node.socket) as client:
        path, *_ = map(Path, client.get_many(files, strict=True))
        if form == "directory of the copy":
            client.get(path.parent)
    path.with_name("result").write_text("result")
    assert fill(node)

    assert [each.name for each in path.parent.glob("*") if each.is_symlink()] == []


@pytest.mark.parametrize(
    ("owner", "mode", "directory_mode", "is_member", "is_read_only"),
    [
        ("other", 0o644, 0o755, True, True),
        ("other", 0o664, 0o775, False, True),
        ("other", 0o664, 0o755, True, False),
        ("other", 0o644, 0o775, True, False),
        ("other", 0o644, 0o757, False, False),
        ("of the file", 0o444, 0o555, False, False),
        ("of the directory", 0o444, 0o555, False, False),
        ("root", 0o444, 0o555, False, False),
    ],
)
def test_a_file_is_read_only_for_a_user_who_can_neither_write_nor_replace_it(
    tmp_path, monkeypatch, owner, mode, directory_mode, is_member, is_read_only
):
    (directory := tmp_path / "directory").mkdir()
    directory.chmod(directory_mode)
    monkeypatch.setattr(jobs, "side_by_side_as", lambda _, function, items: map(function, items))
    if os.getuid() == 0:
        os.chown(directory, 65534, -1)
    owner_uid, group = directory.stat().st_uid, directory.stat().st_gid
    uid = {"root": 0, "of the directory": owner_uid}.get(owner, owner_uid + 1)
    user = Credentials(uid, group if is_member else group + 1)
    origin = origin_of("", uid if owner == "of the file" else owner_uid + 2)
    version = FileVersion(bytes(directory / "file"), 1, 1, origin, mode=mode, group=group)

    copies = {b"first": version, b"second": version}

    assert jobs.read_only_among(copies, user) == [b"first", b"second"] * is_read_only


@pytest.mark.parametrize("is_missing", [False, True])
def test_a_user_with_an_acl_or_in_doubt_can_replace_it(tmp_path, monkeypatch, is_missing):
    (directory := tmp_path / "directory").mkdir()
    directory.chmod(0o775)
    status = directory.stat()
    monkeypatch.setattr(jobs, "read_acl", lambda _: b"names the user")
    if is_missing:
        directory.rmdir()

    assert not jobs._is_closed(bytes(directory), status.st_uid + 1, [status.st_gid + 1])


def test_a_job_gives_up_a_directory_that_it_can_write_last_and_without_links(node, data):
    (other := data.with_name("other")).write_bytes(os.urandom(4 * MIB))
    with Client(node.socket) as client:
        path, other_copy = Path(client.get(data)), Path(client.get(other))
        assert client.get(path / "sub").cached

    assert fill(node, 4)
    assert (other_copy.is_symlink(), content(path)) == (True, content(data))

    assert fill(node)
    assert [each for each in (path, *path.rglob("*")) if each.is_symlink()] == []
    assert not (path / "sub/small").exists()


def test_a_schedulers_job_keeps_a_copy_only_while_it_has_a_process(node, data):
    variables = {"SLURM_JOB_ID": str(os.getpid())}
    with job(node, data, variables=variables, command=COMMAND):
        assert not fill(node)
    assert fill(node)


def test_a_long_list_leads_to_its_originals(node, data):
    files = [data / "sub" / str(number) for number in range(1000)]
    for file in files:
        file.write_text(file.name.ljust(8000))

    with job(node, *files) as path:
        assert fill(node, 8)  # the links take room too

        assert all(path.with_name(file.name).readlink() == file for file in files)
    wait_until_gone(path.parent)


def test_a_long_list_gets_no_links_if_one_of_its_directories_is_writable(node, data, monkeypatch):
    monkeypatch.setattr(Root, "is_read_only", lambda _, name=b".": name != b"sub")
    files = [data / "sub" / str(number) for number in range(1000)]
    for file in files:
        file.write_text(file.name.ljust(8000))
    (other := data / "other").write_text("makes its directory the top")

    with Client(node.socket) as client:
        path, *_ = client.get_many([*files, other], strict=True)
    assert fill(node, 8)

    assert not os.path.lexists(path)


def test_a_job_keeps_its_file_when_the_directory_of_an_ended_job_is_evicted(node, data):
    with job(node, data) as top:
        pass
    with job(node, data / "sub/small") as path:
        assert fill(node)

        wait_until_gone(top / "large")
        assert path.read_text() == "small"
    wait_until_gone(top)


@pytest.mark.parametrize("is_evicted_before", [False, True])
def test_a_path_outlasts_a_killed_daemon(local, node, data, is_evicted_before):
    with job(node, data) as path:
        assert not is_evicted_before or fill(node)
        node.kill()
        assert fill(local.start_daemon(settings=SETTINGS))

        assert content(path) == content(data)
    wait_until_gone(path)


def test_a_schedulers_job_outlasts_the_session_of_its_get(node, data):
    variables = {"SLURM_JOB_ID": str(os.getpid())}
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE, env=variables):
        with (
            job(node, data.parent / "far") as other,
            job(node, data / "large", variables=variables) as path,
        ):
            assert fill(node)

        wait_until_gone(other)
        assert content(path) == content(data / "large")
    wait_until_gone(path)


def test_a_job_that_writes_and_empties_its_evicted_copy_changes_no_original(node, data):
    before = content(data)
    with job(node, "--writable", "small", data) as path:
        (path / "added").write_text("result")
        assert fill(node)

        (path / "sub/small").write_text("edited")
        (path / "sub/new").write_text("new")
        assert (path / "added").read_text() == "result"
        assert errors(cp(path / "added", path / "large")) == {"added": WRITE_PROTECTED}
        subprocess.run(["sh", "-c", 'rm -rf "$0"/*/* "$0"/*', path], check=True)

    assert content(data) == before


def test_cp_of_an_evicted_copy_delivers_files(node, data):
    with job(node, data) as path:
        assert fill(node)

        assert errors(cp(path, backup := data.with_name("backup"))) == {}
        assert errors(cp(f"{path}/sub/.", data / "sub")) == {}

    assert [each.name for each in backup.rglob("*") if each.is_symlink()] == ["inner"]
    assert content(backup) == content(data)
    assert not (data / "sub/small").is_symlink()


def test_a_later_request_replaces_the_links_and_leaves_the_originals(node, data):
    with job(node, data) as path:
        assert fill(node)
        (data / "twin").unlink()
        (data / "inner").unlink()
        before = {each: each.lstat().st_ctime_ns for each in data.rglob("*")}

        assert node.get(data) == [bytes(path)]

        assert sorted(os.listdir(path)) == ["large", "outer", "sub"]
        assert not (path / "large").is_symlink()
        assert not (path / "sub/small").is_symlink()
        assert {each: each.lstat().st_ctime_ns for each in data.rglob("*")} == before


def test_a_later_copy_has_nothing_that_the_original_has_lost_since_the_eviction(node, data):
    (data / "old/empty").mkdir(parents=True)
    (data / "old/file").write_text("old")
    (data / "gone").mkdir()
    close_to_writers(data)
    with job(node, "--writable", "small", data) as path:
        (path / "results").mkdir()
        assert fill(node)
        shutil.rmtree(data / "old")
        (data / "gone").rmdir()
        (data / "sub/small").unlink()
        (data / "inner").unlink()

        node.get(data)

        names = {str(each.relative_to(path)) for each in path.rglob("*")}
        assert names == {"large", "outer", "results", "sub", "twin"}


def test_a_later_copy_gets_the_room_of_the_remains(node, data):
    (data / "sub/small").write_bytes(os.urandom(MIB))
    for number in range(4):
        shutil.copy(data / "sub/small", data / f"sub/small{number}")
    with job(node, "--writable", "small*", data) as path:
        assert fill(node, 8)
        assert (path / "large").is_symlink()

        assert node.get("--writable", "small*", data) == [bytes(path)]


@pytest.mark.parametrize("is_evicted", [False, True])
@pytest.mark.parametrize("name", ["", "large"])
@pytest.mark.parametrize("command", ["rm", "forget"])
def test_a_command_leaves_no_link(node, data, command, name, is_evicted):
    with job(node, data / name) as path:
        node.wait_until_idle()
        assert not is_evicted or fill(node)

        done = node.run(command, data / name)

        assert (done.returncode, os.path.lexists(path)) == (0, False), done.stderr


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
        with Client(node.socket) as client, pytest.raises(NotCached, match="in use"):
            client.get(bucket.url("b/object"))

        assert content(path)


@pytest.mark.parametrize("name", ["", "object"])
def test_a_job_gives_up_its_own_object_only_for_another_object(node, bucket, name):
    with Client(node.socket) as client:
        client.get(bucket.url(f"a/{name}"))
        assert not fill(node)

        assert client.get(bucket.url(f"b/{name}")).cached


def test_fsspec_and_python_keep_their_paths_too(node, data):
    with Client(node.socket) as client:
        paths = client.get_many([data / "large", data / "sub/small"])
    paths.append(fsspec.open_local(f"swarmcache://{data}/outer", socket_path=str(node.socket)))

    assert fill(node)

    names = ["large", "sub/small", "outer"]
    assert [content(Path(path)) for path in paths] == [content(data / name) for name in names]
    assert os.path.islink(paths[0])


def test_the_link_for_an_outdated_copy_outlasts_the_last_copy_beside_it(node, data):
    (index := data / "index").write_text("old")
    with job(node, index) as path:
        node.get(data / "large")
        index.write_text("the new one")
        (data / "large").write_text("new")
        node.get(data / "large")
        assert path.is_symlink()

        node.run("rm", data / "large")

        assert path.read_text() == "the new one"
    wait_until_gone(path.parent)
