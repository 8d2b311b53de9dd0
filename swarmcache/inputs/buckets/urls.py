"""An ``s3://`` URL in a request: what it names, and how its object is opened as a source."""

from __future__ import annotations

import json
import os
import re
from collections.abc import Iterator
from functools import cached_property, partial
from typing import TYPE_CHECKING

from blake3 import blake3

from swarmcache.engine.client.files.source import Relayed, Source
from swarmcache.engine.client.names import split_patterns
from swarmcache.engine.client.threads import check_cancelled
from swarmcache.engine.wire.relay import Claim, ObjectVersion, bucket_path
from swarmcache.errors import NotCached, SourceUnreadable
from swarmcache.inputs.buckets.objects import is_file_name, prefix_of
from swarmcache.inputs.buckets.outages import Outage
from swarmcache.inputs.buckets.relays import (
    affordable_relays,
    affordable_requests,
    open_relay,
    relay_count,
)
from swarmcache.inputs.patterns import Patterns, parse_patterns
from swarmcache.system import open_files
from swarmcache.system.lazy_imports import IMPORTING
from swarmcache.values.locations import BUCKET_SCHEME

if TYPE_CHECKING:
    from swarmcache.inputs.buckets.bucket import Bucket, OnWait

# BUCKET, or Ceph's TENANT:BUCKET. With only digits after the colon it is HOST:PORT.
_BUCKET_NAME = re.compile(rb"(\w*:(?!\d+$))?[\w-][\w.-]*")
_DIGEST_BYTES = 8  # it only tells apart the selections of one user
_NO_BUCKET = "expected s3://BUCKET/KEY; an endpoint belongs in AWS_ENDPOINT_URL"
_NEEDS_EXTRA = "s3:// URLs need botocore and obstore: install swarmcache with its extra 's3'"


