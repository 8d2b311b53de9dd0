"""The cache directory under attack from local users, with real uids and a daemon run by root."""

from __future__ import annotations

import json
import os
import signal
import stat
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from swarmcache.engine.client.files.messages import get_line
from swarmcache.engine.client.local_socket import REPLY_MAX_BYTES, Connection, parse_answer, path_of
from swarmcache.engine.layout.user_tree import User, acl_for
from swarmcache.errors import CacheDirUnusable, DirectoryUnusable
from swarmcache.system.files.attributes import ACL_NAME
from testbed.box import wait_until
from testbed.fork_server import Forked
from tests.support.disk_helpers import ME, a_file, needs_root, open_cache, publish, run_as
from tests.support.hanging_disks import served_directory
from tests.support.local_daemons import (
    COMMAND,
    NO_SWARMS,
    PACKAGE_PARENT,
    EndedEarly,
    LocalDaemons,
    LocalNode,
)
from tests.support.scripted_daemon import HELLO

ANN, BEN, EVE = 6001, 6002, 6003

# Attacks on a returned path. Each must fail and print nothing. They are in Python, because the
# shell's tools check permissions first and never make the call.
ATTACKS = {
    "write": "open(path, 'r+b')",
    "truncate": "os.truncate(path, 0)",
    "chmod": "os.chmod(path, 0o666)",
    "chown": "os.chown(path, os.getuid(), -1)",
    "times": "os.utime(path, (0, 0))",
    "attribute": "os.setxattr(path, 'user.x', b'x')",
    "open the top directory": "os.chmod(path.partition('/6001/')[0] + '/6001', 0o777)",
}

# A rootless container: a user namespace that maps one uid. The first argument is the default socket
# of root's daemon, the second the socket of a running daemon.
IN_A_CONTAINER = f"""
import ctypes, json, os, sys
sys.path.insert(0, {str(PACKAGE_PARENT)!r})
from swarmcache import Client
from swarmcache.system import socket_owners
import swarmcache.engine.client.files.siblings  # now: the user may be unable to read this Python
socket_owners.SYSTEM_SOCKET, socket, file = sys.argv[1:]
os.setgroups([])
assert ctypes.CDLL(None).unshare(0x10000000) == 0  # CLONE_NEWUSER
print("unshared", flush=True)
sys.stdin.readline()
os.setgid({ANN})
os.setuid({ANN})
answer = Client(socket).get(file)
print(answer.cached, answer.reason)
"""


def attack(uid: int, path: bytes | Path, doing: str) -> bool:
    """Whether the attack succeeds."""
    # The user may be unable to read this Python, so the program changes its uid after starting.
    program = (
        "import array, base64, json, os, socket, sys\n"
        "os.setgroups([]); os.setgid({0}); os.setuid({0})\npath = sys.argv[1]\n"
    )
    command = [sys.executable, "-c", program.format(uid) + doing, os.fsdecode(path)]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0 or "Error: [Errno" in done.stderr, done.stderr
    return done.returncode == 0


@pytest.fixture
def node(root: Path) -> Iterator[LocalNode]:
    root.mkdir()
    root.chmod(0o755)
    with LocalDaemons(root) as local:
        local.start_tracker()
        yield local.start_daemon()


@needs_root
def test_servers_without_a_secret_file_admit_only_their_user(root: Path) -> None:
    """A peer can fetch and remove any copy."""
    home = root.parent / "ann"
    home.mkdir()
    os.chown(home, ANN, ANN)
    with LocalDaemons(root.parent) as local:
        tracker = local.start_tracker()
        own = local.start_daemon("own")
        arguments = ["--tracker", tracker.address, "--listen", "127.0.0.1:0"]
        arguments += ["--cache-dir", home / "cache", "--socket", home / "daemon.sock"]
        with open(home / "log", "w") as log:
            other = Forked([*COMMAND, "daemon", *arguments], user=ANN, stderr=log, env={})
        try:
            wait_until(lambda: "cluster's secret" in (home / "log").read_text(), 30, "a refusal")
        finally:
            other.kill()
            other.wait()

        assert len(own.status()["cluster"]["nodes"]) == 1


