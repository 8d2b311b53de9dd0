"""File server names: which mounts share one set of slots.

A daemon reports a file's full mount source, and the tracker maps it to a file server. Mapping at
the tracker keeps old and new daemons in the same slot ledger.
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
