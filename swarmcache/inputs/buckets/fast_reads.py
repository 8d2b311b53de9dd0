"""GETs through obstore, which takes a fraction of botocore's CPU time, and none of it in the GIL.

obstore only ever makes a first attempt. Its errors have their cause as text alone, which can quote
the session token. So ``bucket.py`` repeats a failed GET with botocore, and learns the cause there.

Only swarmcache's own processes use it. Once obstore has run, a forked child that uses it hangs or
crashes, and a user's program may have such children, as the workers of a data loader.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import timedelta
from typing import TYPE_CHECKING, Any

from msgspec import Struct

from swarmcache.system.lazy_imports import IMPORTING, is_own_process

if TYPE_CHECKING:
    from obstore.store import S3Store


PART_BYTES = 256 << 10  # so that even a slow GET shows progress
LONE_FAILURES_MAX = 3  # a single one may be throttling, or a connection that broke by chance
# At a store that limits its connections, idle ones would keep out the requests that wait for one.
IDLE_MAX = timedelta(seconds=1)
_NO_LIMIT = timedelta(days=1)
_ALL_HOSTS = "*,0.0.0.0/0,::/0"  # the star matches only names

# All stores, under the pid of the process that has made them. A forked child lacks the threads of
# obstore, so it would hang if it used, made or freed one.
_stores: dict[int, list[S3Store]] = {}


@dataclass(frozen=True)
class Keys:
    """The credentials that sign a request."""

    access_key: str
    secret_key: str = field(repr=False)
    token: str | None = field(repr=False)


@dataclass(frozen=True)
class Route:
    """The URL of an object is ``bucket_url``, a slash and its key. ``region`` is for signing."""

    bucket_url: str
    region: str
    proxy: str | None = field(repr=False)  # it may have a password


class Access(Struct, frozen=True):
    """How to reach a bucket."""

    bucket: str
    route: Route
    keys: Keys | None
    ca_file: str
    connect_max_s: float
    silence_max_s: float


class Reply(Struct, frozen=True):
    """The reply to a GET of a range, whose ``parts`` have yet to arrive."""

    etag: str | None
    parts: Iterator[memoryview]


class Trial:
    """Decides whether obstore is worth an attempt at one bucket.

    It is given up if it has only ever failed where botocore did not, as with a certificate or a
    signature that it does not support. Once it has worked it stays, because throttling looks the
    same: botocore's repetition succeeds.
    """

    def __init__(self) -> None:
        self._has_worked = False
        self._lone_failures = 0

    @property
    def allows_attempt(self) -> bool:
        return is_own_process() and (self._has_worked or self._lone_failures < LONE_FAILURES_MAX)

    def note_success(self) -> None:
        self._has_worked = True

    def note_lone_failure(self) -> None:
        """Count a GET that gave obstore no data, and that botocore's first attempt has made."""
        self._lone_failures += 1


class FastReads:
    """The reader of one bucket, with fixed keys. Thread-safe."""

    def __init__(self, access: Access) -> None:
        self._store: S3Store | None = None
        is_forked_after_use = bool(_stores) and os.getpid() not in _stores
        if is_forked_after_use:
            return

        own_stores = _stores.setdefault(os.getpid(), [])
        with suppress(Exception):  # botocore reads instead
            self._store = _new_store(access)
            own_stores.append(self._store)

    def get(self, key: str, offset: int, size_bytes: int) -> Reply | None:
        """Begin to read a range; None if that fails. The parts end early if the rest fails."""
        if self._store is None:
            return None
        try:
            result = self._store.get(key, options={"range": (offset, offset + size_bytes)})
        except Exception:
            return None
        return Reply(result.meta["e_tag"], _parts_of(result))


def _parts_of(result: Any) -> Iterator[memoryview]:
    with suppress(Exception):
        for part in result.stream(PART_BYTES):
            yield memoryview(part).cast("B")


def _new_store(access: Access) -> S3Store:
    """Make a store that has keys or does not sign, since it would else ask a metadata service."""
    with IMPORTING:
        from obstore.store import S3Store

    route = access.route
    # In the virtual-hosted style obstore appends only the key, which suits the path style too.
    config: Any = {
        "endpoint": route.bucket_url,
        "aws_endpoint_url_s3": route.bucket_url,
        "virtual_hosted_style_request": True,
        "region": route.region,
        "skip_signature": access.keys is None,
    }
    if keys := access.keys:
        config |= {"access_key_id": keys.access_key, "secret_access_key": keys.secret_key}
        config |= {"session_token": keys.token} if keys.token else {}

    with open(access.ca_file, "rb") as file:
        certificates = file.read()
    options: Any = {
        "allow_http": route.bucket_url.startswith("http:"),
        "root_certificate": certificates,
        "connect_timeout": timedelta(seconds=access.connect_max_s),
        "read_timeout": timedelta(seconds=access.silence_max_s),
        "timeout": _NO_LIMIT,
        "pool_idle_timeout": IDLE_MAX,
        # obstore detects a proxy by its own rules unless it is given one. So a direct route
        # names a proxy too, and excludes all hosts from it.
        "proxy_url": route.proxy or route.bucket_url,
        "proxy_excludes": "" if route.proxy else _ALL_HOSTS,
    }
    return S3Store(
        access.bucket, config=config, client_options=options, retry_config={"max_retries": 0}
    )
