"""What a bucket has under a name: the look-up of a key, and the listing of a prefix."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, NamedTuple

from swarmcache.engine.client.calls.names import SELECTION_ADVICE
from swarmcache.engine.wire.relay import ObjectVersion
from swarmcache.errors import SourceUnreadable
from swarmcache.inputs.buckets.bucket import Bucket, OnWait
from swarmcache.inputs.buckets.failures import RequestFailed
from swarmcache.inputs.buckets.objects import NoVersion, prefix_of
from swarmcache.inputs.patterns import Patterns

_DIRECTORY_BUCKET_SUFFIX = "--x-s3"  # reserved by AWS


class NothingFound(SourceUnreadable):
    """A key is no prefix, and its object is missing or refused."""


class Page(NamedTuple):
    """One reply of a listing. Each of its ``items`` has the fields of one object."""

    items: list[dict[str, Any]]
    is_last: bool


def look_up(bucket: Bucket, key: str, on_wait: OnWait) -> ObjectVersion | None:
    """The version of an object, or None if the key is a prefix, with or without its slash.

    A missing object gives 403 to a user who may list only a prefix, so any refusal of the HEAD
    is followed by a listing. Its reply also has the error code, which that of a HEAD lacks.
    """
    problem = "no such object or prefix"
    if key and not key.endswith("/"):
        try:
            return _object_unless_marker(bucket, key, on_wait)
        except RequestFailed as failure:
            if failure.is_refusal:
                problem = str(failure)
            elif failure.status != 404:
                raise

    prefix = prefix_of(key)
    reply = bucket.list_page(on_wait, Prefix=prefix, MaxKeys=1)
    if prefix and not reply.get("Contents") and not reply.get("IsTruncated"):
        raise NothingFound(problem, remedy=SELECTION_ADVICE if "*" in key else "")
    return None


def is_denied_or_missing(error: SourceUnreadable) -> bool:
    """Whether an error is the endpoint's final reply, and not an outage or a wrong setting."""
    has_reply = isinstance(error, RequestFailed) and error.status != 0
    return has_reply or isinstance(error, NothingFound)


def version_with_data(bucket: Bucket, key: str, on_wait: OnWait) -> ObjectVersion | None:
    """Ask for an object that is listed as empty. None if it is, or if the endpoint does not tell.

    An empty object is not read, so its user may have no right to it.
    """
    try:
        version = bucket.head(key, on_wait)
    except NoVersion as error:
        if error.has_data:
            raise
        return None
    except RequestFailed as failure:
        if not is_denied_or_missing(failure):
            raise
        return None
    return version if version.size_bytes else None


def start_of_keys(bucket: Bucket, prefix: str, patterns: Patterns | None) -> str:
    """The longest start of all selected keys that the bucket accepts in a listing."""
    start = prefix + (patterns.common_start() if patterns else "")
    if bucket.name.endswith(_DIRECTORY_BUCKET_SUFFIX):  # it lists only whole directories
        return start[: start.rfind("/") + 1]
    return start


def pages(bucket: Bucket, start: str, on_wait: OnWait) -> Iterator[Page]:
    """Yield the objects whose keys begin with ``start``, one request at a time."""
    position: dict[str, str] = {}
    fingerprints: set[int] = set()
    while True:
        reply = bucket.list_page(on_wait, Prefix=start, **position)
        page = Page(reply.get("Contents", []), is_last=not reply.get("IsTruncated"))
        yield page
        if page.is_last:
            return

        token = reply.get("NextContinuationToken")
        if not token:
            raise SourceUnreadable("the endpoint cannot list it whole: it lacks ListObjectsV2")

        # A token may name a cursor that moves, so only a token with the same keys shows a loop.
        fingerprint = hash((token, *(item["Key"] for item in page.items)))
        if fingerprint in fingerprints:
            raise SourceUnreadable("the endpoint repeats a page of its listing, and its token")
        fingerprints.add(fingerprint)
        position = {"ContinuationToken": token}


def _object_unless_marker(bucket: Bucket, key: str, on_wait: OnWait) -> ObjectVersion | None:
    """The version of an object, or None if it is empty and only marks a prefix of its name."""
    try:
        version = bucket.head(key, on_wait)
    except NoVersion as error:
        if error.has_data or not _has_keys_below(bucket, key, on_wait):
            raise
        return None

    is_marker = not version.size_bytes and _has_keys_below(bucket, key, on_wait)
    return None if is_marker else version


def _has_keys_below(bucket: Bucket, key: str, on_wait: OnWait) -> bool:
    """Whether a listing shows the key to be a prefix. The user may have no right to list."""
    prefix = prefix_of(key)
    try:
        reply = bucket.list_page(on_wait, Prefix=prefix, MaxKeys=1)
        if reply.get("IsTruncated") and not reply.get("Contents"):  # as among deleted objects
            return any(page.items for page in pages(bucket, prefix, on_wait))
    except RequestFailed as failure:
        if not is_denied_or_missing(failure):
            raise
        return False
    return bool(reply.get("Contents"))