@pytest.mark.slow
@needs_root
def test_a_tight_umask_of_root_keeps_no_user_out(root: Path) -> None:
    root.mkdir()
    (root / "source").write_bytes(b"for all users")
    former = os.umask(0o077)
    try:
        with LocalDaemons(root) as local:
            local.start_tracker()
            node = local.start_daemon(cache_dir=root / "above" / "cache")
            [copy] = node.get(root / "source", uid=ANN)
            assert attack(ANN, copy, "open(path)")
    finally:
        os.umask(former)


@pytest.mark.slow
@needs_root
def test_the_socket_is_not_created_where_another_user_could_replace_it(root: Path) -> None:
    """Root makes the socket world-writable by name, which could point to another file by then."""
    (root / "run-a").mkdir(parents=True)
    os.chown(root / "run-a", EVE, EVE)
    with LocalDaemons(root) as local, pytest.raises(EndedEarly, match=r"uid 6003.*daemon\.socket"):
        local.start_daemon()


@pytest.fixture
def file(root: Path, node: LocalNode) -> Path:
    """A source that Ann's and Ben's group may read, and others not."""
    source = root / "sources" / "of the group" / "secret"
    source.parent.mkdir(parents=True)
    source.write_bytes(b"what only the group may read" * 1000)
    for uid in (ANN, BEN):
        link = root / "sources" / str(uid)
        link.mkdir(mode=0o700)
        os.chown(link, uid, uid)
    source.chmod(0o640)
    return source


def allow(source: Path, uid: int) -> None:
    """Give one user access at a time, since the test's users share no group."""
    os.setxattr(source, ACL_NAME, acl_for(uid))


@pytest.mark.slow
@needs_root
def test_a_container_trusts_only_the_daemon_on_the_system_socket(
    node: LocalNode, file: Path
) -> None:
    allow(file, ANN)
    for default, said in ((node.socket, "True "), ("/run/other.sock", "False no daemon answers")):
        words = [sys.executable, "-c", IN_A_CONTAINER, default, node.socket, file]
        with subprocess.Popen(
            words, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
        ) as child:
            assert child.stdin is not None and child.stdout is not None
            assert child.stdout.readline() == "unshared\n"
            for name in ("uid_map", "gid_map"):
                Path(f"/proc/{child.pid}/{name}").write_text(f"{ANN} {ANN} 1")
            answer, _ = child.communicate("\n")
        assert answer.startswith(said)


@pytest.mark.slow
@needs_root
def test_two_users_share_one_inode_through_their_own_directories_only(
    node: LocalNode, file: Path
) -> None:
    file.chmod(0o644)
    [of_ann] = node.get(file, uid=ANN)
    [of_ben] = node.get(file, uid=BEN)

    objects = [p for p in (node.cache_dir / ".swarmcache/objects").rglob("*") if p.is_file()]
    [copy] = [path for path in objects if path.suffix != ".manifest"]
    inodes = {os.stat(path).st_ino for path in (of_ann, of_ben, copy)}
    assert (len(inodes), os.stat(copy).st_nlink) == (1, 3)
    assert of_ann == os.fsencode(node.cache_dir) + b"/6001" + os.fsencode(file)
    assert of_ben == os.fsencode(node.cache_dir) + b"/6002" + os.fsencode(file)
    for uid, own, other in ((ANN, of_ann, of_ben), (BEN, of_ben, of_ann)):
        assert run_as(uid, "cat", Path(os.fsdecode(own))).stdout == file.read_bytes()
        way = Path(os.fsdecode(other))
        while way != node.cache_dir:
            assert run_as(uid, "cat", way).returncode != 0
            assert run_as(uid, "ls", way).returncode != 0
            way = way.parent
    for uid in (ANN, BEN, EVE):
        assert run_as(uid, "ls", node.cache_dir).returncode != 0, "who else is there"
        assert run_as(uid, "ls", node.cache_dir / ".swarmcache").returncode != 0
        assert run_as(uid, "cat", copy).returncode != 0
        assert run_as(uid, "ls", Path(f"/proc/{node.process.pid}/fd")).returncode != 0


