"""The check of ``files/siblings.py`` for a new copy of an object.

An outdated copy beside it is removed, since there is no original to link to.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Iterator

from swarmcache.client.answers import Answer
from swarmcache.client.buckets.failures import RequestFailed
from swarmcache.client.buckets.urls import BucketUrl
from swarmcache.client.calls.threads import check_cancelled
from swarmcache.client.files.siblings import Differing, Siblings
from swarmcache.errors import SourceUnreadable

_SECOND_NS = 10**9  # the endpoint tells when an object has changed only in whole seconds


class ObjectSiblings(Siblings):
    """The entries beside a new copy of an object, and the objects that they come from."""

    def _may_be_outdated(self, entry: os.stat_result) -> bool:
        return entry.st_ctime_ns <= self._new.changed_ns + _SECOND_NS

    def _get(self, paths: list[bytes]) -> Iterator[Answer]:
        return super()._get([self._url_of(os.path.basename(path)) for path in paths])

    def _compare(self, name: bytes) -> Differing:
        path = os.path.join(self._directory, name)
        entry = os.lstat(path)
        if name == self._name or not stat.S_ISREG(entry.st_mode) or not self._differs(name, entry):
            return {}
        return {path: (entry.st_ino, os.path.join(self._source_directory, name))}

    def _differs(self, name: bytes, copy: os.stat_result) -> bool:
        """Whether the object of this name is known to be replaced or removed."""
        url = self._url_of(name)
        try:
            version = url.bucket.head(url.key, self._give_up)
        except SourceUnreadable as error:
            return isinstance(error, RequestFailed) and error.status == 404
        return (copy.st_size, copy.st_mtime_ns) != (version.size_bytes, version.mtime_ns)

    def _give_up(self, reason: str) -> None:
        """End the wait for an endpoint at the caller's deadline."""
        check_cancelled()
        if self._is_late():
            raise SourceUnreadable(reason)

    def _url_of(self, name: bytes) -> BucketUrl:
        return BucketUrl(os.path.join(os.path.dirname(os.fsencode(self._new.asked)), name))
