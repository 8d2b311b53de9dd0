"""Copies have the modes and groups of their originals, and no user can change another's."""

import json
import os
import stat
import subprocess
import sys
import tempfile
from pathlib import Path
from types import SimpleNamespace

import pytest

import swarmcache
from swarmcache.engine.layout.user_tree import acl_for
from swarmcache.engine.wire.snapshot import PACKED_FILE_MAX_BYTES, Entry, Kind, encode_snapshot
from swarmcache.system.files.attributes import ACL_NAME, read_acl
from tests.support.directories.site_copies import CLIENT, LIES
from tests.support.local_daemons import LocalDaemons
from tests.support.trees import put
from tests.support.users import ANN, BEN

LARGE = PACKED_FILE_MAX_BYTES + 1
TEAM = 54400
both_sizes = pytest.mark.parametrize("size", [100, LARGE])
as_root = pytest.mark.as_root


@pytest.fixture(scope="module")
def cluster():
    with tempfile.TemporaryDirectory(dir="/var/tmp") as name, LocalDaemons(Path(name)) as daemons:
        Path(name).chmod(0o755)
        daemons.start_tracker()
        node = daemons.start_daemon("a", f'[file_servers.nfs]\npaths = ["{name}/sources"]\n')
        yield SimpleNamespace(sources=Path(name) / "sources", node=node)


@pytest.fixture
def top(cluster):
    cluster.sources.mkdir(exist_ok=True)
    directory = Path(tempfile.mkdtemp(dir=cluster.sources))
    directory.chmod(0o755)
    return directory


def identity(uid, groups):
    return {} if uid is None else {"user": uid, "group": uid, "extra_groups": list(groups)}


def get(cluster, path, uid=None, groups=(), client=CLIENT, stdin=b""):
    """The copy, and the bytes that were transferred for it."""
    command = [sys.executable, "-c", client, cluster.node.socket, path]
    done = subprocess.run(
        command, input=stdin, capture_output=True, cwd="/", check=False, **identity(uid, groups)
    )
    assert done.returncode == 0, done.stderr
    copy, moved_bytes = json.loads(done.stdout)
    return Path(copy), moved_bytes


def can(uid, groups, script, path):
    command = ["sh", "-c", script, path]
    return not subprocess.run(
        command, capture_output=True, cwd="/", check=False, **identity(uid, groups)
    ).returncode


def original(path, size, mode, owner=-1, group=-1):
    put(path, size)
    os.chown(path, owner, group)
    path.chmod(mode)
    return path


def mode_of(path):
    return stat.S_IMODE(path.lstat().st_mode)


def attributes(path):
    return mode_of(path), path.lstat().st_uid, path.lstat().st_gid


@both_sizes
def test_files_and_directories_follow_the_modes_of_their_originals(cluster, top, size):
    file = original(top / "sub/file", size, 0o6770)
    for modes in ((0o2770, 0o550, 0o6770), (0o755, 0o2711, 0o600)):
        for path, mode in zip((top, file.parent, file), modes, strict=True):
            path.chmod(mode)

        copy, _ = get(cluster, top)

        found = [mode_of(path) for path in (copy, copy / "sub", copy / "sub/file")]
        assert found == [modes[0], modes[1] | 0o700, modes[2] & 0o555]


def test_the_directory_of_a_single_file_has_its_originals_mode(cluster, top):
    top.chmod(0o2750)

    copy, _ = get(cluster, original(top / "file", 100, 0o640))

    assert (mode_of(copy.parent), mode_of(copy)) == (0o2750, 0o440)


@both_sizes
def test_the_mask_of_an_acl_gives_the_group_no_rights(cluster, top, size):
    for path in (top, original(top / "file", size, 0o600)):
        os.setxattr(path, ACL_NAME, acl_for(BEN))

    copy, _ = get(cluster, top)

    assert (mode_of(top), mode_of(copy), mode_of(copy / "file")) == (0o770, 0o700, 0o500)


