"""Settles once, on the coordinator's host, what the inputs of a job are."""

from __future__ import annotations

import os
from collections.abc import Sequence

from msgspec.structs import replace

from swarmcache.commands.run.inputs import Input, Kind


def resolved(inputs: Sequence[Input]) -> list[Input]:
    return [_resolved(each) for each in inputs]


def _resolved(each: Input) -> Input:
    if each.kind is Kind.ENVIRONMENT and os.path.isfile(each.path):
        return replace(each, kind=Kind.PACKED_ENVIRONMENT)
    return each