@pytest.mark.slow
@needs_root
def test_an_empty_directory_can_gain_files_later(node: LocalNode, root: Path) -> None:
    tree = root / "tree"
    (tree / "logs" / "old").mkdir(parents=True)
    copy = node.cache_dir / str(ANN) / str(tree).lstrip("/")
    for name in ("file", "logs/1", "logs/old/2"):
        (tree / name).write_text(name)
        assert node.get(tree, uid=ANN) == [bytes(copy)]
        assert run_as(ANN, "cat", copy / name).stdout == os.fsencode(name)
    assert (copy / "logs/1").stat().st_uid == 0
    for uid in (BEN, EVE):
        assert run_as(uid, "ls", copy / "logs").returncode != 0

    (tree / "later").mkdir()
    node.get(tree, uid=ANN)
    (tree / "later").rmdir()
    (tree / "later").write_text("a file by now")
    node.get(tree, uid=ANN)
    assert run_as(ANN, "cat", copy / "later").stdout == b"a file by now"


@pytest.mark.slow
@needs_root
def test_a_user_who_cannot_read_the_source_cannot_read_the_copy(
    node: LocalNode, file: Path
) -> None:
    allow(file, ANN)
    node.get(file, uid=ANN)
    for uid in (EVE, BEN):
        done = node.run("get", file, uid=uid)
        assert (done.returncode, done.stdout) == (1, b"")
        assert not (node.cache_dir / str(uid)).exists()
    allow(file, EVE)  # and now Ann may no longer read it
    done = node.run("get", file, uid=ANN)
    assert (done.returncode, done.stdout) == (1, b"")


@pytest.mark.slow
@needs_root
def test_a_lookalike_file_does_not_yield_another_users_copy(node: LocalNode, root: Path) -> None:
    """A user who can write to a directory can replace another's file, with the same size and
    mtime."""
    shared = root / "shared"
    shared.mkdir()
    shared.chmod(0o777)
    private, public, away = shared / "private", shared / "public", shared / "away"
    private.write_bytes(b"only for root")
    private.chmod(0o600)
    public.write_bytes(b"the real one")
    node.get(private)

    def put_in_place(target: Path, data: bytes) -> bytes:
        """What Eve gets for a file of her own with the target's name, size and mtime."""
        forge = (
            "os.rename(path, {0!r}); there = os.stat({0!r})\n"
            "open(path, 'wb').write({1!r})\n"
            "os.utime(path, ns=(there.st_atime_ns, there.st_mtime_ns))\n"
        )
        assert attack(EVE, target, forge.format(str(away), data))
        [copy] = node.get(target, uid=EVE)
        away.replace(target)
        return Path(os.fsdecode(copy)).read_bytes()

    assert put_in_place(private, b"anything else") == b"anything else"
    assert put_in_place(public, b"a forged one") == b"a forged one"
    [copy] = node.get(public)
    assert Path(os.fsdecode(copy)).read_bytes() == b"the real one"


@pytest.mark.slow
@needs_root
def test_nothing_that_a_user_does_to_a_shared_copy_changes_it(node: LocalNode, file: Path) -> None:
    file.chmod(0o666)
    [path] = node.get(file, uid=ANN)
    before = os.stat(path)

    assert {name: attack(ANN, path, doing) for name, doing in ATTACKS.items()} == dict.fromkeys(
        ATTACKS, False
    )

    after = os.stat(path)
    assert [after[i] for i in (stat.ST_MODE, stat.ST_INO, stat.ST_SIZE, stat.ST_MTIME)] == [
        before[i] for i in (stat.ST_MODE, stat.ST_INO, stat.ST_SIZE, stat.ST_MTIME)
    ]
    assert node.get(file, uid=ANN) == [path]


