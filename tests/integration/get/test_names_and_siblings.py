"""``get FILE`` keeps the name of a symbolic link, and leaves no outdated copy beside a new one."""

import os
import subprocess
import tempfile
from pathlib import Path

import pytest

import swarmcache
from swarmcache import aio
from swarmcache.client.connection.cache_client import ask
from swarmcache.client.files import link_names
from swarmcache.client.files.siblings import SAMPLE_MAX
from swarmcache.protocol.local import Pin, Rm
from tests.support.local_daemons import COMMAND, PACKAGE_PARENT, LocalDaemons

LARGE_BYTES = 2 << 20  # not packed


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with LocalDaemons(tmp_path_factory.mktemp("names")) as local:
        local.start_tracker()
        yield local.start_daemon("node", "[cache]\nmax_usage = '99%'\nmin_free = 0\n")


@pytest.fixture
def client(node):
    with swarmcache.Client(bytes(node.socket)) as client:
        yield client


def write(path, text):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    return path


def link_to(target, path):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.unlink(missing_ok=True)
    path.symlink_to(target)
    return path


@pytest.fixture
def link(tmp_path):
    return link_to(write(tmp_path / "blobs/9f31c0", "weights"), tmp_path / "r1/model.bin")


def get(client, path):
    answer = client.get(path, strict=True)
    assert answer.complaints() == []
    return Path(answer)


# --- names ---------------------------------------------------------------------------------------


async def test_every_api_returns_the_name_of_the_link(node, client, link):
    config = write(link.with_name("config.json"), "{}")
    expected = str(get(client, config).with_name("model.bin"))

    assert client.get(link) == expected
    assert client.get_many([config, link])[1] == expected
    assert client.get(expected) == expected
    with client.hold(link, strict=True) as held:
        assert held == expected
    async with aio.Client(bytes(node.socket)) as async_client:
        assert await async_client.get(link) == expected
    assert client.get(link).copy_path == bytes(get(client, link.resolve()))


def test_bundles_list_the_name_of_the_link_except_with_cf(node, link, tmp_path):
    bundle = write(tmp_path / "all.bundle", "r1/model.bin\n")
    env = {**os.environ, "SWARMCACHE_SOCKET": str(node.socket)}

    def listed(command):
        words = [*COMMAND, command, bundle]
        printed = subprocess.check_output(words, env=env, cwd=PACKAGE_PARENT, text=True)
        return Path(printed.strip()).read_text().strip()

    alias = listed("get")
    assert alias.endswith(str(link))
    assert listed("cf") == os.path.realpath(alias) != str(link.resolve())


def test_a_fallback_has_the_name_of_the_link(link, tmp_path, monkeypatch):
    monkeypatch.chdir(link.parent)
    dangling = link_to("missing", tmp_path / "dangling")
    with swarmcache.Client(tmp_path / "no.sock") as client:
        assert client.get_many([link.name, dangling]) == [str(link), str(dangling)]


def test_a_link_that_replaced_a_file_or_was_retargeted_gives_the_new_bytes(client, tmp_path):
    path = write(tmp_path / "run/latest.pt", "file")
    get(client, path)
    for text in ("first", "second"):
        alias = get(client, link_to(write(tmp_path / text, text), path))
        assert (alias.parts[-2:], alias.read_text()) == (("run", "latest.pt"), text)


def test_links_in_private_directories_at_one_path_get_separate_aliases(client, tmp_path):
    aliases = {}
    with tempfile.TemporaryDirectory(dir="/dev/shm") as other_mount:
        work = Path(other_mount, "work")
        for job in ("a", "b"):
            aliases[job] = get(client, link_to(write(tmp_path / job, job), work / "input"))
            work.rename(work.with_name(job))

    assert all(path.read_text() == job and path.name == "input" for job, path in aliases.items())


def test_an_alias_is_not_written_through_a_link_to_another_directory(client, link, tmp_path):
    current = link_to("r1", tmp_path / "current")
    copy = get(client, tmp_path)
    current.unlink()

    alias = get(client, link_to(write(tmp_path / "blobs/new", "new"), current / "model.bin"))

    assert (alias.read_text(), (copy / "r1/model.bin").read_text()) == ("new", "weights")


