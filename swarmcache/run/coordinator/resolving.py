"""Settles once, on the coordinator's host, what the inputs of a job are."""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence
from contextlib import suppress

from msgspec.structs import replace

from swarmcache.engine.client.calls.names import SELECTION_ADVICE, has_bucket_scheme, is_hub_name
from swarmcache.engine.client.files.source import (
    LOCAL_PATH_WINS,
    LOST_SLASH,
    URL_REFUSED,
    is_bucket_url,
    is_mangled_url,
    is_unsupported_url,
)
from swarmcache.errors import SourceUnreadable
from swarmcache.run.coordinator.invocation import variables_with_originals
from swarmcache.run.logic.protocol import Input, Kind, Options
from swarmcache.system.console import report

_SEARCH_MAX_S = 20.0


def resolved(inputs: Sequence[Input]) -> list[Input]:
    """Recognise packed environments, and pin each ``hf://`` name to a commit.

    An unreadable ``hf://`` input or an unsupported URL is reported and dropped, unless it has a
    NAME that the job uses. Raises SourceUnreadable, LocalError.
    """
    result = [
        replace(given, kind=Kind.PACKED_ENVIRONMENT)
        if given.kind is Kind.ENVIRONMENT and os.path.isfile(given.path)
        else given
        for given in _with_supported_urls(inputs)
    ]
    if not any(is_hub_name(given.path) for given in result):
        return result
    from swarmcache.run.hub import pinned

    # The job's environment may set HF_HOME or a token when it is activated.
    environ = variables_with_originals([e for e in result if not is_hub_name(e.path)], os.environ)
    usable = []
    for given in result:
        try:
            usable.append(pinned(given, environ) if is_hub_name(given.path) else given)
        except SourceUnreadable as error:
            if given.name:
                raise
            report(f"{given.option}: {error}")
    return usable


def _with_supported_urls(inputs: Sequence[Input]) -> Iterator[Input]:
    """Give each ``s3://`` input its URL as the path, and report and drop other URLs.

    Raises SourceUnreadable for one with a NAME.
    """
    for given in inputs:
        if has_bucket_scheme(given.typed) and given.kind in (Kind.DATA, Kind.ARCHIVE):
            if is_bucket_url(given.typed):
                yield replace(given, path=given.typed)
                continue
            report(f"{given.option}: {os.fsdecode(given.typed)!r}: {LOCAL_PATH_WINS}")

        problem = _problem_of_url(given)
        if not problem:
            yield given
            continue

        refusal = f"{given.option}: {os.fsdecode(given.typed)!r}: {problem}"
        if given.name:
            raise SourceUnreadable(refusal)
        report(refusal)


def _problem_of_url(given: Input) -> str:
    """Why an input is a URL that cannot be used. Empty for a path."""
    if is_mangled_url(given.typed):
        return LOST_SLASH
    if not is_unsupported_url(given.typed):
        return ""
    if given.kind is Kind.MOUNT and has_bucket_scheme(given.typed):
        return f"{URL_REFUSED}; with --data, {SELECTION_ADVICE}"
    return URL_REFUSED


def recent_work(options: Options) -> list[bytes]:
    """Find the recently changed entries of mounted projects, which the nodes need not copy.

    A project is a mounted directory that contains the working directory. After ``_SEARCH_MAX_S``,
    the entries found so far are returned.
    """
    mounts = [given.path for given in options.inputs if given.kind is Kind.MOUNT]
    if not mounts:
        return []

    from swarmcache.engine.client.calls.threads import TimedOut, call, side_by_side
    from swarmcache.run.mounts.recent_work import RecentWork

    found: list[bytes] = []

    def search(_: object) -> None:
        named = set(side_by_side(os.path.realpath, filter(os.path.isabs, mounts)))
        for root in sorted(filter(options.is_project, named)):
            found.extend(RecentWork(options.working_directory).at_source(root, named))

    with suppress(TimedOut):
        call(search, mounts, _SEARCH_MAX_S)
    return found.copy()  # the abandoned thread may still add to it
