"""Settles once, on the coordinator's host, what the inputs of a job are."""

from __future__ import annotations

import os
from collections.abc import Sequence

from msgspec.structs import replace

from swarmcache.client.calls.names import is_hub_name
from swarmcache.commands import report
from swarmcache.commands.run.coordinator.invocation import variables_with_originals
from swarmcache.errors import SourceUnreadable
from swarmcache.protocol.run import Input, Kind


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
