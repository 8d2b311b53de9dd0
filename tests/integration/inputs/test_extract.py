"""``swarmcache get --extract`` with archives that the tests build."""

import bz2
import gzip
import io
import json
import lzma
import os
import signal
import socket
import stat
import subprocess
import sys
import tarfile
import zipfile
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

import swarmcache
from swarmcache.engine.client.files.source import open_source
from swarmcache.engine.client.local_socket import REPLY_MAX_BYTES, Connection
from swarmcache.engine.wire.local import OpenExtraction, decode_extraction_answer, encode_request
from swarmcache.inputs.archives.compression import zstd
from swarmcache.inputs.archives.variants import extraction_name
from swarmcache.store.room.space import UNCOUNTED_MAX_BYTES
from testbed.box import wait_until
from tests.support.local_daemons import LocalDaemons
from tests.support.scripted_daemon import HELLO

pytestmark = pytest.mark.slow

MIB = 1 << 20
ROOM_BYTES = 8 * MIB
MTIME_S = 1_600_000_000


@pytest.fixture(scope="module")
def local(tmp_path_factory):
    with LocalDaemons(tmp_path_factory.mktemp("extract")) as local:
        local.start_tracker()
        yield local


@pytest.fixture(scope="module")
def node(local):
    limit_bytes = UNCOUNTED_MAX_BYTES + ROOM_BYTES
    return local.start_daemon("a", f"[cache]\nmax_usage = {limit_bytes}\nmin_free = 0\nmin_age = 0")


@pytest.fixture
def client(node):
    with swarmcache.Client(node.socket) as client:
        yield client


def member(name, content=b"", kind=tarfile.REGTYPE, mode=0o644, target=""):
    info = tarfile.TarInfo(name)
    info.type, info.mode, info.linkname = kind, mode, target
    info.size, info.mtime = len(content), MTIME_S
    return info, io.BytesIO(content)


def link(name, target):
    return member(name, kind=tarfile.SYMTYPE, target=target)


def tar(*members):
    with tarfile.open(fileobj=(data := io.BytesIO()), mode="w") as archive:
        for each in members:
            archive.addfile(*each)
    return data.getvalue()


def zipped(*members):
    with zipfile.ZipFile(data := io.BytesIO(), "w", zipfile.ZIP_DEFLATED) as archive:
        for name, mode, content in members:
            info = zipfile.ZipInfo(name)
            info.external_attr = mode << 16
            archive.writestr(info, content, zipfile.ZIP_DEFLATED)
    return data.getvalue()


def saved(tmp_path, content):
    """A file whose name is unique, and does not tell the format."""
    path = tmp_path / f"archive-{os.urandom(4).hex()}"
    path.write_bytes(content)
    return path


def unpacked(node, archive):
    return list(node.cache_dir.glob(f"*/.swarmcache-private/{archive.name}-*"))


def in_two_frames(data):
    return zstd.compress(data[:700]) + zstd.compress(data[700:])


@pytest.mark.smoke
@pytest.mark.parametrize(
    "compress", [bytes, gzip.compress, bz2.compress, lzma.compress, in_two_frames]
)
def test_a_tar_file_is_unpacked_once(client, tmp_path, compress):
    content = tar(
        member("./", kind=tarfile.DIRTYPE),
        member("empty", kind=tarfile.DIRTYPE, mode=0o2000),
        member("./d/data", b"old"),
        member("d/data", b"new"),
        member("run", b"#!/bin/sh", mode=0o6755),
        member("hard", kind=tarfile.LNKTYPE, target="./d/data"),
        link("d/soft", "../run"),
    )
    archive = saved(tmp_path, compress(content))

    with ThreadPoolExecutor(3) as threads:
        answers = list(threads.map(client.extract, [archive] * 3))

    (top,) = {Path(each) for each in answers}
    assert sorted(each.hit for each in answers) == [False, True, True]
    assert {each.copy_path for each in answers} == {bytes(top)}
    assert sorted(os.listdir(top)) == ["d", "empty", "hard", "run"]
    assert (top / "d/data").read_bytes() == b"new"
    assert (top / "d/data").stat().st_mtime == MTIME_S
    assert (top / "hard").samefile(top / "d/data")
    assert os.readlink(top / "d/soft") == "../run"
    assert (top / "run").stat().st_mode & 0o7722 == 0o500


