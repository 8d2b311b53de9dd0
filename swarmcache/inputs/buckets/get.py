"""``get`` for requests that contain ``s3://`` URLs.

An object takes the route of a file, and a prefix that of a directory. Neither has an original, so
whatever would be a fallback becomes a ``NoCopy``.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Generator, Iterator
from contextlib import closing
from functools import partial
from typing import TYPE_CHECKING

from swarmcache.engine.client.answers import Answer, NoCopy, Progress
from swarmcache.engine.client.directory_options import DirectoryOptions
from swarmcache.engine.client.files.source import LOCAL_PATH_WINS, is_bucket_url
from swarmcache.engine.client.names import has_bucket_scheme
from swarmcache.engine.client.parallel_parts import ParallelParts
from swarmcache.engine.client.request import SiblingCheck, until_timeout
from swarmcache.engine.client.threads import TimedOut, call, check_cancelled, side_by_side
from swarmcache.errors import NotCached, ReasonCode, SourceUnreadable
from swarmcache.inputs.buckets.urls import BucketUrl
from swarmcache.system.lazy_imports import IMPORTING
from swarmcache.values.file_servers import BUCKET_SERVER_PREFIX

if TYPE_CHECKING:
    from swarmcache.engine.client.answers import OnProgress
    from swarmcache.engine.client.request import Request, Stage
    from swarmcache.inputs.patterns import Patterns

PREFIXES_IN_FLIGHT = 8
# A request that ends for one of these reasons is repeated. It may have depended on a client that
# was killed or stopped, which can be this one.
ATTEMPTS_MAX = 3
_GLOBS_NAMED_MAX = 5
_TRANSIENT = (ReasonCode.STALLED, ReasonCode.SOURCE_FAILED)


def get_with_urls(request: Request, stage: Stage) -> Iterator[Answer]:
    """Answer for the URLs of a request, and beside that run a stage for its other paths."""
    urls = _urls_among(request)
    others = [index for index in range(len(request.paths)) if index not in urls]
    if not others:
        yield from _get_in_time(request)
        return

    parts = [(others, stage), (sorted(urls), _get_in_time)] if urls else [(others, stage)]
    answers = ParallelParts(request, parts, supervises=True).run(len(parts))
    for index, answer in enumerate(answers):
        if index not in urls and has_bucket_scheme(request.paths[index]):
            answer.reason = "; ".join(filter(None, [LOCAL_PATH_WINS, answer.reason]))
        yield answer


def _urls_among(request: Request) -> set[int]:
    """The indexes of the names that are URLs. If the working directory hangs, all that may be."""
    names = {index: name for index, name in enumerate(request.paths) if has_bucket_scheme(name)}

    def find(_: object) -> set[int]:
        return {index for index, name in names.items() if is_bucket_url(name)}

    try:
        return call(find, [b"."], request.call_timeout_s())
    except TimedOut:
        return set(names)


def _get_in_time(request: Request) -> Iterator[Answer]:
    """Answer for URLs until the timeout. Late ones get no copy."""
    return until_timeout(
        request, _get_all, lambda names, error: [NoCopy.of(name, error) for name in names]
    )


def _get_all(request: Request) -> Iterator[Answer]:
    """Look up all URLs, and then send the objects and the prefixes by their routes."""
    urls = list(map(BucketUrl, request.paths))
    request = request.replace(paths=urls, options=request.options or DirectoryOptions())
    waits = _Waits(request)
    side_by_side(lambda index: _look_up(request, index, waits), range(len(urls)))

    found = [index for index, url in enumerate(urls) if url.failure is None]
    objects = {index for index in found if urls[index].version is not None}
    prefixes = set(found) - objects
    with (
        closing(_get_objects(request.part(sorted(objects)))) as of_objects,
        closing(_get_prefixes(request.part(sorted(prefixes)))) as of_prefixes,
    ):
        for index, url in enumerate(urls):
            if index in objects or index in prefixes:
                first = next(of_objects if index in objects else of_prefixes)
                yield _settled(request.part([index]), first, is_object=index in objects)
            else:
                assert url.failure is not None
                yield NoCopy.of(url, url.failure)


def _look_up(request: Request, index: int, waits: _Waits) -> None:
    """Give a URL its version if it names an object, or its failure if it names nothing."""
    url = request.paths[index]
    assert isinstance(url, BucketUrl)
    try:
        if request.bundle:
            raise SourceUnreadable("a URL cannot be a bundle")
        url.look_up(lambda reason: waits.report(index, url, reason))
    except (SourceUnreadable, NotCached) as error:
        url.failure = error.with_traceback(None)


class _Waits:
    """Tells the caller that lookups wait for their endpoint, and ends them at the timeout."""

    def __init__(self, request: Request) -> None:
        self._request = request
        self._on_progress: OnProgress = request.on_progress
        self._lock = threading.Lock()  # a progress callback serves one thread at a time

    def report(self, index: int, url: BucketUrl, reason: str) -> None:
        """Raises NotCached, Cancelled."""
        check_cancelled()
        party = f"{BUCKET_SERVER_PREFIX}{url.bucket.endpoint} ({reason})"
        if self._request.left_s() == 0:
            reason = f"not cached in time: waiting for {party}"
            raise NotCached(reason, reason_code=ReasonCode.TIMEOUT)

        if self._on_progress is not None:
            with self._lock:
                self._on_progress(Progress.blank(index, url, waiting_for=party))


def _get_objects(request: Request) -> Generator[Answer, None, None]:
    with IMPORTING:
        from swarmcache.inputs.buckets.siblings import ObjectSiblings

    siblings = partial(ObjectSiblings, requested=set(request.paths))
    yield from SiblingCheck(request, kind=siblings).run(request.exchanges().run())


def _get_prefixes(request: Request) -> Generator[Answer, None, None]:
    if len(request.paths) > 1:
        parts = [([index], _get_prefixes) for index in range(len(request.paths))]
        yield from ParallelParts(request, parts, supervises=False).run(PREFIXES_IN_FLIGHT)
        return
    with IMPORTING:
        from swarmcache.directories.client.get import get_tree
        from swarmcache.inputs.buckets.prefixes import Prefix

    (url,) = request.paths
    assert isinstance(url, BucketUrl)
    answer = get_tree(request, lambda _: Prefix(url))
    if answer.cached and (patterns := url.patterns):
        _warn_of_unused(patterns, answer)
    yield answer


def _warn_of_unused(patterns: Patterns, answer: Answer) -> None:
    """Name the ``include`` globs that have selected nothing, since they may be mistyped.

    The copy tells that on each node, while only one of them lists the prefix.
    """
    if len(patterns.include) < 2:  # a selection of nothing has failed
        return

    top = os.path.join(answer, "")
    names = (
        os.path.join(directory, name).removeprefix(top)
        for directory, _, files in os.walk(top, followlinks=True)
        for name in files
    )
    if unused := patterns.unused_includes(names):
        globs = ", ".join(repr(f"include={glob}") for glob in unused[:_GLOBS_NAMED_MAX])
        more = " and others" if unused[_GLOBS_NAMED_MAX:] else ""
        warning = f"no object matches {globs}{more}"
        answer.reason = "; ".join(filter(None, [answer.reason, warning]))


def _settled(request: Request, answer: Answer, *, is_object: bool) -> Answer:
    """The final answer for the one URL of a request, which is repeated if that may help."""
    (url,) = request.paths
    assert isinstance(url, BucketUrl)
    # A changing prefix has been listed several times already.
    transient = (*_TRANSIENT, ReasonCode.SOURCE_CHANGED) if is_object else _TRANSIENT

    for _ in range(ATTEMPTS_MAX - 1):
        may_help = answer.reason_code in transient and url.failure is None
        if answer.cached or not may_help or request.left_s() == 0:
            break
        (answer,) = _get_objects(request) if is_object else _get_prefixes(request)

    if answer.cached:
        return answer
    if url.failure is not None:
        answer = NoCopy.of(url, url.failure)

    return NoCopy(url, url, usable=False, reason=answer.reason, reason_code=answer.reason_code)
