"""The mounts of buckets that multiply the traffic, and the warning about them.

rclone and s3fs read far ahead, and restart the download at each seek. Nodes that share a file
read scattered ranges of it, so the bucket sends it several times, while swarmcache counts it once.
"""

from __future__ import annotations

RCLONE = "fuse.rclone"
BUCKET_MOUNTS = (RCLONE, "fuse.s3fs")


def traffic_warning(point: str, fs_type: str) -> str:
    """The warning for a mount whose type is one of ``BUCKET_MOUNTS``."""
    program = fs_type.removeprefix("fuse.")
    return (
        f"{point} is mounted by {program}, which reads ahead and so multiplies the traffic from its"
        " server. For an S3 bucket, use s3://BUCKET/KEY instead of the path"
    )