@pytest.mark.slow
@needs_root
def test_what_users_put_beside_the_copies_survives_and_is_never_followed(
    node: LocalNode, file: Path, root: Path
) -> None:
    victim = root / "victim"
    victim.mkdir()
    (victim / "precious").write_text("keep me")
    allow(file, ANN)
    [path] = node.get(file, uid=ANN)
    place = Path(os.fsdecode(path)).parent
    for doing in (
        "open(path + '/notes', 'w').write('mine')",
        f"os.symlink({str(victim)!r}, path + '/link')",
        "os.mkdir(path + '/own'); open(path + '/own/file', 'w').close()",
        "os.mkfifo(path + '/fifo')",
    ):
        assert attack(ANN, place, doing), doing

    assert node.run("verify", file).returncode == 0
    assert node.run("doctor", "--config=/dev/null").returncode == 0
    assert node.run("rm", file).returncode == 0

    assert sorted(os.listdir(place)) == ["fifo", "link", "notes", "own"]
    assert os.listdir(victim) == ["precious"]
    assert node.get(file, uid=ANN) == [path]
    assert run_as(ANN, "rm", "-r", place / "own", place / "link", place / "notes").returncode == 0


def ask(node: LocalNode, uid: int, file: Path, flags: int = 0) -> Connection:
    """Send a user's ``get``, and return once the daemon has started the download."""
    fd = os.open(file, os.O_RDONLY | flags)
    os.seteuid(uid)
    try:
        connection = Connection(os.fsencode(node.socket))
    finally:
        os.seteuid(0)
    connection.send(get_line(os.fsencode(file), None), fd)
    os.close(fd)
    assert parse_answer(connection.receive_line(REPLY_MAX_BYTES))["answer"] == "progress"
    return connection


FAILING_DIRECT_READS = """
import errno, fcntl, os, sys
from swarmcache.cli import main
from swarmcache.engine.daemon.sources import reader as source_reader

def pread(fd, *arguments, real=source_reader._pread):
    if fcntl.fcntl(fd, fcntl.F_GETFL) & os.O_DIRECT:
        raise OSError(errno.EIO, os.strerror(errno.EIO))
    return real(fd, *arguments)

source_reader._pread = pread
sys.exit(main())
"""


@pytest.mark.slow
@needs_root
def test_a_descriptor_that_cannot_be_read_does_not_keep_the_file_from_others(root: Path) -> None:
    """The daemon is patched so that reads through a descriptor with O_DIRECT fail."""
    root.mkdir()
    root.chmod(0o755)
    file = root / "file"
    file.write_bytes(os.urandom(3_000_001))
    with LocalDaemons(root) as local:
        tracker = local.start_tracker()
        node = local.start_daemon(command=[sys.executable, "-c", FAILING_DIRECT_READS])
        tracker.process.send_signal(signal.SIGSTOP)  # no read starts until both have asked
        # The daemon tries the latest descriptor first.
        users = {ANN: ask(node, ANN, file), EVE: ask(node, EVE, file, os.O_DIRECT)}
        tracker.process.send_signal(signal.SIGCONT)

        for uid, connection in users.items():
            answer = {"answer": "progress"}
            while answer["answer"] == "progress":
                answer = parse_answer(connection.receive_line(REPLY_MAX_BYTES))
            connection.close()
            assert answer["answer"] == "cached", answer
            assert os.fsencode(f"/{uid}/") in path_of(answer["path"])
        assert f"for uid {EVE}: cannot read the source" in node.said()


@pytest.mark.box
@pytest.mark.slow
def test_a_user_with_hung_readers_cannot_block_a_file_by_asking_first(root: Path) -> None:
    """Otherwise the file's chunks stay leased to the node, and no other node can read them."""
    (root / "shared").mkdir(parents=True)
    root.chmod(0o755)
    wanted = root / "shared" / "wanted"
    wanted.write_bytes(b"what others want as well")
    hanging = [root / "one", root / "another"]
    with LocalDaemons(root) as local, ExitStack() as stack:
        servers = []
        for served in hanging:
            (served / "export").mkdir(parents=True)
            (served / "mount").mkdir()
            for number in range(8):
                (served / "export" / str(number)).write_bytes(b"never read")
            serving = served_directory(served / "export", served / "mount")
            servers.append(stack.enter_context(serving))
        tracker = local.start_tracker()
        node = local.start_daemon()
        tracker.process.send_signal(signal.SIGSTOP)  # no read starts until all are requested
        files = [served / "mount" / str(number) for served in hanging for number in range(8)]
        for file in (*files, wanted):
            stack.callback(ask(node, EVE, file).close)
        for server in servers:
            server.send_signal(signal.SIGSTOP)
        tracker.process.send_signal(signal.SIGCONT)

        node.get(wanted, uid=ANN)


