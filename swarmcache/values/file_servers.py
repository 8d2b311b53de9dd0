"""File server names: which mounts share one set of slots.

A daemon reports a file's full mount source, and the tracker maps it to a file server. So all
daemons share one slot ledger for it, whatever their own settings are.
"""

from __future__ import annotations

import re
from collections.abc import Container

BUCKET_SERVER_PREFIX = "s3://"  # followed by the host and port of an endpoint
_USER_MOUNT = re.compile(r" of uid \d+$")
# The part of a mount source that names the export. A subdirectory may follow it.
_EXPORT = re.compile(
    r"""
    [^/]*:/dev/.*     # a local disk: node1:/dev/sda1
    | [^/]*:/+[^/]*   # NFS, Lustre, CephFS, a URL: nfs01:/export
    | //[^/]*/[^/]*   # SMB: //host/share
    | /?[^/]*         # a ZFS pool, a bucket, or a plain name
    """,
    re.VERBOSE | re.DOTALL,
)
# The mounts of buckets that multiply the traffic. rclone and s3fs read far ahead, and restart the
# download at each seek. Nodes that share a file read scattered ranges of it, so the bucket sends it
# several times, while swarmcache counts it once.
RCLONE = "fuse.rclone"
BUCKET_MOUNTS = (RCLONE, "fuse.s3fs")


def user_mount_name(source: str, uid: int) -> str:
    """The name for a FUSE mount of an ordinary user, who can choose any mount source."""
    return f"{source} of uid {uid}"


def file_server_of(source: str, configured: Container[str]) -> str:
    """The file server whose slots a mount source uses.

    It is the longest configured name that is a prefix of ``source`` in whole components, or else
    ``source`` up to its first directory. So "nfs01:/export/home/ann", as autofs or NFSv4 mounts it,
    belongs to "nfs01:/export". A user's own mount never takes the slots of another file server.
    """
    if _USER_MOUNT.search(source):
        return source
    prefix = source
    while prefix:
        for name in (prefix, prefix + "/"):
            if name in configured:
                return name
        prefix = prefix.rpartition("/")[0]
    export = _EXPORT.match(source)
    assert export is not None, "the last alternative matches any text"
    return export[0]


def metric_label(file_server: str) -> str:
    """The name of a file server in metrics, which anyone can read and which name no user."""
    return "user mounts" if _USER_MOUNT.search(file_server) else file_server


def traffic_warning(point: str, fs_type: str) -> str:
    """The warning for a mount whose type is one of ``BUCKET_MOUNTS``."""
    program = fs_type.removeprefix("fuse.")
    return (
        f"{point} is mounted by {program}, which reads ahead and so multiplies the traffic from its"
        " server. For an S3 bucket, use s3://BUCKET/KEY instead of the path"
    )
