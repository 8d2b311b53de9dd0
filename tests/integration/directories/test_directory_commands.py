"""The commands about the cache, applied to cached directories on two real nodes."""

import os
import subprocess
from pathlib import Path

import pytest

from swarmcache import Client
from tests.support.directories.two_nodes import LARGE, OTHER, USER, cluster, get, run
from tests.support.trees import contents, put

__all__ = ["cluster"]  # fixture


@pytest.fixture
def model(cluster, request):
    """Like a Hugging Face snapshot: small files, a large one, and a link to a large blob."""
    top = cluster.sources / request.node.name
    put(top / "r1/config", b"small"), put(top / "r1/sub/vocab", 100), put(top / "r1/bin", LARGE)
    (top / "r1/weights").symlink_to(put(top / "blobs/9f", LARGE))
    return top / "r1"


def names(lines):
    return sorted(os.path.basename(line["path"]) for line in lines)


def test_rm_says_that_a_held_directory_is_in_use(cluster, model):
    with Client(cluster.a.socket) as client, client.hold(model, strict=True):
        done = cluster.a.run("rm", "--force", model)

    assert done.returncode == 0 and b"still using it" in done.stderr


@pytest.mark.slow
def test_ls_pin_verify_and_rm_mean_the_files_of_get(cluster, model):
    node, files = cluster.a, ["9f", "bin", "config", "vocab"]
    assert node.run("path", model).stdout == os.fsencode(copy := get(node, model)) + b"\n"
    assert names(run(node, "pin", model)) == names(run(node, "verify", copy)) == files
    listed = run(node, "ls", model)
    assert names(listed) == files and all(line["pinned_by"] for line in listed)
    (line,) = run(node, "ls", "-d", model)
    assert (line["files"], line["size_bytes"], line["copies"]) == (4, 2 * LARGE + 105, [str(copy)])

    for path in (model, model / "bin", model / "sub"):
        assert not any(line["done"] for line in run(node, "rm", path, code=1))
    assert contents(copy) == contents(model)
    assert names(run(node, "unpin", model)) == files
    assert names(run(node, "rm", model / "sub")) == ["vocab"]
    assert not (copy / "sub").exists() and contents(get(node, model)) == contents(model)
    assert names(run(node, "rm", model)) == files
    assert (
        not copy.parent.exists()
        and run(node, "rm", model.parent, code=1)[0]["note"] == "not cached"
    )


@pytest.mark.slow
def test_verify_finds_a_corrupt_small_file_and_get_restores_it(cluster, model):
    path = get(cluster.a, model) / "config"
    before = path.stat()
    path.chmod(0o644), path.write_bytes(b"SMALL"), path.chmod(0o444)
    os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))
    assert run(cluster.a, "verify", model / "config", code=1)[0]["rotten_chunks"] == 1
    assert contents(get(cluster.a, model)) == contents(model)


def test_a_file_of_a_directory_is_a_hit_and_a_hold_keeps_the_directory(cluster, model):
    with Client(cluster.a.socket) as client:
        client.connections.claims = False
        copy = Path(client.get(model, strict=True))
        for path in (model / "config", copy / "config"):
            answer = client.get(path, strict=True)
            assert (answer, answer.hit) == (str(copy / "config"), True)
        for path in (model, model / "config"):
            with client.hold(path, strict=True):
                cluster.a.run("forget", "--unused-for=0", model)
                assert contents(copy) == contents(model)
        put(model / "config", b"newer")
        assert Path(client.get(model / "config", strict=True)).read_bytes() == b"newer"
        assert contents(client.get(model, strict=True)) == contents(model)
    assert cluster.a.run("forget", "--unused-for=0", model).returncode == 0
    assert not copy.exists()


@pytest.mark.slow
@pytest.mark.parametrize("part", ["sub", "sub/vocab"])
def test_forget_removes_a_part_from_all_copies_unless_one_is_protected(cluster, model, part):
    node, secret = cluster.a, (model / "sub/vocab").read_bytes()
    put(model / "sub/large", LARGE)
    get(node, model.parent)
    copy = get(node, model)
    node.wait_until_idle()
    forget = ("forget", "--unused-for=0", model / part)

    with Client(node.socket) as client, client.hold(model.parent, strict=True):
        refused = node.run(*forget)
    assert (refused.returncode, b"it is held" in refused.stderr) == (1, True)
    run(node, "pin", model)
    assert node.run(*forget).returncode == 1
    assert contents(copy) == contents(model)

    assert node.run(*forget, "--force").returncode == 0
    left = {name for name in contents(model) if not name.startswith(part)}
    assert contents(copy).keys() == left
    stored = (each for each in node.cache_dir.rglob("*") if each.is_file())
    assert [each for each in stored if secret in each.read_bytes()] == []
    assert contents(get(node, model)) == contents(model)