# --- locations and lists of files -----------------------------------------------------------------

# Sends requests with file descriptors that are not open for reading, and for a path outside the
# user's own directory.
ASK_RAW = """
def ask(request, *fds):
    daemon = socket.socket(socket.AF_UNIX)
    daemon.connect({socket!r})
    daemon.sendall({hello!r})
    rights = [(socket.SOL_SOCKET, socket.SCM_RIGHTS, array.array("i", fds))] if fds else []
    daemon.sendmsg([json.dumps(request).encode() + b"\\n"], rights)
    return json.loads(daemon.makefile("rb").readline())
fd = os.open(path, os.O_PATH)
encoded = base64.b64encode(path.encode()).decode()
answer = ask({{"op": "locations", "count": 1}}, fd)
assert answer["locations"] == [] and answer["path"] == "" and answer["reason"], answer
answer = ask({{"op": "copy_path", "path": encoded}}, fd)
assert answer["answer"] == "failed", answer
answer = ask({{"op": "room", "count": 1}}, fd)
assert answer["needed_bytes"] == 0, answer
for name in (b"/../6001/x", b"/a/./b", b"/a//b", b"a", b"/a\\0b", b"/"):
    encoded = base64.b64encode(name).decode()
    answer = ask({{"op": "copy_path", "path": encoded, "opened": False}})
    assert answer["answer"] == "failed", answer
"""


@pytest.mark.slow
@needs_root
def test_a_user_who_cannot_read_the_source_cannot_locate_it(node: LocalNode, file: Path) -> None:
    os.chown(file, -1, EVE)
    file.chmod(0o604)  # for all but Eve's group
    node.get(file, uid=ANN)
    for command in ("locate", "hosts", "path"):
        done = node.run(command, file, uid=EVE)
        assert (done.returncode, done.stdout) == (1, b""), command
        assert b"Permission denied" in done.stderr
    assert attack(EVE, file, ASK_RAW.format(hello=HELLO, socket=str(node.socket)))
    assert not (node.cache_dir / str(EVE)).exists(), "asking makes nothing"

    done = node.run("locate", "--json", file, uid=BEN)
    [located] = json.loads(done.stdout)
    [replica] = located["replicas"]
    assert replica["path"] == f"{node.cache_dir}/{BEN}{file}" and not replica["linked"]
    assert str(ANN) not in done.stdout.decode()
    [copy] = node.get(file, uid=BEN)
    assert copy == os.fsencode(replica["path"])


@pytest.mark.slow
@needs_root
def test_a_list_of_copies_is_private_to_its_user(node: LocalNode, file: Path) -> None:
    allow(file, ANN)
    bundle = file.with_name("x.bundle")
    bundle.write_text("secret\n")
    [result] = (Path(os.fsdecode(path)) for path in node.get(bundle, uid=ANN))

    assert result.parent.parent == node.cache_dir / str(ANN)
    assert run_as(ANN, "cat", result).stdout == os.fsencode(f"{node.cache_dir}/{ANN}{file}\n")
    assert os.stat(result).st_uid == ANN and os.stat(result.parent).st_mode & 0o777 == 0o700
    assert run_as(EVE, "cat", result).returncode != 0
    assert b"users put there" not in node.run("doctor", "--config=/dev/null").stdout
    assert attack(ANN, result.parent, "os.rename(path, path + '2'); os.symlink('/etc', path)")
    assert node.run("get", bundle, uid=ANN).stdout == os.fsencode(bundle) + b"\n"
    assert node.run("verify").returncode == 0


# --- symbolic links at every level ----------------------------------------------------------------

PATH = b"/nfs/corpus/deep/train.hdf"
LEVELS = ["me", "me/nfs", "me/nfs/corpus", "me/nfs/corpus/deep", "me/nfs/corpus/deep/train.hdf"]


