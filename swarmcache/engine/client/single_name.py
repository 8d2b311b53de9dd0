"""Resolves the name of a request for one path, and imports nothing for a plain one."""

from __future__ import annotations

import os

from swarmcache.engine.client.files.source import is_bucket_url
from swarmcache.engine.client.names import has_bucket_scheme, is_hub_name
from swarmcache.engine.client.request import Request
from swarmcache.engine.client.threads import TimedOut, call
from swarmcache.system.lazy_imports import IMPORTING


def resolve_single(request: Request) -> Request:
    """Resolve the ``hf://`` name of a request for one path, or make its URL one that opens.

    Raises SourceUnreadable, whose message does not include the name.
    """
    (asked,) = request.paths
    if has_bucket_scheme(asked):
        return request.replace(paths=[openable(asked, request.left_s())])
    if not is_hub_name(asked):
        return request
    with IMPORTING:
        from swarmcache.inputs.hub.get import resolve_one

    resolved = resolve_one(asked, request.left_s(), request.on_progress)
    return request.replace(paths=[os.fsencode(resolved.path)])


def openable(name: bytes, timeout_s: float | None = None) -> bytes:
    """A name for ``open_source``. For an ``s3://`` URL it is a new one, which knows no version."""
    try:
        is_url = has_bucket_scheme(name) and call(lambda _: is_bucket_url(name), [b"."], timeout_s)
    except TimedOut:  # the working directory hangs
        is_url = True
    if not is_url:
        return name
    with IMPORTING:
        from swarmcache.inputs.buckets.urls import BucketUrl

    return BucketUrl(name)
