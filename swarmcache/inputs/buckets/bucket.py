"""The look-ups, listings and reads of one bucket, each repeated while its failure may pass."""

from __future__ import annotations

import itertools
import os
import random
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from pathlib import Path
from typing import Any, NamedTuple, TypeVar

from swarmcache.engine.client.names import SELECTION_ADVICE
from swarmcache.engine.wire.relay import ObjectVersion
from swarmcache.errors import SourceChanged, SourceUnreadable, SwarmcacheError
from swarmcache.inputs.buckets.bucket_settings import bucket_variables
from swarmcache.inputs.buckets.connection import Connection
from swarmcache.inputs.buckets.failures import RequestFailed, failure_of
from swarmcache.inputs.buckets.fast_reads import PART_BYTES, FastReads, Trial
from swarmcache.inputs.buckets.objects import NoVersion, prefix_of, tag_of, version_from
from swarmcache.inputs.buckets.outages import OUTAGE_MAX_S, Outage
from swarmcache.inputs.patterns import Patterns
from swarmcache.values.locations import home_dir

PAUSE_FIRST_S = 0.05
PAUSE_MAX_S = 4.0
WAKE_S = 0.25  # how often a pause calls ``on_wait``
# After a refusal the settings are read again, unless they are younger than this. botocore renews
# only the keys that it has obtained itself, not those in a file.
SETTINGS_KEPT_S = 10.0
_GONE = (404, 416)  # the object is removed, or has become shorter
_OTHER_RANGE = "the endpoint sent another range than the requested one"
_LISTING_FIELDS = frozenset({"Contents", "IsTruncated", "KeyCount", "Name"})

Result = TypeVar("Result")
# Called with the last failure while a request waits to be repeated. It may raise to end the wait.
OnWait = Callable[[str], None]

# By pid. A forked child must not touch its parent's connections, or a lock that was held.
_buckets: dict[int, tuple[threading.Lock, dict[str, Bucket]]] = {}

_DIRECTORY_BUCKET_SUFFIX = "--x-s3"  # reserved by AWS


def bucket_named(name: str) -> Bucket:
    """The bucket of this name by the current variables. Raises RequestFailed."""
    variables = bucket_variables(os.environb)
    lock, buckets = _buckets.setdefault(os.getpid(), (threading.Lock(), {}))
    with lock:
        former = buckets.get(name)
        if former is not None and former.variables == variables:
            return former

        buckets[name] = Bucket(name, variables)
        if former is not None:
            former.close_idle_connections()
        return buckets[name]