@pytest.mark.slow
def test_prefetched_directory_is_located_and_is_a_hit(cluster, model):
    placed = run(cluster.a, "prefetch", "--all", model)
    assert names(line for line in placed if line["placed"]) == sorted(
        2 * ["9f", "bin", "config", "vocab"]
    )
    assert names(run(cluster.b, "ls", model.parent)) == ["9f", "bin", "config", "vocab"]
    with Client(cluster.b.socket) as client:
        answer = client.get(model, strict=True)
    assert answer.hit and contents(answer) == contents(model)

    located = run(cluster.a, "locate", model) + run(cluster.a, "locate", model / "config")
    assert [len(line["replicas"]) for line in located] == [2] * 5
    assert f"{answer}/config" in [each["path"] for each in located[-1]["replicas"]]
    assert run(cluster.a, "hosts", model)[0]["size_bytes"] == 2 * LARGE + 105
    put(model / "config", b"newer")
    assert run(cluster.a, "hosts", model)[0]["size_bytes"] == 2 * LARGE + 100


@pytest.mark.parametrize("having", ["a", "b", "ab"])
def test_a_small_file_is_not_prefetched_to_a_node_that_has_it_in_a_directory(
    cluster, model, having
):
    for name in having:
        get(getattr(cluster, name), model)

    placed = run(cluster.a, "prefetch", "--all", model / "config")

    assert [line["placed"] for line in placed] == [True, True]
    assert sum(line["hit"] for line in placed) == len(having)
    for name in "ab":
        node = getattr(cluster, name)
        with Client(node.socket) as client:
            assert client.get(model / "config", strict=True).hit
        objects = node.cache_dir.glob(".swarmcache/objects/*/*")
        mtime_ns = (model / "config").stat().st_mtime_ns
        stored = any((s.st_size, s.st_mtime_ns) == (5, mtime_ns) for s in map(os.stat, objects))
        assert stored == (name not in having or having == "a"), "a reads it for b"


@pytest.mark.slow
def test_a_peer_is_served_although_no_pack_is_stored(cluster, model):
    get(cluster.a, model)
    objects = Path(get(cluster.a, model).as_posix().split(str(model))[0]).parent / ".swarmcache"
    packs = [path for path in objects.glob("objects/*/*") if path.stat().st_size == 105]
    assert not packs
    with Client(cluster.b.socket) as client:
        answer = client.get(model, strict=True)
    assert answer.from_file_server_bytes == 0 and contents(answer) == contents(model)


@pytest.mark.box
def test_a_root_daemon_keeps_the_copies_of_users_apart(cluster, model):
    put(model / "lock.mdb")
    copy = get(cluster.a, model, USER)

    def can(uid, command):
        script = ["sh", "-c", f'cd "$0" && {command}', copy]  # ``cwd`` would be entered as root
        return not subprocess.run(script, cwd="/", user=uid, check=False).returncode

    assert can(USER, "cat config weights >/dev/null && echo >lock.mdb && mkdir c && echo >c/added")
    assert not any(can(USER, each) for each in ("echo >config", "chmod u+w config weights"))
    assert not can(OTHER, "cat config")
    assert cluster.a.run("rm", model, uid=OTHER).returncode == 1
    assert get(cluster.a, model, USER) == copy and (copy / "c/added").exists()
    assert cluster.a.run("rm", model, uid=USER).returncode == 0 and not copy.exists()


@pytest.mark.slow
@pytest.mark.parametrize(("part", "unverified"), [("sub", 0), ("sub/vocab", 1)])
def test_verify_does_not_take_a_later_version_for_corruption(cluster, model, part, unverified):
    get(cluster.a, model)
    put(model / "sub/vocab", b"later")
    get(cluster.a, model / part)

    lines = run(cluster.a, "verify", model)

    assert not any(line.get("rotten_chunks") for line in lines)
    assert sum("not verified" in line["note"] for line in lines) == unverified


@pytest.mark.slow
def test_verify_takes_the_checksums_of_the_latest_request(cluster):
    files = [put(cluster.sources / "listed" / str(n), b"first") for n in range(1000)]
    assert cluster.a.run("get", *files).returncode == 0
    put(files[3], b"later")
    get(cluster.a, files[0].parent)

    lines = run(cluster.a, "verify", files[0].parent)

    assert [line["note"] for line in lines] == [""] * len(files)


@pytest.mark.slow
def test_ls_and_forget_agree_that_a_named_copy_is_in_use(cluster, model):
    copy = get(cluster.a, model)
    cluster.a.wait_until_idle()
    with subprocess.Popen(["cat"], env={"MODEL": str(copy)}, stdin=subprocess.PIPE):
        assert run(cluster.a, "ls", "-d", model)[0]["in_use"]
        refused = cluster.a.run("forget", "--unused-for=0", model)
    assert b"in use" in refused.stderr and b".swarmcache-tree" not in refused.stderr
    assert not run(cluster.a, "ls", "-d", copy)[0]["in_use"]


@pytest.mark.slow
@pytest.mark.as_root
def test_a_system_daemon_replaces_outdated_siblings_beside_a_link_of_its_own(cluster, model):
    os.link(model / "bin", model / "bin2")
    copy = get(cluster.a, model, USER)
    put(model / "bin", LARGE + 1), put(model / "config", b"newer"), put(model / "weights", LARGE)

    with subprocess.Popen(["cat"], stdin=subprocess.PIPE, cwd=copy):  # or they would be removed
        done = cluster.a.run("get", "--strict", model / "bin", uid=USER)

    assert (done.returncode, done.stderr) == (0, b"")
    assert contents(copy) == contents(model)