def test_a_read_only_cache_gives_the_copy_and_a_warning(client, link, monkeypatch):
    def refuse(*_):
        raise OSError(30, "Read-only file system")

    monkeypatch.setattr(link_names, "replace_link", refuse)
    answer = client.get(link, strict=True)

    assert Path(answer).read_text() == "weights"
    assert "Read-only file system" in answer.complaints()[0]


def test_temporary_names_differ_even_with_equal_process_and_thread_ids(tmp_path, monkeypatch):
    """Ranks in separate PID namespaces have equal ids."""
    temporaries = []
    monkeypatch.setattr(os, "replace", lambda temporary, _: temporaries.append(temporary))

    for target in (b"a", b"b"):
        link_names.replace_link(bytes(tmp_path / "link"), target)

    assert [os.readlink(each) for each in temporaries] == [b"a", b"b"]


# --- neighbours ----------------------------------------------------------------------------------


def test_a_new_version_leaves_no_outdated_copy_beside_it(client, tmp_path):
    source = tmp_path / "set"
    names = ["main", "changed", "same_stat", "deleted", "pinned", "held"]
    files = {name: write(source / name, "old") for name in names}
    unchanged = [write(source / f"part{n}", "old") for n in range(2 * SAMPLE_MAX)]
    link_to(write(tmp_path / "blob1", "old"), source / "link")
    copy = get(client, source)
    write(copy / "output", "written by the job")
    list(ask(client.connections, Pin([bytes(files["pinned"])])))
    client.hold(files["held"], strict=True)
    for name in ("main", "changed", "pinned", "held"):
        files[name].write_text("newer")
    before = files["same_stat"].stat()
    os.utime(write(files["same_stat"], "new"), ns=(before.st_atime_ns, before.st_mtime_ns))
    files["deleted"].unlink()
    link_to(write(tmp_path / "blob2", "new"), source / "link")

    get(client, files["main"])

    expected = {path.name: path.read_text() for path in source.iterdir()}
    found = {path.name: path.read_text() for path in copy.iterdir()}
    assert found == {**expected, "output": "written by the job"}
    assert all(answer.hit for answer in client.get_many(unchanged))
    assert not get(client, files["changed"]).is_symlink()


@pytest.mark.parametrize("main_bytes", [1, LARGE_BYTES])
def test_a_directory_that_lost_outdated_files_is_completed_again(client, tmp_path, main_bytes):
    source = tmp_path / "set"
    sizes = {"main": main_bytes, "small": 1, "large": LARGE_BYTES, "gone": LARGE_BYTES}
    for name, size in sizes.items():
        write(source / name, "o" * (size + 1))
    os.link(source / "small", source / "twin")
    copy = get(client, source)
    assert [(copy / name).stat().st_nlink for name in ("large", "gone")] == [2, 2]
    write(copy / "output", "job").chmod(0o444)
    link_to("output", copy / "latest")
    for name, size in sizes.items():
        write(source / name, "n" * size)
    (source / "gone").unlink()
    expected = {path.name: path.read_text() for path in source.iterdir()}
    expected |= {"output": "job", "latest": "job"}

    get(client, source / "main")
    assert {path.name: path.read_text() for path in copy.iterdir()} == expected

    assert not client.get(source, strict=True, max_stale_s=3600).hit
    assert {path.name: path.read_text() for path in copy.iterdir()} == expected
    assert [path.name for path in copy.iterdir() if path.is_symlink()] == ["latest"]


def test_a_first_copy_leaves_no_outdated_copy_in_a_small_directory(client, tmp_path):
    part = get(client, write(tmp_path / "part", "old"))
    write(tmp_path / "part", "newer")

    get(client, write(tmp_path / "main", "main"))

    assert part.read_text() == "newer"


def test_an_unlinked_neighbour_is_not_transferred_again_if_it_was_current(client, tmp_path):
    copy = get(client, write(tmp_path / "part", "old"))

    list(ask(client.connections, Rm([bytes(copy)], inodes=[copy.stat().st_ino])))

    assert copy.readlink() == tmp_path / "part"
    assert client.get(tmp_path / "part").hit


def test_removal_by_inode_spares_a_version_that_arrived_meanwhile(client, tmp_path):
    copy = get(client, write(tmp_path / "part", "old"))
    outdated = copy.stat().st_ino
    get(client, write(tmp_path / "part", "newer"))

    list(ask(client.connections, Rm([bytes(copy)], inodes=[outdated])))

    assert copy.read_text() == "newer"