class Bucket:
    """A bucket at its ``endpoint``. Thread-safe. Its methods raise SourceUnreadable."""

    def __init__(self, name: str, variables: dict[bytes, bytes]) -> None:
        self.name = name
        self.variables = variables
        self._connection = Connection(name)
        self._renewing = threading.Lock()
        self._trial = Trial()
        self.endpoint = self._connection.endpoint
        self.owner = NameOwner(self.endpoint, name, self._connection.identity)

    def head(self, key: str, on_wait: OnWait) -> ObjectVersion:
        """The current version of an object."""
        found = self._request(lambda it: it.client.head_object(Bucket=self.name, Key=key), on_wait)
        return version_from(found, "ContentLength")

    def list_page(self, on_wait: OnWait, **parameters: object) -> dict[str, Any]:
        """The reply to one ListObjectsV2 with these parameters."""

        def request(connection: Connection) -> Any:
            reply = connection.client.list_objects_v2(Bucket=self.name, **parameters)
            if _LISTING_FIELDS.isdisjoint(reply):  # botocore accepts any 200, as a gateway's page
                raise RequestFailed("the endpoint's reply is no listing", is_transient=True)
            return reply

        page: dict[str, Any] = self._request(request, on_wait)
        return page

    def read(
        self,
        key: str,
        version: ObjectVersion,
        offset: int,
        size_bytes: int,
        on_wait: OnWait,
        outage: Outage,
    ) -> Iterator[memoryview]:
        """Yield a range of one version in parts. Raises SourceChanged too."""
        end = offset + size_bytes
        has_only_obstore_failed = False
        if self._trial.allows_attempt:
            reads = self._request(lambda it: it.fast_reads(), on_wait)
            has_only_obstore_failed = True  # until it gives data, or botocore fails too
            for part in _get_fast(reads, key, version, offset, end):
                self._trial.note_success()
                outage.note_data()
                has_only_obstore_failed = False
                offset += len(part)
                yield part

        retries = _Retries(self, on_wait, outage)
        while offset < end:
            connection = self._connection
            try:
                for part in self._get(connection, key, version, offset, end):
                    if has_only_obstore_failed:
                        self._trial.note_lone_failure()
                        has_only_obstore_failed = False
                    offset += len(part)
                    outage.note_data()
                    retries = _Retries(self, on_wait, outage)
                    yield part
            except RequestFailed as failure:
                has_only_obstore_failed = False
                if failure.status in _GONE:
                    raise SourceChanged("the object was replaced or removed") from None
                retries.after(failure, connection)

    def renew(self, refused: Connection) -> bool:
        """Read the settings again after a refusal, and return whether there are newer ones."""
        with self._renewing:
            is_old = time.monotonic() >= refused.made_s + SETTINGS_KEPT_S
            if self._connection is refused and is_old:
                renewed = Connection(self.name)
                self.close_idle_connections()
                self._connection = renewed if renewed.endpoint == self.endpoint else refused
            return self._connection is not refused

    def close_idle_connections(self) -> None:
        self._connection.client.close()

    def _request(self, attempt: Callable[[Connection], Result], on_wait: OnWait) -> Result:
        """Make attempts until one succeeds."""
        retries = _Retries(self, on_wait, Outage())
        while True:
            connection = self._connection
            try:
                return attempt(connection)
            except Exception as error:
                failure = failure_of(error, self.endpoint)
            retries.after(failure, connection)

    def _get(
        self, connection: Connection, key: str, version: ObjectVersion, offset: int, end: int
    ) -> Iterator[memoryview]:
        """Yield the parts of one GET by botocore. Raises RequestFailed, SourceChanged."""
        try:
            wanted = f"bytes={offset}-{end - 1}"
            found = connection.client.get_object(Bucket=self.name, Key=key, Range=wanted)
            with closing(found["Body"]) as body:
                _require_version(found.get("ETag"), version)
                begins_right = "ContentRange" in found or not offset
                if not begins_right or found.get("ContentLength") != end - offset:
                    raise RequestFailed(_OTHER_RANGE)
                yield from (memoryview(part) for part in body.iter_chunks(PART_BYTES))
        except SwarmcacheError:
            raise
        except Exception as error:
            raise failure_of(error, self.endpoint) from None


def _get_fast(
    reads: FastReads, key: str, version: ObjectVersion, offset: int, end: int
) -> Iterator[memoryview]:
    """Yield the parts of one GET by obstore until it fails. Raises RequestFailed, SourceChanged."""
    reply = reads.get(key, offset, end - offset)
    if reply is None:
        return

    _require_version(reply.etag, version)
    for part in reply.parts:
        offset += len(part)
        if offset > end:
            raise RequestFailed(_OTHER_RANGE)
        yield part


