"""The check of ``files/siblings.py`` for a new copy of an object.

An outdated copy beside it has no original to link to, so it is fetched again.

Invariant: nothing is removed, because a running job may have the copy as its input.
"""

from __future__ import annotations

import os
import stat
import time
from collections.abc import Iterable
from functools import partial

from swarmcache.client.buckets.failures import RequestFailed
from swarmcache.client.buckets.urls import BucketUrl
from swarmcache.client.calls.threads import check_cancelled
from swarmcache.client.files.siblings import Differing, Siblings
from swarmcache.errors import SourceUnreadable

_SECOND_NS = 10**9  # the endpoint tells when an object has changed only in whole seconds
_OUTAGE_MAX_S = 5.0  # the caller's own object is there already


class ObjectSiblings(Siblings):
    """The entries beside a new copy of an object, and the objects that they come from."""

    _is_down = False

    def _may_be_outdated(self, entry: os.stat_result) -> bool:
        return entry.st_ctime_ns <= self._new.changed_ns + _SECOND_NS

    def _renew(self, names: Iterable[bytes]) -> bool:
        outdated = self._compare_all(list(names))

        updates = list(self._get([url for _, url in outdated.values()]))
        for update in updates:
            if not update.cached:
                self._new.reason = f"the copy of {update.asked!r} is outdated: {update.reason}"
        return any(update.cached for update in updates)

    def _compare(self, name: bytes) -> Differing:
        path = os.path.join(self._directory, name)
        entry = os.lstat(path)
        if name == self._name or self._is_down or not stat.S_ISREG(entry.st_mode):
            return {}

        url = BucketUrl(os.path.join(os.path.dirname(os.fsencode(self._new.asked)), name))
        try:
            return {path: (entry.st_ino, url)} if self._differs(url, entry) else {}
        except SourceUnreadable as error:
            self._new.reason = f"cannot check the copies beside it: {error}"
            return {}

    def _differs(self, url: BucketUrl, copy: os.stat_result) -> bool:
        """Whether an object exists in another version than a copy. Raises SourceUnreadable."""
        try:
            version = url.bucket.head(url.key, partial(self._limit_wait, time.monotonic()))
        except RequestFailed as failure:
            if failure.status == 404:  # as for a job's own file
                return False
            raise
        return (copy.st_size, copy.st_mtime_ns) != (version.size_bytes, version.mtime_ns)

    def _limit_wait(self, began_s: float, reason: str) -> None:
        """End the whole check if the endpoint stays down. Raises SourceUnreadable, Cancelled."""
        check_cancelled()
        self._is_down |= time.monotonic() >= began_s + _OUTAGE_MAX_S or self._is_late()
        if self._is_down:
            raise SourceUnreadable(reason)
