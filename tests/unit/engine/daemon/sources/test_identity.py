"""Which files two nodes take for the same one."""

import os
from pathlib import Path
from types import SimpleNamespace

import pytest
from blake3 import blake3
from msgspec.structs import replace

from swarmcache.chunks import FileVersion, origin_of
from swarmcache.engine.config import load
from swarmcache.engine.daemon.sources.identity import Identities
from swarmcache.engine.wire.snapshot import DirectorySource, Entry, Kind, Snapshot, encode_snapshot
from swarmcache.system.files.mount_table import MountEntry
from swarmcache.system.files.server_stat import server_stat

PATH = b"/scratch/file"
SECOND_NS = 1_700_000_000 * 10**9
PRECISE_NS = SECOND_NS + 123_456_789
NFS = MountEntry(b"/scratch", "nfs4", "nfs01:/export")
LUSTRE = MountEntry(b"/scratch", "lustre", "10.0.0.1@o2ib:/work")
SSHFS = MountEntry(b"/scratch", "fuse.sshfs", "fs:/export")
MERGERFS = MountEntry(b"/scratch", "fuse.mergerfs", "disk1:disk2")
BEEOND = MountEntry(b"/scratch", "beegfs", "beegfs_ondemand")
EXT4 = MountEntry(b"/scratch", "ext4", "/dev/sda1")
NAMED = {"file_servers.work.paths": ["/scratch"]}
NODE_LOCAL = {"daemon.node_local_paths": ["/scratch"]}


def seen(mount, boot_id="one", settings=None, *, inode=7, ctime_ns=SECOND_NS, device=1):
    identities = Identities(load(settings or {}, {}, Path("/dev/null")), boot_id)
    status = SimpleNamespace(st_uid=1000, st_ino=inode, st_ctime_ns=ctime_ns, st_dev=device)
    origin = identities.origin(identities.file_system(PATH, mount), status)
    return FileVersion(PATH, 1, SECOND_NS, origin)


@pytest.mark.parametrize("mount", [NFS, LUSTRE, SSHFS])
def test_nodes_share_a_file_on_a_server_unless_the_path_is_node_local(mount):
    assert seen(mount) == seen(mount, "two", device=2)
    assert seen(mount, "one", NODE_LOCAL) != seen(mount, "two", NODE_LOCAL)
    assert seen(mount, "one", NODE_LOCAL | NAMED) != seen(mount, "two", NODE_LOCAL | NAMED)
    assert seen(mount, "one", {"daemon.node_local_paths": ["/scr"]}) == seen(mount, "two")


@pytest.mark.parametrize("mount", [MERGERFS, BEEOND, EXT4])
def test_nodes_share_other_file_systems_only_when_the_settings_name_them(mount):
    assert seen(mount) != seen(mount, "two")
    assert not seen(mount).shared
    assert seen(mount, "one", NAMED) == seen(mount, "two", NAMED, device=2)


def test_a_users_mount_of_a_local_image_is_not_shared():
    mount = MountEntry(b"/scratch", "fuse.squashfuse", "squashfuse", uid=1000)

    assert seen(mount) != seen(mount, "two")


USERS_MOUNT = MountEntry(b"/scratch", "fuse.daos", "dfuse", uid=1000)


def test_paths_apply_to_a_users_mount_in_that_users_daemon(monkeypatch):
    monkeypatch.setattr(os, "geteuid", lambda: 1000)

    assert seen(USERS_MOUNT, "one", NAMED) == seen(USERS_MOUNT, "two", NAMED, device=2)
    assert seen(USERS_MOUNT, "one", NAMED).shared
    assert seen(USERS_MOUNT) != seen(USERS_MOUNT, "two")


@pytest.mark.parametrize(
    ("daemon_uid", "settings", "remedy"),
    [
        (0, NAMED, "only in a daemon of that user"),
        (1001, NAMED, "only in a daemon of that user"),
        (1000, {}, "add the path to the paths"),
    ],
)
def test_a_users_mount_that_is_not_shared_is_reported_once(
    monkeypatch, caplog, daemon_uid, settings, remedy
):
    monkeypatch.setattr(os, "geteuid", lambda: daemon_uid)
    mount = replace(USERS_MOUNT, source=f"dfuse-{daemon_uid}")

    assert seen(mount, "one", settings) != seen(mount, "two", settings)
    [warning] = caplog.messages
    assert remedy in warning


@pytest.mark.parametrize("fs_type", ["afs", "dvs", "gfs2", "ocfs2", "nfs4", "fuse.sshfs"])
def test_every_type_that_nodes_share_is_remote(fs_type):
    mount = MountEntry(b"/scratch", fs_type, "/dev/shared")

    assert seen(mount) == seen(mount, "two")
    assert mount.remote