class BucketUrl(Relayed):
    """``s3://BUCKET/KEY[?PATTERNS]``, with what one call has learnt about it.

    ``version``: that of the object, once it is looked up. ``failure``: why the lookup or a read
    has failed for good. The daemon's answer does not tell that as exactly. ``is_literal``: what
    looks like patterns is known to be a part of the key.

    Its properties and methods raise SourceUnreadable.
    """

    version: ObjectVersion | None = None
    failure: SourceUnreadable | NotCached | None = None
    is_literal = False

    @property
    def patterns(self) -> Patterns | None:
        """The patterns of a selection. Invalid ones count as a part of the key, if there is one."""
        query = split_patterns(self)[1]
        if self.is_literal or not query:
            return None
        try:
            return parse_patterns(os.fsdecode(query))
        except SourceUnreadable:
            if self._has_key:
                return None
            raise

    @property
    def key(self) -> str:
        """The key, which is empty or ends in a slash if only a prefix can be meant."""
        key = self._location[len(BUCKET_SCHEME) :].partition(b"/")[2]
        if key and not is_file_name(key.removesuffix(b"/")):
            raise SourceUnreadable("its key cannot be the name of a file or directory")
        try:
            return key.decode()
        except UnicodeDecodeError:
            raise SourceUnreadable("its key is not UTF-8") from None

    @cached_property
    def bucket(self) -> Bucket:
        name = split_patterns(self)[0][len(BUCKET_SCHEME) :].partition(b"/")[0]
        if not _BUCKET_NAME.fullmatch(name):
            raise SourceUnreadable(_NO_BUCKET)
        try:
            with IMPORTING:
                from swarmcache.inputs.buckets.bucket import bucket_named
        except ImportError as error:
            raise SourceUnreadable(_NEEDS_EXTRA) from error
        return bucket_named(name.decode())

    @cached_property
    def outage(self) -> Outage:
        """That of all reads of its object, or of the objects below its prefix."""
        return Outage()

    @property
    def source_path(self) -> bytes:
        """The path under which the daemon knows it."""
        key, patterns = self.key.removesuffix("/"), self.patterns
        selection = _digest_of(key, patterns) if patterns else ""
        bucket = self.bucket
        return bucket_path(
            bucket.endpoint, bucket.name.encode(), key.encode(), selection, bucket.owner.qualifier
        )

    def look_up(self, on_wait: OnWait) -> None:
        """Ask the endpoint for the ``version``, which stays None for a prefix or a selection."""
        bucket = self.bucket  # first, because it explains a missing extra
        with IMPORTING:
            from swarmcache.inputs.buckets.bucket import look_up

        query = split_patterns(self)[1]
        if self.is_literal or not query:
            self.version = look_up(bucket, self.key, on_wait)
        elif literal := self._find_literal(on_wait):
            self.is_literal, self.version = True, literal.version
        else:
            parse_patterns(os.fsdecode(query))  # raises what is wrong with them
            look_up(bucket, prefix_of(self.key), on_wait)
        bucket.owner.claim()

    def below(self, name: bytes, version: ObjectVersion) -> ListedUrl:
        """The URL of an object that a listing of this prefix has found."""
        url = ListedUrl(self._location.removesuffix(b"/") + b"/" + name)
        url.bucket, url.outage, url.version = self.bucket, self.outage, version
        url.path_in_prefix = self.source_path + b"/" + name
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
        claim = Claim(path, version, has_room=affordable_requests() > 0)
        fd = open_relay(claim, partial(self._read, version))
        return Source(open_files.track(fd), path, _status_of(version), b"")

    def is_same(self, source: Source) -> bool:
        return self.version is not None and source.version[2] == self.version.tag

    def can_afford(self, count: int, daemon_requests: int) -> bool:
        return relay_count() + count <= affordable_relays(daemon_requests)

    def note_change(self) -> None:
        self.version = None

    @property
    def _location(self) -> bytes:
        """The URL without its patterns."""
        return split_patterns(self)[0] if self.patterns else bytes(self)

    @property
    def _has_key(self) -> bool:
        """Whether a slash follows the bucket, and comes before any patterns."""
        return b"/" in split_patterns(self)[0][len(BUCKET_SCHEME) :]

    def _find_literal(self, on_wait: OnWait) -> LiteralUrl | None:
        """The object or prefix whose key has the text of the patterns, if the bucket has one."""
        with IMPORTING:
            from swarmcache.inputs.buckets.bucket import is_denied_or_missing

        if not self._has_key:
            return None

        literal = LiteralUrl(self)
        try:
            _ = literal.key
        except SourceUnreadable:  # no copy could have this name
            return None

        try:
            literal.look_up(on_wait)
        except SourceUnreadable as error:
            if not is_denied_or_missing(error):
                raise
            return None
        return literal

    def _read(
        self, version: ObjectVersion, offset: int, size_bytes: int, on_wait: OnWait
    ) -> Iterator[memoryview]:
        if self.failure is not None:  # the daemon had given up the read that ended with it
            raise self.failure
        try:
            yield from self.bucket.read(self.key, version, offset, size_bytes, on_wait, self.outage)
        except SourceUnreadable as error:
            self.failure = SourceUnreadable(str(error))
            raise


class LiteralUrl(BucketUrl):
    """A URL that is made from a key, and so has no patterns."""

    is_literal = True


class ListedUrl(LiteralUrl):
    """An object of a prefix. Only the listed version will do, so a change needs a new listing."""

    has_changed = False
    path_in_prefix: bytes

    @property
    def source_path(self) -> bytes:
        return self.path_in_prefix

    def note_change(self) -> None:
        self.has_changed = True


def _digest_of(key: str, patterns: Patterns) -> str:
    """Names the copy of a selection. The key is in it, so that no such copy is within another."""
    text = json.dumps([key, patterns.include, patterns.exclude])
    return blake3(text.encode()).hexdigest(_DIGEST_BYTES)


def _status_of(version: ObjectVersion) -> os.stat_result:
    """What ``fstat`` would give for a file of this version."""
    fields = (0, version.tag, 0, 1, 0, 0, version.size_bytes, 0, 0, 0)
    return os.stat_result(fields, dict.fromkeys(("st_mtime_ns", "st_ctime_ns"), version.mtime_ns))
