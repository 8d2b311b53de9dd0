"""Resolves the name of a request for one path, without importing the Hub's code for a plain one."""

from __future__ import annotations

import os

from swarmcache.base.lazy_imports import IMPORTING
from swarmcache.client.calls.names import is_hub_name
from swarmcache.client.request import Request


def resolve_single(request: Request) -> Request:
    """Resolve the ``hf://`` name of a request for one path, if it has one.

    Raises SourceUnreadable, whose message does not include the name.
    """
    (asked,) = request.paths
    if not is_hub_name(asked):
        return request
    with IMPORTING:
        from swarmcache.client.hub.get import resolve_one

    resolved = resolve_one(asked, request.left_s(), request.on_progress)
    return request.replace(paths=[os.fsencode(resolved.path)])
