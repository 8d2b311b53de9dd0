"""The check of ``engine/client/files/siblings.py`` for a new copy of an object.

An outdated copy beside it is fetched again if that adds little to the caller's wait.
Any other file that differs from the bucket stays, with a warning.

Invariant: no copy is removed, because a running job may have it as its input.
"""

from __future__ import annotations

import os
import stat
import time
from collections.abc import Collection, Iterable
from contextlib import suppress
from functools import partial
from typing import NamedTuple

from swarmcache.engine.client.answers import NewCopy
from swarmcache.engine.client.files.siblings import SAMPLE_MAX, Siblings
from swarmcache.engine.client.local_socket import Connections
from swarmcache.engine.client.threads import check_cancelled, side_by_side
from swarmcache.engine.wire.relay import ObjectVersion
from swarmcache.errors import SourceUnreadable
from swarmcache.inputs.buckets.failures import RequestFailed
from swarmcache.inputs.buckets.urls import BucketUrl, LiteralUrl
from swarmcache.values.batches import batches

_SECOND_NS = 10**9  # the endpoint tells when an object has changed only in whole seconds
_OUTAGE_MAX_S = 5.0  # the caller's own object is there already
# The siblings may cost as many bytes as the caller's own object, or else as one GET. A small one
# counts as more than its size, since it takes a request too.
_BUDGET_MIN_BYTES = 8 << 20
_COST_MIN_BYTES = _BUDGET_MIN_BYTES // SAMPLE_MAX


class _Sibling(NamedTuple):
    """A file beside the new copy, and the URL with its name."""

    url: BucketUrl
    status: os.stat_result


class ObjectSiblings(Siblings):
    """The entries beside a new copy of an object, and the objects that they come from."""

    _time_step_ns = _SECOND_NS

    def __init__(
        self,
        connections: Connections,
        new: NewCopy,
        current: set[bytes],
        end_s: float | None,
        *,
        requested: Collection[bytes],
    ) -> None:
        """``requested``: the URLs that the request fetches itself, whatever their size."""
        super().__init__(connections, new, current, end_s)
        self._requested = requested
        self._budget_bytes = max(new.size_bytes, _BUDGET_MIN_BYTES)
        self._has_given_up = False

    def _renew(self, names: Iterable[bytes], *, fetch: bool = True) -> bool:
        """Renew these files in batches, and return whether the others are worth a check too."""
        siblings = self._oldest_first(names)
        has_renewed = False

        for batch in batches(siblings, SAMPLE_MAX):
            outdated = list(filter(None, side_by_side(self._if_outdated, batch)))
            has_renewed |= self._fetch_again(outdated)
            if self._has_given_up:
                return False
        return has_renewed

    def _oldest_first(self, names: Iterable[bytes]) -> list[_Sibling]:
        """The files to compare. Those that an earlier check has renewed come last."""
        prefix = os.path.dirname(os.fsencode(self._new.asked))
        siblings = []

        for name in names:
            url = LiteralUrl(os.path.join(prefix, name))
            with suppress(FileNotFoundError):
                status = os.lstat(os.path.join(self._directory, name))
                if stat.S_ISREG(status.st_mode) and url not in self._requested:
                    siblings.append(_Sibling(url, status))
        return sorted(siblings, key=lambda sibling: sibling.status.st_ctime_ns)

    def _if_outdated(self, sibling: _Sibling) -> BucketUrl | None:
        """The URL with its present version, if the file is an outdated copy of that object."""
        url, status = sibling
        try:
            url.version = version = self._version_of(url)
        except SourceUnreadable as error:
            self._give_up(f"cannot check the copies beside it: {error}")
            return None

        if version is None:
            self._new.reason = f"{_name_of(url)} beside it is not in the bucket"
            return None
        if (status.st_size, status.st_mtime_ns) == (version.size_bytes, version.mtime_ns):
            return None
        if _whole_seconds(status.st_mtime_ns) > _whole_seconds(version.mtime_ns):  # a job's edit
            self._new.reason = f"{_name_of(url)} beside it is newer than its object"
            return None
        return url

    def _version_of(self, url: BucketUrl) -> ObjectVersion | None:
        """The version of an object; None if there is none. Raises SourceUnreadable."""
        began_s = time.monotonic()
        self._limit_wait(began_s, "the timeout has passed")
        try:
            return url.bucket.head(url.key, partial(self._limit_wait, began_s))
        except RequestFailed as failure:
            if failure.status == 404:
                return None
            raise

    def _limit_wait(self, began_s: float, reason: str) -> None:
        """End a HEAD in an outage or at the timeout. Raises SourceUnreadable, Cancelled."""
        check_cancelled()
        if time.monotonic() >= min(began_s + _OUTAGE_MAX_S, self._end_s):
            raise SourceUnreadable(reason)

    def _fetch_again(self, outdated: list[BucketUrl]) -> bool:
        """Fetch the smallest objects that the budget allows, and return whether there are any."""
        affordable: list[bytes] = []
        for url in sorted(outdated, key=_cost_bytes):
            self._budget_bytes -= _cost_bytes(url)
            if self._budget_bytes < 0:
                advice = "name the objects that you need, or their prefix"
                self._give_up(f"the copy of {_name_of(url)} beside it is outdated: {advice}")
                break
            affordable.append(url)

        for update in self._get(affordable):
            self._new.removed_indexes += update.removed_indexes
            if not update.cached:
                self._give_up(f"the copy of {update.asked!r} is outdated: {update.reason}")
        return bool(affordable)

    def _give_up(self, reason: str) -> None:
        """Warn, and end the check after this batch."""
        self._new.reason = reason
        self._has_given_up = True


def _cost_bytes(url: BucketUrl) -> int:
    assert url.version is not None
    return max(url.version.size_bytes, _COST_MIN_BYTES)


def _whole_seconds(mtime_ns: int) -> int:
    """The part of a copy's mtime that is a time. The rest comes from the ETag."""
    return mtime_ns // _SECOND_NS


def _name_of(url: BucketUrl) -> str:
    return repr(os.fsdecode(os.path.basename(url)))
