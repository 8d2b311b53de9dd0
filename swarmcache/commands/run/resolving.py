"""Settles once, on the coordinator's host, what the inputs of a job are."""

from __future__ import annotations

import os
from collections.abc import Sequence

from msgspec.structs import replace

from swarmcache.client.names import is_hub_name
from swarmcache.commands.run.inputs import Input, Kind


def resolved(inputs: Sequence[Input]) -> list[Input]:
    """Raises SourceUnreadable."""
    return [_resolved(each) for each in inputs]


def _resolved(each: Input) -> Input:
    if is_hub_name(each.path):
        from swarmcache.commands.run.hub import pinned

        return pinned(each)
    if each.kind is Kind.ENVIRONMENT and os.path.isfile(each.path):
        return replace(each, kind=Kind.PACKED_ENVIRONMENT)
    return each