@pytest.mark.parametrize("level", LEVELS)
@pytest.mark.parametrize("cached", [False, True])
def test_a_planted_link_is_never_followed_and_is_replaced_below_the_users_directory(
    root: Path, level: str, cached: bool
) -> None:
    version, data = a_file(9000, PATH)
    cache = open_cache(root)
    if cached:
        publish(cache, version, data, User(ME.uid, "other"))
    elsewhere = root.parent / "elsewhere"
    elsewhere.mkdir()
    (root / level).parent.mkdir(parents=True, exist_ok=True)
    for below in (root / "me").rglob("*"):
        below.chmod(0o1700)
    (root / level).symlink_to(elsewhere)

    if not cached:
        assert bool(publish(cache, version, data)) == (level != "me")
    if level == "me":
        with pytest.raises(
            CacheDirUnusable, match=r"me is not a (cached file|directory): move it away"
        ):
            cache.lookups.lookup(version, ME)
    else:
        assert cache.lookups.lookup(version, ME) == f"{root}/me{os.fsdecode(PATH)}"
    assert (root / level).is_symlink() == (level == "me")
    cache.store.drop_if_there(version.version_id)
    assert os.listdir(elsewhere) == []
    cache.close()


@pytest.mark.parametrize("level", LEVELS[:-1])
def test_removing_a_copy_does_not_follow_a_link_that_replaced_a_directory(
    root: Path, level: str
) -> None:
    version, data = a_file(9000, PATH)
    cache = open_cache(root)
    publish(cache, version, data)
    moved = root.parent / "moved"
    (root / level).rename(moved)
    (root / level).symlink_to(moved)
    before = sorted(moved.rglob("*"))

    cache.store.drop_if_there(version.version_id)

    assert sorted(moved.rglob("*")) == before
    assert cache.lookups.lookup(version, ME) is None
    cache.close()


@pytest.mark.parametrize(
    "name", [".swarmcache", ".swarmcache/objects", ".swarmcache/partial", ".swarmcache/lock"]
)
def test_a_link_in_place_of_the_daemons_own_files_is_refused(root: Path, name: str) -> None:
    open_cache(root).close()
    elsewhere = root.parent / "elsewhere"
    (root / name).rename(elsewhere)
    (root / name).symlink_to(elsewhere)
    with pytest.raises(CacheDirUnusable, match="remove it"):
        open_cache(root)


@needs_root
@pytest.mark.parametrize("planted", ["link", "directory"])
def test_a_cache_path_that_another_user_could_redirect_is_refused(root: Path, planted: str) -> None:
    # like /var/tmp: all users can create entries, only owners remove them
    root.parent.chmod(0o1777)
    if planted == "link":
        (root.parent / "target").mkdir()
        os.symlink(root.parent / "target", root.parent / "way")
        os.lchown(root.parent / "way", EVE, EVE)
    else:
        (root.parent / "way").mkdir()
        os.chown(root.parent / "way", EVE, EVE)
    with pytest.raises(DirectoryUnusable, match=r"uid 6003.*name another directory in cache\.dir"):
        open_cache(root.parent / "way" / "cache")


MOUNTS = """
import ctypes, os, signal, sys
from pathlib import Path
import pytest
from swarmcache.store.cache_directory.cache_listing import Removal
from swarmcache.errors import CacheDirUnusable
from swarmcache.engine.layout.user_tree import User
from tests.support.disk_helpers import ME, a_file, object_of, open_cache, publish

libc = ctypes.CDLL(None, use_errno=True)
root = Path(sys.argv[1])

def mount_hanging(place):
    fuse = os.open("/dev/fuse", os.O_RDWR)
    mode = os.stat(place).st_mode & 0o170000
    options = b"fd=%d,rootmode=%o,user_id=0,group_id=0,allow_other" % (fuse, mode)
    assert libc.mount(b"theirs", os.fsencode(place), b"fuse", 6, options) == 0, ctypes.get_errno()
    signal.alarm(10)  # a call to this file system would block forever
"""