@as_root
@both_sizes
def test_a_file_stays_roots_unless_that_keeps_its_reader_out(cluster, top, size):
    for name, mode in {"public": 0o644, "team": 0o660, "private": 0o600}.items():
        original(top / name, size, mode, ANN, TEAM)
    os.chown(top, ANN, TEAM)
    top.chmod(0o2770)

    copy, _ = get(cluster, top, ANN, [TEAM])

    assert attributes(copy) == (0o2770, ANN, TEAM)
    assert attributes(copy / "public") == (0o444, 0, TEAM)
    assert attributes(copy / "team") == (0o440, 0, TEAM)
    assert attributes(copy / "private") == (0o400, ANN, TEAM)
    assert not can(BEN, [TEAM], 'cat "$0"/public', copy)

    get(cluster, top, ANN)  # She has left the group.
    assert can(ANN, [], 'cat "$0"/*', copy)


@as_root
@both_sizes
@pytest.mark.parametrize("whole", [True, False])
def test_an_owner_can_run_their_program_and_its_readers_share_it(cluster, top, size, whole):
    modes = {"744": 0o744, "740": 0o740, "764": 0o764, "774": 0o774, "755": 0o755}
    for name, mode in modes.items():
        original(top / name, b"#!/bin/sh\nexit\n".ljust(size), mode, ANN, TEAM)

    def copy_of(name, uid):
        copy, _ = get(cluster, top if whole else top / name, uid, [TEAM])
        return copy / name if whole else copy

    for name, mode in modes.items():
        bens, anns = copy_of(name, BEN), copy_of(name, ANN)

        assert can(ANN, [TEAM], '"$0"', anns)
        assert attributes(anns) == (mode & 0o555, 0 if mode & 0o010 else ANN, TEAM)
        assert attributes(bens) == (mode & 0o555, 0, TEAM)
        assert size != LARGE or bens.samefile(copy_of(name, 0))


@as_root
@both_sizes
def test_a_user_who_has_left_a_group_can_read_an_older_state_too(cluster, top, size):
    original(top / "team", size, 0o640, ANN, TEAM)
    accepting_older = CLIENT.replace("strict=True", "strict=True, max_stale_s=3600")
    copy, _ = get(cluster, top, ANN, [TEAM])

    get(cluster, top, ANN, [], accepting_older)

    assert can(ANN, [], 'cat "$0"/team', copy)


@as_root
def test_a_file_that_a_reader_owns_is_in_no_other_users_copy(cluster, top):
    file = original(top / "file", LARGE, 0o600, ANN, TEAM)
    os.setxattr(file, ACL_NAME, acl_for(BEN))

    copies = {uid: get(cluster, file, uid)[0] for uid in (BEN, 0, ANN)}

    assert [copy.stat().st_uid for copy in copies.values()] == list(copies)
    assert can(ANN, [], 'chmod u+w "$0" && echo >"$0"', copies[ANN])
    assert copies[BEN].read_bytes() == copies[0].read_bytes() == file.read_bytes()


@as_root
@pytest.mark.parametrize("script", ['rm -f "$0"', 'mv "$0" "$0.old" && mv "$0.old" "$0"'])
def test_a_user_who_removes_their_link_takes_nothing_from_the_others(cluster, top, script):
    file = original(top / "file", LARGE, 0o640, ANN, TEAM)
    anns, bens = (get(cluster, file, uid, [TEAM])[0] for uid in (ANN, BEN))
    changed_ns = anns.parent.stat().st_ctime_ns

    assert can(BEN, [TEAM], script, bens)

    assert get(cluster, file, BEN, [TEAM]) == (bens, 0)
    assert anns.samefile(bens) and anns.parent.stat().st_ctime_ns == changed_ns


@as_root
@pytest.mark.parametrize("mode", [0o400, 0o440])
def test_a_false_snapshot_does_not_change_a_file_that_others_have(cluster, top, mode):
    shared = original(top / "shared", 100, 0o644)
    original(top / "set/file", 100, 0o644)
    anns, bens = (get(cluster, shared, uid)[0] for uid in (ANN, BEN))
    before = attributes(anns)

    def claim(mode):
        marks = (100, shared.stat().st_mtime_ns, 1, 1)
        snapshot = encode_snapshot(
            [Entry(b"file", Kind.FILE, *marks, mode=mode, group=BEN if mode & 0o40 else 0)]
        )
        return get(cluster, top / "set", BEN, client=LIES + CLIENT, stdin=snapshot)[0]

    assert can(BEN, [], f'mv "$0" {claim(0o444)}/file', bens)
    claim(mode)

    assert attributes(anns) == before