class _Retries:
    """The failures of one request in a row, which are part of an ``outage``."""

    def __init__(self, bucket: Bucket, on_wait: OnWait, outage: Outage) -> None:
        self._bucket = bucket
        self._on_wait = on_wait
        self._outage = outage
        self._began_s = time.monotonic()
        self._counter = itertools.count()
        self._has_renewed = False

    def after(self, failure: RequestFailed, connection: Connection) -> None:
        """Return when the request should be repeated, or else raise its failure."""
        if failure.is_refusal and not failure.is_transient and not self._has_renewed:
            self._has_renewed = True
            if self._bucket.renew(connection):
                return
        if failure.status in (401, 403) and not connection.signs:
            raise RequestFailed(f"{failure} to a request without keys", failure.status)
        if not failure.is_transient:
            raise failure
        now_s = time.monotonic()
        lasted_s = max(self._outage.note_failure(now_s), now_s - self._began_s)
        if lasted_s >= OUTAGE_MAX_S:
            endpoint = self._bucket.endpoint
            raise RequestFailed(f"{endpoint} is down for {OUTAGE_MAX_S:g} s: {failure}")

        longest_s = min(PAUSE_FIRST_S * 2 ** next(self._counter), PAUSE_MAX_S)
        resume_s = time.monotonic() + random.uniform(longest_s / 2, longest_s)
        while (left_s := resume_s - time.monotonic()) > 0:
            time.sleep(min(left_s, WAKE_S))
            self._on_wait(str(failure))


def _require_version(etag: str | None, version: ObjectVersion) -> None:
    if tag_of(etag) != version.tag:
        raise SourceChanged("the object was replaced")


class _NothingFound(SourceUnreadable):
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
        raise _NothingFound(problem, remedy=SELECTION_ADVICE if "*" in key else "")
    return None


def is_denied_or_missing(error: SourceUnreadable) -> bool:
    """Whether an error is the endpoint's final reply, and not an outage or a wrong setting."""
    has_reply = isinstance(error, RequestFailed) and error.status != 0
    return has_reply or isinstance(error, _NothingFound)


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


class NameOwner:
    """Keeps apart the copies of buckets that have the same name at one endpoint.

    On Ceph and Swift each project has its own bucket names, and the keys decide which bucket a name
    means. No request tells whether two keys see the same one. So the first identity with which a
    user reads a bucket *owns* its plain path, and any other gets a path with its digest.

    The record is a symbolic link whose text is that digest, since a link is created with its text
    in one exclusive step. It is in the home directory, so that all nodes agree:

        ~/.local/state/swarmcache/buckets/ENDPOINT/BUCKET

    Invariant: a copy is made under the plain path only by the identity that the record names.

    ``identity``: see ``Connection``. Thread-safe. Calls may hang.
    """

    def __init__(self, endpoint: str, bucket: str, identity: str) -> None:
        self._identity = identity
        self._record = os.path.join(_state_dir(), "swarmcache", "buckets", endpoint, bucket)
        self._settled: str | None = None if identity else ""

    @property
    def qualifier(self) -> str:
        """What the path needs besides the name: nothing, or the identity.

        Without a record it is what ``claim`` would give, so that ``ls`` and ``rm`` find the copies:
        the plain path, unless the home is read-only.
        """
        if self._settled is not None:
            return self._settled
        try:
            return self._read()
        except FileNotFoundError:
            return "" if self._can_record() else self._identity
        except OSError:
            return self._identity

    def claim(self) -> None:
        """Become the owner unless there is one. Call it when the keys work, before any copy."""
        if self._settled is not None:
            return
        with suppress(OSError):  # as if another is the owner, or the home is read-only
            os.makedirs(os.path.dirname(self._record), 0o700, exist_ok=True)
            os.symlink(self._identity, self._record)
        try:
            self._settled = self._read()
        except OSError:
            self._settled = self._identity

    def _read(self) -> str:
        return "" if os.readlink(self._record) == self._identity else self._identity

    def _can_record(self) -> bool:
        existing = filter(os.path.exists, Path(self._record).parents)
        return os.access(next(existing, "/"), os.W_OK)


def _state_dir() -> str:
    """The user's XDG state directory, or a path that cannot be one.

    The account's home comes before ``HOME``, which a user may set for each project.
    """
    named = os.environ.get("XDG_STATE_HOME", "")
    if os.path.isabs(named):
        return named
    uid = os.geteuid()
    home = home_dir({}, uid) or home_dir(os.environ, uid) or os.devnull
    return os.path.join(home, ".local", "state")
