"""An S3 server on loopback that is slow for each connection, and takes any number of them.

    shards = Objects("shards", count=500, object_bytes=4_000_000)
    with PacedBucket([shards], Pace(first_byte_s=0.03, bytes_per_s=85e6)) as bucket:
        subprocess.run(["swarmcache", "get", shards.url], env=bucket.environ())
        bucket.traffic.in_flight_max

A cloud's buckets behave like that, and MinIO on loopback does not. The server only lists and reads.
It checks no signature, and generates its objects, so that they take no memory.
"""

from testbed.paced_bucket.objects import Objects
from testbed.paced_bucket.server import UNLIMITED, Pace, PacedBucket, Traffic

__all__ = ["UNLIMITED", "Objects", "Pace", "PacedBucket", "Traffic"]