@as_root
def test_a_directory_is_not_setgid_for_a_stranger_to_its_group(cluster, top):
    os.chown(top, ANN, TEAM)
    top.chmod(0o2775)

    assert attributes(get(cluster, top, BEN)[0]) == (0o775, BEN, TEAM)


@as_root
@both_sizes
def test_a_copy_of_an_earlier_release_gets_its_modes_without_a_transfer(cluster, top, size):
    modes = {"team": 0o640, "private": 0o600}
    for name, mode in modes.items():
        original(top / "sub" / name, size, mode, ANN, TEAM)
    copy, _ = get(cluster, top, ANN, [TEAM])
    paths = [copy, copy / "sub", *(copy / "sub" / name for name in modes)]
    expected = list(map(attributes, paths))
    for path in paths:
        os.chown(path, 0, 0)
        path.chmod(0o1700 if path.is_dir() else 0o444)
        if path.is_dir():
            os.setxattr(path, ACL_NAME, acl_for(ANN))
    for name in modes if size == LARGE else ():  # A new snapshot has the large files requested.
        get(cluster, top / "sub" / name, ANN, [TEAM])

    assert get(cluster, top, ANN, [TEAM]) == (copy, 0)
    assert list(map(attributes, paths)) == expected
    assert not os.listxattr(copy)


def test_a_second_hard_link_is_one_and_keeps_its_version(cluster, top):
    first = put(top / "a", LARGE)
    (top / "b").hardlink_to(first)
    old = first.read_bytes()
    copy, _ = get(cluster, top)

    assert os.path.samestat((copy / "a").lstat(), (copy / "b").lstat())
    assert get(cluster, first) == (copy / "a", 0)

    first.unlink()
    put(first, LARGE + 1)
    get(cluster, first)
    assert not (copy / "b").is_symlink() and (copy / "b").read_bytes() == old

    assert cluster.node.run("rm", "--force", top).returncode == 0
    assert not copy.exists()


def test_the_removal_of_a_second_hard_link_leaves_the_replica_trusted(cluster, top):
    (top / "b").hardlink_to(put(top / "a", LARGE))
    copy, _ = get(cluster, top)
    with open(copy / "a", "rb") as old:
        (top / "b").unlink()
        get(cluster, top)

        assert os.listdir(copy) == ["a"] and os.fstat(old.fileno()).st_nlink == 1
    assert cluster.node.run("verify", top).returncode == 0


def test_a_directory_that_the_source_has_lost_goes_unless_a_job_has_made_it_again(cluster, top):
    for name in ("lost", "remade"):
        (top / name).mkdir()
    copy, _ = get(cluster, top)
    (copy / "lost/added").touch()
    (copy / "remade").rename(copy / "moved")
    put(copy / "remade/result")
    for name in ("lost", "remade"):
        (top / name).rmdir()

    get(cluster, top)

    assert not (copy / "lost").exists() and (copy / "remade/result").exists()


@pytest.mark.parametrize("mode", [0o664, 0o640])
def test_a_scan_reads_only_the_acls_of_changed_files(cluster, top, mode, monkeypatch):
    files = [original(top / name, 100, mode) for name in ("kept", "shared")]
    read = []

    def counting(file):
        read.extend([os.path.basename(file)] if isinstance(file, bytes) else [])
        return read_acl(file)

    monkeypatch.setattr("swarmcache.system.files.attributes.read_acl", counting)
    with swarmcache.Client(cluster.node.socket) as client:
        client.get(top, strict=True)
        assert sorted(read) == [b"kept", b"shared"]
        read.clear()
        assert client.get(top, strict=True).hit and read == []

        os.setxattr(files[1], ACL_NAME, acl_for(BEN))
        copy = Path(client.get(top, strict=True))
        assert client.get(top, strict=True).hit

    assert read == [b"shared"]
    assert (mode_of(copy / "kept"), mode_of(copy / "shared")) == (mode & 0o555, 0o500)