MOUNTED_BELOW = """
cache = open_cache(root)
beside, below = a_file(1000, b"/nfs/beside"), a_file(1000, b"/nfs/theirs/file")
place = Path(publish(cache, *beside)[ME.uid]).parent / "theirs"
place.mkdir(mode=0o1700)
mount_hanging(place)
other = User(6001, "ann")
assert list(publish(cache, *below, ME, other)) == [other.uid]
with pytest.raises(CacheDirUnusable, match="unmount it"):
    cache.lookups.lookup(below[0], ME)
assert cache.lookups.lookup_many([below[0]], ME) == [None]
assert cache.listing.remove(below[0].version_id) is Removal.GONE
"""


MOUNTED_IN_PLACE = """
cache = open_cache(root)
version, data = a_file(1000, b"/nfs/theirs/file")
other = User(6001, "ann")
[copy] = publish(cache, version, data, other).values()
place = root / "me/nfs/theirs/file"
place.mkdir(mode=0o1700, parents=True)
for above in list(place.parents)[:3]:
    above.chmod(0o1700)
mount_hanging(place)
with pytest.raises(CacheDirUnusable, match="unmount it"):
    cache.lookups.lookup(version, ME)
with pytest.raises(CacheDirUnusable, match="unmount it"):
    cache.editor.make_directories(version.path + b"/below/it", ME)
assert cache.lookups.lookup(version, other) == copy
assert cache.listing.remove(version.version_id) is Removal.GONE
"""


# Orphans: the links of unknown users to a copy whose index row and manifest are lost.
MOUNTED_BESIDE_ORPHANS = """
cache = open_cache(root)
version, data = a_file(1000, b"/nfs/orphan")
link = Path(publish(cache, version, data)[ME.uid])
cache.close()
(root / ".swarmcache/index.sqlite").unlink()
orphan = object_of(root, version)
orphan.with_name(orphan.name + ".manifest").unlink()
hanging, bound, elsewhere = link.parent / "hanging", link.parent / "bound", root.parent / "kept"
for directory in (hanging, bound, elsewhere):
    directory.mkdir()
os.link(orphan, elsewhere / "kept")
assert libc.mount(os.fsencode(elsewhere), os.fsencode(bound), None, 4096, None) == 0
deep = os.open(link.parent, os.O_RDONLY)
for _ in range(1100):
    os.mkdir("deep", dir_fd=deep)
    above, deep = deep, os.open("deep", os.O_RDONLY, dir_fd=deep)
    os.close(above)
mount_hanging(hanging)

cache = open_cache(root)
list(cache.list_objects())
assert not link.exists() and not orphan.exists()
assert os.listdir(elsewhere) == ["kept"], "that was not the daemon's"
"""

MOUNTED_WHERE_ROOT_LOOKS = """
from swarmcache.tools.doctor import clean as left_over
from swarmcache.tools.doctor.checks import examine
from swarmcache.writeback.temp_files import new_name

cache = open_cache(root)
copy = Path(publish(cache, *a_file(1000, b"/nfs/theirs/file"))[ME.uid])
cache.close()
directory, file, temporary = (copy.with_name(name) for name in ("directory", "x", new_name()))
directory.mkdir()
for each in (file, temporary):
    each.touch()
for each in (directory, file, temporary):
    mount_hanging(each)
settings = root.parent / "settings"
settings.write_text(f"[cache]\\ndir = '{root}'\\n[daemon]\\nsocket = '{root}/none'\\n")
left_over.clean([root])
print(examine(None, settings).as_dict(), file=sys.stderr)
"""


@pytest.mark.slow
@needs_root
@pytest.mark.parametrize(
    ("script", "said"),
    [
        (MOUNTED_BELOW, "something is mounted on"),
        (MOUNTED_IN_PLACE, ""),
        (MOUNTED_BESIDE_ORPHANS, "rebuilding it from"),
        (MOUNTED_WHERE_ROOT_LOOKS, "the cache takes"),
    ],
)
def test_a_users_hung_file_system_blocks_no_request(root: Path, script: str, said: str) -> None:
    done = subprocess.run(
        ["unshare", "--mount", sys.executable, "-c", NO_SWARMS + MOUNTS + script, str(root)],
        capture_output=True,
        text=True,
        check=False,
        cwd=Path(__file__).parents[2],
    )
    subprocess.run(["rm", "-rf", root], check=True)  # too deep for shutil
    assert done.returncode == 0, done.stderr
    assert said in done.stderr