# The thread that unpacks signals itself. A signal to the process would stop that thread only once
# the main thread gets a CPU, which may be after the commit.
SUSPENDED = """
import os, signal, sys, swarmcache
mkdir = os.mkdir
def stop_once(*arguments, **options):
    os.mkdir = mkdir
    signal.raise_signal(signal.SIGSTOP)
    mkdir(*arguments, **options)
os.mkdir = stop_once
print(swarmcache.Client(sys.argv[1]).extract(sys.argv[2]))
"""


def test_a_suspended_client_holds_up_no_other_and_finishes_later(node, client, tmp_path):
    archive = saved(tmp_path, tar(member("d/data", b"suspended")))
    command = [sys.executable, "-B", "-c", SUSPENDED, node.socket, archive]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as job:
        try:
            os.waitid(os.P_PID, job.pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)
            second = client.extract(archive, timeout_s=60)
        finally:
            job.send_signal(signal.SIGCONT)
        first = job.stdout.read().strip()

    assert first != second
    assert {Path(top, "d/data").read_bytes() for top in (first, second)} == {b"suspended"}


def test_a_frozen_job_holds_up_no_other_and_its_waiting_tasks_get_no_directory(
    node, client, tmp_path
):
    """To the daemon, a frozen cgroup is a process that seems to run and says nothing."""
    archive = saved(tmp_path, tar(member("data", b"frozen")))
    with closing(open_source(bytes(archive))) as source:
        request = encode_request(OpenExtraction(extraction_name(source), 1))

    with ExitStack() as stack:
        for _ in range(3):
            task = stack.enter_context(closing(Connection(os.fsencode(node.socket))))
            task.send(request)
            task.receive_line(REPLY_MAX_BYTES)
        answer = client.extract(archive, timeout_s=60)

        assert Path(answer, "data").read_bytes() == b"frozen"
        assert len(unpacked(node, archive)) == 2


def test_the_path_of_an_archive_selects_its_extraction(node, client, tmp_path):
    archive = saved(tmp_path, tar(member("data", b"selected")))
    top = str(client.extract(archive))

    def listed():
        rows = json.loads(node.run("ls", "-d", "--json", archive).stdout)
        (row,) = [each for each in rows if each.get("unpacked")]
        return row["path"], row["copies"], bool(row["pinned_by"])

    assert node.run("pin", archive).returncode == 0
    assert listed() == (str(archive), [top], True)
    assert f"{archive} (unpacked, 2 files)".encode() in node.run("ls", "-d").stdout
    assert node.run("rm", archive).returncode == 1
    assert node.run("unpin", archive).returncode == 0
    assert listed() == (str(archive), [top], False)

    assert node.run("rm", "--force", archive).returncode == 0  # this session has got it
    assert unpacked(node, archive) == []

    client.extract(archive)
    node.run("forget", "--unused-for", "0", archive)
    assert unpacked(node, archive) != [], "this job has got it"
    node.run("forget", "--force", "--unused-for", "0", archive)
    assert unpacked(node, archive) == []


@pytest.mark.smoke
def test_a_zip_file_comes_from_a_peer_and_follows_changes(local, node, tmp_path):
    members = [("d/run", 0o100755, b"one"), ("l", stat.S_IFLNK, b"d/run"), ("e/", 0, b"")]
    archive = saved(tmp_path, zipped(*members))
    node.get(archive)
    with swarmcache.Client(local.start_daemon("b", "[cache]\nmin_free = 0").socket) as other:
        answer = other.extract(archive)
    assert answer.from_peers_bytes == archive.stat().st_size
    assert Path(answer, "l").read_bytes() == b"one"
    assert os.access(Path(answer, "d/run"), os.X_OK)
    assert Path(answer, "e").is_dir()

    first = node.run("get", "--extract", archive).stdout.strip()
    archive.write_bytes(zipped(("l", 0, b"two")))
    second = node.run("get", "--extract", archive).stdout.strip()

    assert [Path(os.fsdecode(each), "l").read_bytes() for each in (first, second)] == [
        b"one",
        b"two",
    ]