def test_a_directory_has_the_identity_that_released_daemons_give_it():
    identities = Identities(load({}, {}, Path("/dev/null")), "one")
    status = SimpleNamespace(st_ino=7, st_dev=1)

    identity = identities.of_directory(identities.file_system(PATH, NFS), status)

    assert identity == blake3(b"nfs01:/export\0/").hexdigest(16) + ":7"


def pack_alias(identity, *, uid=1000, inode=7, ctime_ns=PRECISE_NS):
    entries = [
        Entry(b"a", Kind.FILE, 1, 0, PRECISE_NS, 6),
        Entry(b"b", Kind.FILE, 1, 0, ctime_ns, inode),
    ]
    [segment] = Snapshot(encode_snapshot(entries)).segments
    return DirectorySource(b"/scratch", uid, "", identity, aliased=True).pack_alias(segment)


def test_a_pack_has_an_alias_only_if_inode_and_ctime_identify_all_of_its_files():
    assert pack_alias("by name") == pack_alias("by address") is not None
    assert pack_alias("by name") not in (
        pack_alias("by name", uid=0),
        pack_alias("by name", inode=8),
    )
    assert pack_alias("by name", inode=0) is None
    assert pack_alias("by name", ctime_ns=SECOND_NS) is None


def test_containers_on_one_kernel_share_only_the_same_file():
    assert seen(EXT4) == seen(replace(EXT4, mount_id=99))
    assert len({seen(EXT4), seen(EXT4, device=2), seen(EXT4, inode=8)}) == 3


@pytest.mark.parametrize("mount", [NFS, LUSTRE, SSHFS])
def test_another_server_directory_or_ctime_is_another_file(mount):
    others = [replace(mount, source="rack2:/export"), replace(mount, root=b"/rack2")]

    assert len({seen(mount), seen(mount, ctime_ns=SECOND_NS + 10**9), *map(seen, others)}) == 4


def test_the_inode_counts_only_where_the_server_assigns_it():
    assert seen(NFS) != seen(NFS, inode=8)
    assert seen(SSHFS) == seen(SSHFS, inode=8)


def test_inode_and_precise_ctime_identify_a_file_under_any_server_name():
    by_address = replace(NFS, source="10.0.0.1:/export")

    assert seen(NFS, ctime_ns=PRECISE_NS) == seen(by_address, "two", ctime_ns=PRECISE_NS)


def test_a_version_yields_its_ctime_and_its_name_in_the_first_release():
    version = seen(NFS, ctime_ns=PRECISE_NS)

    assert version.ctime_ns == PRECISE_NS
    assert version.without_identity == FileVersion(PATH, 1, SECOND_NS, origin_of("", 1000))
    assert version.without_identity.ctime_ns is None


def test_a_read_waits_until_a_rewrite_would_change_the_ctime():
    ctime_ns = SECOND_NS + 100 * 10**9

    assert seen(LUSTRE, ctime_ns=ctime_ns).settled_in_s(ctime_ns) >= 1


def test_server_stat_agrees_with_stat(tmp_path):
    with (tmp_path / "file").open("wb", buffering=0) as file:
        file.write(b"abc")
        os.utime(file.fileno(), ns=(1, -1_500_000_001))
        status = os.fstat(file.fileno())

        assert server_stat(file.fileno()) == (3, -1_500_000_001, status.st_ctime_ns)


@pytest.mark.parametrize(
    ("mount", "fraction_ns", "is_same"), [(NFS, 1000, True), (NFS, 10**6, False), (SSHFS, 1, False)]
)
def test_only_an_inode_and_a_ctime_below_milliseconds_outweigh_the_servers_name(
    mount, fraction_ns, is_same
):
    other = MountEntry(mount.point, mount.fs_type, "other:/export")
    ctime_ns = SECOND_NS + fraction_ns

    assert (seen(mount, ctime_ns=ctime_ns) == seen(other, ctime_ns=ctime_ns)) == is_same


def test_an_unstable_inode_number_is_zero_as_on_the_nodes_of_earlier_releases():
    assert f":0 {SECOND_NS}" in seen(SSHFS).origin


@pytest.mark.parametrize("owner", ["", "ann", "tree-of-0", "-0", "0_0"])
def test_a_malformed_owner_is_not_root(owner):
    version = FileVersion(PATH, 1, SECOND_NS, f" {owner} -:7 5")

    assert version.owner_uid != 0
    assert version.without_identity != FileVersion(PATH, 1, SECOND_NS, origin_of("", 0))
