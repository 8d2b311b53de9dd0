"""What a bucket has under a name: the look-up of a key, and the listing of a prefix."""

from __future__ import annotations

from collections.abc import Iterator

from swarmcache.client.buckets.bucket import Bucket, OnWait
from swarmcache.client.buckets.failures import RequestFailed
from swarmcache.client.buckets.objects import Listed, prefix_of, version_from
from swarmcache.errors import SourceUnreadable
from swarmcache.protocol.relay import ObjectVersion


def look_up(bucket: Bucket, key: str, on_wait: OnWait) -> ObjectVersion | None:
    """The version of an object, or None if the key is only a prefix, with or without its slash.

    A missing object gives 403 to a user who may list only a prefix, so any refusal of the HEAD
    is followed by a listing. Its reply also has the error code, which that of a HEAD lacks.
    """
    denial = None
    if key and not key.endswith("/"):
        try:
            return bucket.head(key, on_wait)
        except RequestFailed as failure:
            if failure.status != 404 and not failure.is_refusal:
                raise
            denial = failure if failure.is_refusal else None

    prefix = prefix_of(key)
    page = bucket.list_page(on_wait, Prefix=prefix, MaxKeys=1)
    if prefix and not page.get("Contents") and not page.get("IsTruncated"):
        raise denial or SourceUnreadable("no such object or prefix")
    return None


def pages(bucket: Bucket, prefix: str, on_wait: OnWait) -> Iterator[list[Listed]]:
    """Yield the objects below a prefix, one request at a time."""
    position: dict[str, str] = {}
    while True:
        page = bucket.list_page(on_wait, Prefix=prefix, **position)
        yield [Listed(each["Key"], version_from(each, "Size")) for each in page.get("Contents", ())]
        if not page.get("IsTruncated"):
            return
        if not page.get("NextContinuationToken"):
            raise SourceUnreadable("the endpoint cannot list it whole: it lacks ListObjectsV2")
        position = {"ContinuationToken": page["NextContinuationToken"]}