TWO_FILES = tar(member("a", b"a"), member("b", b"b" * 2000))
COMPRESSED = gzip.compress(TWO_FILES)
REFUSED = {
    "parent": (tar(member("a/../../x")), "leads outside"),
    "absolute": (tar(member("/nonexistent/x")), "leads outside"),
    "zip parent": (zipped(("../x", 0, b"")), "leads outside"),
    "through a link": (tar(link("l", ".."), member("l/x")), "not a directory"),
    "link for a directory": (tar(member("l/x"), link("l", "..")), "both a directory and"),
    "hard link": (tar(member("h", kind=tarfile.LNKTYPE, target="../x")), "leads outside"),
    "device": (tar(member("null", kind=tarfile.CHRTYPE)), "device"),
    "cut in a file": (TWO_FILES[:2000], "truncated"),
    "cut between files": (TWO_FILES[:1024], "truncated"),
    "bad header": (TWO_FILES[:1024] + b"x" + TWO_FILES[1025:], "corrupt"),
    "bad checksum": (COMPRESSED[:-8] + bytes(4) + COMPRESSED[-4:], "CRC"),
    "cut zip": (zipped(("a", 0, b"a"))[:-30], "truncated"),
    "text": (b"no archive", "neither a tar"),
    "empty": (b"", "neither a tar"),
}


@pytest.mark.smoke
@pytest.mark.parametrize("case", REFUSED)
def test_a_bad_archive_is_refused_and_leaves_nothing(node, client, tmp_path, case):
    content, reason = REFUSED[case]
    archive = saved(tmp_path, content)

    with pytest.raises(swarmcache.NotCached, match=reason):
        client.extract(archive)

    assert unpacked(node, archive) == []


@pytest.mark.smoke
@pytest.mark.parametrize("options", [(), ("--writable", "*")])
def test_links_may_lead_outside_and_are_never_followed(node, tmp_path, options):
    (outside := tmp_path / "outside").mkdir()
    (file := outside / "file").write_bytes(b"kept")
    file.chmod(0o400)
    outside.chmod(0o500)
    targets = {"file": str(file), "directory": str(outside), "up": "../..", "lost": f"{file}.new"}
    members = [link(*each) for each in targets.items()]
    members += [member("second", kind=tarfile.LNKTYPE, target="file")]
    members += [link("replaced", str(file)), member("replaced", b"new")]
    archive = saved(tmp_path, tar(*members))

    def times():  # a read changes the first; a write, a new mode or a hard link the second
        return [(each.stat().st_atime_ns, each.stat().st_ctime_ns) for each in (outside, file)]

    before = times()
    done = node.run("get", "--extract", *options, archive)

    assert done.returncode == 0, done.stderr
    (top,) = unpacked(node, archive)
    links = {each.name: os.readlink(each) for each in top.iterdir() if each.is_symlink()}
    assert links == targets | {"second": str(file)}
    assert (top / "replaced").read_bytes() == b"new"
    assert [node.run(command, archive).returncode for command in ("verify", "rm")] == [0, 0]
    assert not top.exists() and times() == before


