"""Settles once, on the coordinator's host, what the inputs of a job are."""

from __future__ import annotations

import os
from collections.abc import Sequence
from contextlib import suppress

from msgspec.structs import replace

from swarmcache.client.calls.names import is_hub_name
from swarmcache.commands import report
from swarmcache.commands.run.coordinator.invocation import variables_with_originals
from swarmcache.errors import SourceUnreadable
from swarmcache.protocol.run import Input, Kind, Options

_SEARCH_MAX_S = 20.0


def resolved(inputs: Sequence[Input]) -> list[Input]:
    """Raises SourceUnreadable, LocalError."""
    result = [
        replace(each, kind=Kind.PACKED_ENVIRONMENT)
        if each.kind is Kind.ENVIRONMENT and os.path.isfile(each.path)
        else each
        for each in inputs
    ]
    if not any(is_hub_name(each.path) for each in result):
        return result
    from swarmcache.commands.run.hub import pinned

    # The job's environment may set HF_HOME or a token when it is activated.
    environ = variables_with_originals([e for e in result if not is_hub_name(e.path)], os.environ)
    usable = []
    for each in result:
        try:
            usable.append(pinned(each, environ) if is_hub_name(each.path) else each)
        except SourceUnreadable as error:
            if each.name:
                raise
            report(f"{each.option}: {error}")
    return usable


def recent_work(options: Options) -> list[bytes]:
    """The entries of mounted projects that the nodes need not copy, as far as time allows."""
    mounts = [given.path for given in options.inputs if given.kind is Kind.MOUNT]
    if not mounts:
        return []

    from swarmcache.client.calls.threads import TimedOut, call
    from swarmcache.commands.run.mounts.recent_work import RecentWork

    found: list[bytes] = []

    def search(_: object) -> None:
        named = set(map(os.path.realpath, filter(os.path.isabs, mounts)))
        for root in sorted(filter(options.is_project, named)):
            found.extend(RecentWork(options.working_directory).at_source(root, named))

    with suppress(TimedOut):
        call(search, mounts, _SEARCH_MAX_S)
    return found.copy()  # the abandoned thread may still add to it
