"""Real CephFS and GlusterFS in a box: the servers on `fs`, and a FUSE client on each node.

Each function mounts its file system at `MOUNT_POINT`. It returns a shell command for `fs` that
prints how many bytes of file data the server has sent.
"""

from __future__ import annotations

import uuid
from collections.abc import Sequence

from testbed import packages
from testbed.box import Box, Host

MOUNT_POINT = "/run/shared"
START_MAX_S = 240.0

# One monitor, one OSD in memory and one MDS, without replicas or authentication. An OSD that
# registers itself may do so before it has the monitor's map, and then exits with "wrong fsid".
_CEPH_CONF = """
[global]
fsid = {fsid}
mon host = v2:{address}:3300
auth cluster required = none
auth service required = none
auth client required = none
ms mon client mode = crc
mon data avail crit = 1
paxos propose interval = 0.1
osd objectstore = memstore
osd pool default size = 1
osd crush chooseleaf type = 0
osd class update on start = false
osd crush update on start = false
mds beacon grace = 600
"""
_CEPH_SERVERS = """
    mkdir -p /var/lib/ceph/mon/ceph-fs /var/lib/ceph/osd/ceph-0 /var/lib/ceph/mds/ceph-fs
    monmaptool --create --fsid {fsid} --addv fs '[v2:{address}:3300]' /run/ceph/monmap
    ceph-mon --id fs --mkfs --monmap /run/ceph/monmap
    ceph-mon --id fs

    ceph osd new {osd}
    ceph osd crush add osd.0 1 root=default
    ceph-osd --id 0 --mkfs --osd-uuid {osd}
    ceph-osd --id 0

    for pool in metadata data; do ceph osd pool create $pool 1; done
    ceph fs new shared metadata data
    ceph-mds --id fs
    until ceph mds stat | grep up:active; do sleep 1; done
"""
_CEPH_SERVED = "ceph daemon osd.0 perf dump osd op_r_out_bytes | tr -cd 0-9"

# Without ctime-invalidation, a client can give old content with new attributes.
_GLUSTER_SERVERS = """
    glusterd
    volume() { gluster --mode=script volume "$@"; }
    until volume list; do sleep 1; done

    volume create shared "fs:$0/brick1" "fs:$0/brick2" force
    volume set shared performance.ctime-invalidation on
    volume start shared
    volume profile shared start
"""
_GLUSTER_SERVED = (
    "gluster volume profile shared info cumulative | awk '/Data Read/ {n += $3} END {print n}'"
)


def start_cephfs(box: Box) -> str:
    _provide(box, "cephfs", ["ceph-fuse", "ceph-mds", "ceph-mon", "ceph-osd"])
    values = {"address": box.fs.address, "fsid": uuid.uuid4(), "osd": uuid.uuid4()}
    configure = 'mkdir -p /etc/ceph /run/ceph /var/log/ceph; echo "$0" >/etc/ceph/ceph.conf'
    for host in (box.fs, *box.nodes):
        _run(host, configure, _CEPH_CONF.format(**values))

    _run(box.fs, _CEPH_SERVERS.format(**values))
    _mount(box, "ceph-fuse")
    return _CEPH_SERVED


def start_glusterfs(box: Box) -> str:
    _provide(box, "glusterfs", ["glusterfs-server"])
    for host in (box.fs, *box.nodes):
        _run(host, "mkdir -p /run/gluster /var/log/glusterfs")

    _run(box.fs, _GLUSTER_SERVERS, str(box.directory))
    _mount(box, "glusterfs --volfile-server=fs --volfile-id=/shared")
    return _GLUSTER_SERVED


def _provide(box: Box, name: str, names: Sequence[str]) -> None:
    tree = packages.unpack(name, names)
    for host in (box.fs, *box.nodes):
        packages.provide(tree, host)


def _mount(box: Box, client: str) -> None:
    for node in box.nodes:
        _run(node, f'mkdir "$0"; {client} "$0"; mountpoint "$0"; chmod 1777 "$0"', MOUNT_POINT)


def _run(host: Host, script: str, *arguments: str) -> None:
    host.run(["sh", "-euc", script, *arguments], timeout_s=START_MAX_S)
