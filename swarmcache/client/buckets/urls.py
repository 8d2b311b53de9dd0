"""An ``s3://`` URL in a request: what it names, and how its object is opened as a source."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from functools import cached_property, partial
from typing import TYPE_CHECKING

from swarmcache.base import open_files
from swarmcache.base.lazy_imports import IMPORTING
from swarmcache.client.buckets.objects import is_file_name
from swarmcache.client.buckets.relays import open_relay
from swarmcache.client.calls.names import BUCKET_SCHEME
from swarmcache.client.calls.threads import check_cancelled
from swarmcache.client.files.source import Relayed, Source
from swarmcache.errors import NotCached, SourceUnreadable
from swarmcache.protocol.relay import Claim, ObjectVersion, bucket_path

if TYPE_CHECKING:
    from swarmcache.client.buckets.bucket import Bucket, OnWait

_BUCKET_NAME = re.compile(rb"[\w-][\w.-]*")
_NO_BUCKET = "expected s3://BUCKET/KEY; an endpoint belongs in AWS_ENDPOINT_URL"
_NEEDS_EXTRA = "s3:// URLs need botocore and obstore: install swarmcache with its extra 's3'"


class BucketUrl(Relayed):
    """``s3://BUCKET/KEY``, with what one call has learnt about it. The key is taken literally.

    ``version``: that of the object, once it is looked up. ``failure``: why the lookup or a read
    has failed for good. The daemon's answer does not tell that as exactly.

    Its properties and methods raise SourceUnreadable.
    """

    version: ObjectVersion | None = None
    failure: SourceUnreadable | NotCached | None = None

    @cached_property
    def key(self) -> str:
        """The key, which is empty or ends in a slash if only a prefix can be meant."""
        key = self[len(BUCKET_SCHEME) :].partition(b"/")[2]
        if key and not is_file_name(key.removesuffix(b"/")):
            raise SourceUnreadable("its key cannot be the name of a file or directory")
        try:
            return key.decode()
        except UnicodeDecodeError:
            raise SourceUnreadable("its key is not UTF-8") from None

    @cached_property
    def bucket(self) -> Bucket:
        name = self[len(BUCKET_SCHEME) :].partition(b"/")[0]
        if not _BUCKET_NAME.fullmatch(name):
            raise SourceUnreadable(_NO_BUCKET)
        try:
            with IMPORTING:
                from swarmcache.client.buckets.bucket import bucket_named
        except ImportError as error:
            raise SourceUnreadable(_NEEDS_EXTRA) from error
        return bucket_named(name.decode())

    @property
    def source_path(self) -> bytes:
        """The path under which the daemon knows it."""
        key = self.key.removesuffix("/").encode()
        return bucket_path(self.bucket.endpoint, self.bucket.name.encode(), key)

    def look_up(self, on_wait: OnWait) -> None:
        """Ask the endpoint for the ``version``, which stays None for a prefix."""
        key, bucket = self.key, self.bucket  # which fails if the extra is missing
        with IMPORTING:
            from swarmcache.client.buckets.listing import look_up

        self.version = look_up(bucket, key, on_wait)

    def below(self, name: bytes, version: ObjectVersion) -> ListedUrl:
        """The URL of an object that a listing of this prefix has found."""
        url = ListedUrl(self.removesuffix(b"/") + b"/" + name)
        url.bucket, url.version = self.bucket, version
        return url

    def open(self) -> Source:
        if self.failure is not None:
            raise self.failure
        if self.version is None:
            self.look_up(lambda _: check_cancelled())
        version = self.version
        if version is None:
            raise SourceUnreadable("is a prefix, not an object")

        path = self.source_path
        fd = open_relay(Claim(path, version), partial(self._read, version))
        return Source(open_files.track(fd), path, _status_of(version), b"")

    def is_same(self, source: Source) -> bool:
        return self.version is not None and source.version[2] == self.version.tag

    def note_change(self) -> None:
        self.version = None

    def _read(
        self, version: ObjectVersion, offset: int, size_bytes: int, on_wait: OnWait
    ) -> Iterator[memoryview]:
        try:
            yield from self.bucket.read(self.key, version, offset, size_bytes, on_wait)
        except SourceUnreadable as error:
            self.failure = SourceUnreadable(str(error))
            raise


class ListedUrl(BucketUrl):
    """An object of a prefix. Only the listed version will do, so a change needs a new listing."""

    has_changed = False

    def note_change(self) -> None:
        self.has_changed = True


def _status_of(version: ObjectVersion) -> os.stat_result:
    """What ``fstat`` would give for a file of this version."""
    fields = (0, version.tag, 0, 1, 0, 0, version.size_bytes, 0, 0, 0)
    return os.stat_result(fields, dict.fromkeys(("st_mtime_ns", "st_ctime_ns"), version.mtime_ns))
