"""Finds the paths that the argument of a ``--mount`` names."""

from __future__ import annotations

import os

from swarmcache.engine.client.calls.threads import side_by_side
from swarmcache.run.mounts.sources import Examined, examine, matches_of
from swarmcache.run.originals import members_of


def meant_by(argument: bytes) -> list[Examined]:
    """Examine the paths that a ``--mount`` names. A missing path may be a prefix or a pattern."""
    matches = []
    if not os.path.lexists(argument):
        matches = members_of(argument) or matches_of(argument)
    return side_by_side(examine, matches or [argument])