def zeros(tmp_path, size_bytes):
    files = [member(f"d/{number}", bytes(MIB)) for number in range(size_bytes // MIB)]
    return saved(tmp_path, gzip.compress(tar(*files), 1))


def test_an_archive_beyond_the_room_or_the_limit_is_refused(node, tmp_path):
    archive = zeros(tmp_path, ROOM_BYTES + MIB)

    no_room = node.run("get", "--extract", archive)
    limited = node.run("get", "--extract", "--extract-limit=2MiB", archive)

    assert [(each.returncode, each.stdout) for each in (no_room, limited)] == [(1, b"")] * 2
    assert b"or more, but cache.max_usage leaves" in no_room.stderr
    assert len(no_room.stderr.replace(os.fsencode(archive), b"")) < 200
    assert b"more than 2.0 MiB: raise the limit with --extract-limit" in limited.stderr
    assert unpacked(node, archive) == []


def test_an_unpacked_archive_is_evicted_whole_but_not_while_in_use(client, tmp_path):
    first, second = zeros(tmp_path, 5 * MIB), zeros(tmp_path, 5 * MIB)
    top = Path(client.extract(first))

    with open(top / "d/0", "rb"), pytest.raises(swarmcache.NotCached, match="in use"):
        client.extract(second)
    assert len(os.listdir(top / "d")) == 5

    client.extract(second)
    assert not top.exists()


def test_an_archive_is_accepted_if_only_its_content_fits(local, tmp_path):
    limit_bytes = UNCOUNTED_MAX_BYTES + ROOM_BYTES
    node = local.start_daemon("tight", f"[cache]\nmax_usage = {limit_bytes}\nmin_free = 0")
    contents = [os.urandom(MIB // 3) * 3 if n % 2 else bytes(MIB) for n in range(6)]
    files = [member(str(number), content) for number, content in enumerate(contents)]
    archive = saved(tmp_path, gzip.compress(tar(*files), 1))

    with swarmcache.Client(node.socket) as client:
        answer = client.extract(archive)

    assert [Path(answer, str(number)).read_bytes() for number in range(6)] == contents
    assert "from the original path" in answer.reason


@pytest.mark.smoke
def test_directories_and_links_keep_the_times_of_the_archive(client, tmp_path):
    directories = [member(name, kind=tarfile.DIRTYPE) for name in (".", "d")]
    top = Path(client.extract(saved(tmp_path, tar(*directories, member("d/f"), link("d/l", "f")))))

    assert [(top / name).lstat().st_mtime for name in (".", "d", "d/l")] == [MTIME_S] * 3


def overwrite_keeping_the_status(top):
    (top / "d/a").chmod(0o644)
    (top / "d/a").write_bytes(b"x")
    (top / "d/a").chmod(0o444)
    os.utime(top / "d/a", (MTIME_S, MTIME_S))


def swap_directories(top):
    for old, new in (("d", "x"), ("e", "d"), ("x", "e")):
        (top / old).rename(top / new)


EDITS = {
    "remove": lambda top: (top / "d/a").unlink(),
    "replace": lambda top: (top / "added").replace(top / "d/a"),
    "overwrite": overwrite_keeping_the_status,
    "swap": swap_directories,
}


@pytest.mark.parametrize("edit", EDITS)
def test_after_an_edit_the_next_job_gets_a_new_directory(node, client, tmp_path, edit):
    archive = saved(tmp_path, tar(member("d/a", b"d"), member("e/a", b"e"), member("keep", b"k")))
    old = Path(client.extract(archive))
    (old / "added").touch()
    assert client.extract(archive).hit
    node.wait_until_idle()

    with open(old / "keep", "rb"):
        EDITS[edit](old)
        new = Path(client.extract(archive))

        assert (new / "d/a").read_bytes() == b"d"
        assert new.name[:-32] == old.name[:-32] and new != old
        assert (old / "keep").read_bytes() == b"k"
    assert Path(client.extract(archive)) == new


def test_the_tree_of_an_earlier_unpacker_stays_but_is_not_answered(client, tmp_path, monkeypatch):
    archive = saved(tmp_path, tar(member("data", b"kept")))
    with monkeypatch.context() as earlier:
        earlier.setattr("swarmcache.inputs.archives.variants.UNPACKER_REVISION", 0)
        old = client.extract(archive)

    new = client.extract(archive)

    assert (new.hit, Path(new) == Path(old)) == (False, False)
    assert Path(old, "data").read_bytes() == b"kept"


def test_the_timeout_ends_an_unpacking_that_writes_nothing(node, client, tmp_path):
    """It has 1 TiB of zeros after its end."""
    archive = saved(tmp_path, bz2.compress(TWO_FILES) + bz2.compress(bytes(32 * MIB)) * 32_768)

    with pytest.raises(swarmcache.NotCached, match="in time"):
        client.extract(archive, timeout_s=0.5, limit_bytes=1 << 50)

    wait_until(lambda: not unpacked(node, archive), 60, "the directory is removed")


def test_verify_notices_an_edit(node, client, tmp_path):
    top = Path(client.extract(saved(tmp_path, tar(member("d/a", b"d")))))
    assert node.run("verify", top).returncode == 0

    overwrite_keeping_the_status(top)
    done = node.run("verify", top)

    assert (done.returncode, b"was changed" in done.stdout + done.stderr) == (1, True)


def test_the_directory_of_a_client_that_dies_is_removed(node):
    with socket.socket(socket.AF_UNIX) as sock, sock.makefile("rb") as replies:
        sock.connect(str(node.socket))
        sock.sendall(HELLO)
        sock.sendall(encode_request(OpenExtraction(b"unfinished", 1)))
        directory = Path(os.fsdecode(decode_extraction_answer(replies.readline()).path))
        (directory / "file").touch()

    wait_until(lambda: not directory.exists(), 30, "the directory is removed")
